"""Rules for URLs that scans must skip: unsafe links such as `/logout`, and paths that a user excluded."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final
from urllib.parse import unquote

from runlane.scanning.tools.urls import DEFAULT_PORTS, Url, parse_url

MAX_EXCLUDED_PATHS: Final = 100
MAX_START_URLS: Final = 1_000
MAX_KNOWN_FINDINGS: Final = 3_000
"""The limit on a job's `known_findings`. A list of this length may be partial."""

_SESSION_WORDS: Final = (
    "(?:log|sign)[_-]?(?:out|off)|end[_-]?session|abmelden|ausloggen|deconnexion|cerrar[_-]?sesion"
)
_ACTION_WORDS: Final = (
    "del|delete|remove|destroy|erase|purge|wipe|trash|truncate|flush|revoke|unsubscribe|deactivate|disable"
    "|disconnect|cancel|uninstall|reset|factoryreset|reboot|restart|shutdown|power[_-]?off|halt|stop|kill"
    "|terminate|exit|quit"
)
_WORD_END: Final = r"$|[/?&=;#_-]|(?-i:[A-Z])|\.(?:php|as[ph]|js[pf]|json|cgi|cfm|pl|do|action|[sx]?htm)"

_UNSAFE_URL: Final = re.compile(
    rf"(?i)^/(?:.*(?:{_SESSION_WORDS})"
    rf"|(?:.*[/?&=;._-])?(?:do)?(?:{_ACTION_WORDS})(?:all|user|account)?)(?:{_WORD_END})"
)
"""Matches URLs such as `/logout` and `/item?action=delete`."""

_GLOB: Final = re.compile(r"[/*][^\x00-\x1f]{0,199}")


def read_excluded_paths(value: object) -> tuple[str, ...]:
    """Validate the `exclude_paths` option and return its URL path patterns, such as `/admin/` or `*.pdf`.

    An unset option (None) yields an empty tuple.

    Raises:
        ValueError: The value is not a list of at most `MAX_EXCLUDED_PATHS` valid patterns.
    """
    if value is None:
        return ()
    if not isinstance(value, list) or len(value) > MAX_EXCLUDED_PATHS:
        raise ValueError(
            f"Use a list of at most {MAX_EXCLUDED_PATHS} URL paths to exclude, such as /admin/ or *.pdf"
        )
    for glob in value:
        if not isinstance(glob, str) or not _GLOB.fullmatch(glob):
            raise ValueError(f"Path {glob!r:.100} must start with / or * and have at most 200 characters")
    return tuple(value)


def select_start_urls(texts: Iterable[str], site: Url) -> Iterator[Url]:
    """Yield the entries of the `start_urls` option that belong to a site, with the site's scheme and port.

    Ports 80 and 443 count as one site, because one usually redirects to the other. `/app` also gives `/app/`.
    """
    for url in map(parse_url, texts):
        is_same_port = url.port == site.port or {url.port, site.port} == set(DEFAULT_PORTS.values())
        if url.host == site.host and is_same_port:
            yield replace(site, path=url.path, query=url.query)
            if re.search(r"/[^/.]+$", url.path):
                yield replace(site, path=f"{url.path}/", query="")


@dataclass(frozen=True, slots=True)
class PathExclusions:
    globs: tuple[str, ...] = ()
    """Case-insensitive prefixes of the path and query, in which `*` matches any text."""
    allows_unsafe: bool = False
    """Whether URLs such as `/logout` may be requested."""

    def covers(self, url: Url) -> bool:
        return _is_excluded(url.path, url.query, self.globs, self.allows_unsafe)


@lru_cache(maxsize=1_024)  # The checks request the same paths of every site.
def _is_excluded(path: str, query: str, globs: tuple[str, ...], allows_unsafe: bool) -> bool:
    # Servers decode escapes and merge slashes, so neither may hide an excluded path.
    target = re.sub(r"[/\\]+", "/", unquote(path)) + (f"?{unquote(query)}" if query else "")
    # Bundlers name a script after its screen, as in `ResetPassword-4f2a.js`.
    if not allows_unsafe and _UNSAFE_URL.match(
        re.sub(r"^([^?]*/)[\w.-]+\.m?js(\.map)?(?=\?|$)", r"\1", target)
    ):
        return True
    patterns = (re.sub(r"[?\[]", r"[\g<0>]", unquote(glob).lower()) + "*" for glob in globs)
    return any(fnmatchcase(target.lower(), pattern) for pattern in patterns)
