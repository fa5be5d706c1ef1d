"""URL normalization, so that different spellings of the same URL are stored only once.

Source: RFC 3986 §6.2.2 (syntax-based normalization) and §5.2.4 (dot segments).
"""

import re
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

from runlane.core.hosts import MalformedHost, normalize_host
from runlane.scanning.tools.portlists import MAX_PORT

MAX_URL_LENGTH: Final = 4096
"""Maximum length of a URL, both before and after normalization."""

MASK: Final = "***"
"""Stands for a credential in a stored URL."""

DEFAULT_PORTS: Final = {"http": 80, "https": 443}

_CONTROL: Final = re.compile(r"[\x00-\x20\x7f]")
_ROOTED: Final = re.compile(r"/[\w.-]|/\Z")
_TRIPLET: Final = re.compile(r"%([0-9A-Fa-f]{2})")
_STRAY_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_UNRESERVED: Final = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~")
_SAFE: Final = "/%:@!$&'()*+,;=~-._"
_NEEDS_NO_ESCAPES: Final = re.compile(f"[A-Za-z0-9{re.escape(_SAFE.replace('%', ''))}]*+")
_PLAIN_URL: Final = re.compile(
    rf"(https?)://([a-z0-9.-]++)(?::([1-9][0-9]{{0,4}}))?(/{_NEEDS_NO_ESCAPES.pattern})"
)
"""The commonest form of URL, which can be split without `urlsplit`."""


class MalformedUrl(ValueError):
    """The text is not an absolute HTTP(S) URL, contains credentials or is too long."""


@dataclass(frozen=True, slots=True)
class Url:
    """A normalized URL without a fragment. `str()` returns its canonical form."""

    scheme: str
    host: str
    port: int
    path: str
    query: str

    @property
    def authority(self) -> str:
        """The host, with IPv6 in brackets, and the port unless it is the default."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"

    @property
    def origin(self) -> str:
        """The root URL, such as `http://app.example.com:8080/`."""
        return f"{self.scheme}://{self.authority}/"

    def join(self, reference: str) -> Url | None:
        """Resolve a link relative to this URL. Return None if the result is not a valid HTTP(S) URL."""
        if len(reference) > 2 * MAX_URL_LENGTH:
            return None
        # Most links need only the origin, and all pages of a site repeat them.
        base = self.origin if _ROOTED.match(reference) else str(self)
        return _join(base, reference)

    def __str__(self) -> str:
        query = f"?{self.query}" if self.query else ""
        return f"{self.scheme}://{self.authority}{self.path}{query}"


@lru_cache(maxsize=1_024)
def _join(base: str, reference: str) -> Url | None:
    try:
        return parse_url(urljoin(base, reference.strip()))
    except ValueError:
        return None


def parse_url(text: str) -> Url:
    """Parse and normalize an absolute HTTP(S) URL, or raise `MalformedUrl`."""
    if len(text) > MAX_URL_LENGTH or _CONTROL.search(text):
        raise MalformedUrl(f"A URL must have at most {MAX_URL_LENGTH} characters and no whitespace.")
    if plain := _PLAIN_URL.fullmatch(text):
        scheme, name, digits, path = plain.groups()
        number = int(digits) if digits else DEFAULT_PORTS[scheme]
        with suppress(MalformedHost):  # The general case reports an invalid host or port.
            if number <= MAX_PORT:
                return Url(scheme, normalize_host(name), number, _remove_dot_segments(path), "")
    try:
        parts = urlsplit(text)
        port = parts.port
        host = normalize_host(parts.hostname or "")
    except (MalformedHost, ValueError) as error:
        raise MalformedUrl("The URL has an invalid host or port.") from error
    if parts.scheme not in DEFAULT_PORTS:
        raise MalformedUrl("The URL must start with http:// or https://.")
    if parts.username is not None:
        raise MalformedUrl("The URL contains a user name or password. Remove these credentials from the URL.")
    if port == 0:
        raise MalformedUrl("The URL has port 0. Use a port from 1 to 65535, or leave it out.")
    path = _remove_dot_segments(_normalize_percent(parts.path))
    url = Url(
        scheme=parts.scheme,
        host=host,
        port=port or DEFAULT_PORTS[parts.scheme],
        path=path,
        query=_normalize_percent(parts.query, extra_safe="?"),
    )
    if len(str(url)) > MAX_URL_LENGTH:
        raise MalformedUrl(f"The URL exceeds {MAX_URL_LENGTH} characters after percent-encoding.")
    return url


def _normalize_percent(text: str, extra_safe: str = "") -> str:
    if _NEEDS_NO_ESCAPES.fullmatch(text):
        return text
    decoded = _TRIPLET.sub(_normalize_triplet, _STRAY_PERCENT.sub("%25", text))
    return quote(decoded, safe=_SAFE + extra_safe, errors="replace")


def _normalize_triplet(match: re.Match[str]) -> str:
    character = chr(int(match[1], 16))
    return character if character in _UNRESERVED else match[0].upper()


def _remove_dot_segments(path: str) -> str:
    if "/." not in path:
        return path or "/"
    output: list[str] = []
    segments = path.split("/")[1:]
    for segment in segments:
        if segment == "..":
            del output[-1:]
        elif segment != ".":
            output.append(segment)
    if segments and segments[-1] in {".", ".."}:
        output.append("")
    return "/" + "/".join(output)
