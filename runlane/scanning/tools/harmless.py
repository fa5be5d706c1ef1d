"""What a scan without the option `intrusive` may send: the forms of URLs, and the ports.

Many applications act on a GET request, and an action can have any name in any language. A URL is therefore
judged by its form, and `WebClient.may_follow` adds what is known about its site.

Source: `docs/guides/intrusive.md`.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Final
from urllib.parse import unquote

from runlane.core.addresses import is_allowed, parse_address
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.portlists import PRINTER_PORTS
from runlane.scanning.tools.urls import Url

_FILE_TYPE: Final = (
    r"(?:m?js|css|map|txt|md|pdf|ico|png|jpe?g|gif|svg|webp|avif|woff2?|[ot]tf|eot|mp[34]|webm)"
)
# A directory such as `run.php/` would be a program that gets the rest of the path as its argument.
_FILE: Final = re.compile(rf"(?i)/(?:\.?[\w@~+-]++(?:\.[0-9][\w-]*+)*/)*[\w@~+.%-]+\.{_FILE_TYPE}")
_PROGRAM: Final = re.compile(r"(?i)(?<!/index)(?<!/default)\.(?:php\d?|as[hmp]x?|jsp|cfm|cgi|pl|do|action)$")
_EDITION: Final = re.compile(r"[/_-](?:(?:19|20)\d\d(?:[/_-]\d\d?){0,2}|v\d\w*|v?\d+(?:\.[\dx]+){1,2})(?=/)")
"""A date or a version, whose digits identify no object."""
_COMMAND: Final = re.compile(
    r"(?i)^[\W_]++\d[\W\d_]*+$"  # Only numbers, as on a relay board: `/30000/01`
    r"|\d/.|(?:./[^/\d]*+\d[^/]*+|/[\da-f-]{24,}+)/."  # Anything after an ID: `/r1/on`, `/jobs/7f/retry`
    r"|[;=&]|\.cgi$|\w\.[a-z]++/"  # Arguments in the path: `/run.php/now`
)
_PARAMETER: Final = (
    r"(?:id|p|offset|year|month|(?:article|cat|category|item|page|post|product)(?:_?id)?)=[0-9]{1,12}"
    r"|(?:lang|locale|hl)=[a-z]{2}(?:[-_][a-z]{2})?|utm_[a-z]+=[\w.-]*"
)
_SELECTION: Final = re.compile(
    rf"(?i){_PARAMETER}|(?:q|query|search|keywords?|term|name|category|tag|sort|sku|slug)=(?:[\w+-]|%20)*"
    rf"|(?:f|file|filename|doc|document|name|page|path)=[\w/-]+\.(?:csv|html?|{_FILE_TYPE})"
)
"""A parameter with which a page searches, or shows one entry or file."""
_VERSION: Final = re.compile(r"(?i)(?:v|ver|version|t|_)=[\w.-]+|[0-9][0-9a-f.]*|[0-9a-f]{8,64}|")

_RETURN_PARAMETER: Final = re.compile(
    r"(?i)((?:next|continue|goto|target|dest|destination|redir|redirect|return|back|forward)"
    r"(?:[-_]?(?:to|url|uri|path))?|url|to|rd|service|came_from)=(?:https?(?::|%3A)|/|%2F).*"
)
"""A parameter that names the page to show next, with a URL or a path as its value."""
_FOREIGN_URLS: Final = ("https://runlane.invalid/", "//runlane.invalid/")
"""The second passes an application's test for a leading slash."""

_KNOWN_SYSTEM_PORTS: Final = frozenset({
    21, 22, 23, 25, 53, *range(80, 91), 110, 111, 135, 139, 143, 389, 443, 444, 445, 465, 554, 587, 591, 631,
    636, 800, 801, 808, 843, 853, 873, 880, 888, 990, 992, 993, 995,
})  # fmt: skip
_DEVICE_PORTS: Final = (
    1911, 1962, 2404, 2455, 2575, 4001, 4840, 4911, 5006, 5007, 5094, 6101, 9600, 10001, 11112, 18245, 20000,
    20547, 44818,
)  # fmt: skip
"""The usual ports of industrial controllers, medical devices, serial converters and label printers."""

LISTEN_ONLY_PORTS: Final = frozenset({*range(1, 1_024), *_DEVICE_PORTS, *PRINTER_PORTS}) - _KNOWN_SYSTEM_PORTS
"""Ports that get no data unless they greet in a known protocol.

Ports below 1024 have assigned protocols, such as LPD on 515 and Modbus on 502, so only those whose protocols
the probes speak are exempt.
"""


def is_plain(url: Url) -> bool:
    """Return whether a URL has the form of a page, with no command in its path and no unknown query.

    Action words such as `delete` are left to `PathExclusions`, which also holds in intrusive scans.
    """
    if _COMMAND.search(_EDITION.sub("/edition", unquote(url.path))):
        return False
    # A front controller may take any text as a command: Drupal routes by `/?q=`.
    is_selection = url.path not in ("/", "/index.php") and all(
        map(_SELECTION.fullmatch, url.query.split("&"))
    )
    return is_selection or has_harmless_query(url) or is_file(url)


def is_file(url: Url) -> bool:
    """Return whether a URL looks like a static file. It is harmless if a page loads it for every visitor."""
    return bool(_FILE.fullmatch(url.path) and _VERSION.fullmatch(url.query))


def is_script(url: Url) -> bool:
    """Return whether a URL names a script. Whatever its query, every visitor of its page loads it."""
    return url.path.endswith((".js", ".mjs"))


def drop_version(url: Url) -> Url:
    """Return a script's URL without a query that only names its build, as in `/bundle?v=3`."""
    return replace(url, query="") if _VERSION.fullmatch(url.query) else url


def is_program(url: Url) -> bool:
    """Return whether a URL names a file that the server runs, other than a directory's front page."""
    return _PROGRAM.search(url.path) is not None


def is_private_address(url: Url) -> bool:
    """Return whether a URL names its host by a private address, where no search engine has been before."""
    return parse_address(url.host) is not None and not is_allowed(url.host)


def has_harmless_query(url: Url) -> bool:
    """Return whether a URL has no query, or one that only selects a page or a language."""
    return not url.query or all(re.fullmatch(f"(?i){_PARAMETER}", pair) for pair in url.query.split("&"))


def replace_destination(url: Url, may_follow: Callable[[Url], bool]) -> list[Url]:
    """Point a link such as `/login?next=/` to a site that cannot exist, in each of `_FOREIGN_URLS`' forms.

    Returns nothing if the link has no such parameter, or may not be followed without it.
    """
    pairs = {pair: _RETURN_PARAMETER.fullmatch(pair) for pair in url.query.split("&")}
    rest = "&".join(pair for pair, match in pairs.items() if not match)
    if not any(pairs.values()) or not may_follow(replace(url, query=rest)):
        return []
    return [
        replace(
            url, query="&".join(f"{match[1]}={foreign}" if match else pair for pair, match in pairs.items())
        )
        for foreign in _FOREIGN_URLS
    ]


def may_send_to(port: int, service: str | None) -> bool:
    """Return whether a scan may send requests to an open TCP port, given its protocol if that is known."""
    return port not in LISTEN_ONLY_PORTS or any(
        service in each.services for each in builtin_checks().values()
    )
