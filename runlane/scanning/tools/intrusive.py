"""The tool options that may change a target, and that therefore need the option `intrusive`."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from runlane.scanning.tools.checks.model import PATH_VARIABLES, Check
from runlane.scanning.tools.harmless import has_harmless_query, is_plain, is_program
from runlane.scanning.tools.urls import MalformedUrl, parse_url

MAX_HARMLESS_INTENSITY: Final = 2
"""The highest `--version-intensity` at which nmap sends only a port's own probes and the most common ones."""

_OVERRIDE_HEADER: Final = re.compile(r"method|ur[il]\b", re.IGNORECASE)
"""Headers such as `X-HTTP-Method-Override` and `X-Original-URL`, which turn a request into another one."""
_PLAIN_HEADER: Final = re.compile("accept-language|cookie|from|user-agent|x-bug-bounty", re.IGNORECASE)
_PLAIN_VALUE: Final = re.compile(r"[\w .,:;/@=+*()-]*")


def only_reads(check: Check) -> bool:
    """Return whether a custom check only waits for a greeting or sends plain GETs for plain URLs."""
    if (rule := check.http) is None:
        return not check.udp and not any(exchange.send for exchange in check.exchanges)
    paths = rule.expand_paths(dict.fromkeys(PATH_VARIABLES, "example"))
    try:
        urls = [parse_url(f"http://host.invalid{path}") for path in paths]
    except MalformedUrl:
        return False
    return rule.is_plain and all(is_plain(url) and not is_program(url) for url in urls)


def find_intrusive_options(tool_id: str, options: Mapping[str, Any]) -> Iterator[str]:
    """Yield a phrase, such as `the option 'templates'`, for each validated option that needs `intrusive`."""
    for check in map(Check.from_document, options.get("checks") or ()):
        if check.tool == tool_id and not only_reads(check):
            yield f"the requests of the custom check {check.id!r}"
    for name in ("templates", "unsafe_links", "services"):
        if options.get(name):
            yield f"the option {name!r}"
    if (options.get("intensity") or 0) > MAX_HARMLESS_INTENSITY:
        yield f"an 'intensity' above {MAX_HARMLESS_INTENSITY}"
    for url in map(parse_url, options.get("start_urls") or ()):
        if not has_harmless_query(url):
            yield f"the query of the start URL with the path {url.path!r:.100}"
    for name in filter(_OVERRIDE_HEADER.search, options.get("headers") or ()):
        yield f"the header {name!r}"


def find_unknown_requests(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield a phrase for each start URL and header that needs the permission, but not the option.

    A start URL may be any plain URL that names no program. A header may be a stored secret or a
    plain description of the client. Any other may be a command, as `SOAPAction` is, or an exploit.
    """
    for url in map(parse_url, options.get("start_urls") or ()):
        if not is_plain(url) or is_program(url):
            yield f"the start URL with the path {url.path!r:.100}"
    for name, value in (options.get("headers") or {}).items():
        if isinstance(value, str) and not (_PLAIN_HEADER.fullmatch(name) and _PLAIN_VALUE.fullmatch(value)):
            yield f"the header {name!r}"
