"""Validation of check files, except for their patterns.

This runs in the API, and compiling one hostile pattern takes seconds. The CLI and the probes therefore call
`Check.compile_patterns` themselves.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Final

from pydantic import TypeAdapter, ValidationError

from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import (
    CRAWLED,
    PATH_DETECTORS,
    PATH_VARIABLES,
    PLACEHOLDER,
    Check,
    HttpRule,
    render,
)
from runlane.scanning.tools.portlists import MAX_PORT
from runlane_sdk._values.validation import field_errors

MAX_CUSTOM_CHECKS: Final = 100
MAX_FILE_BYTES: Final = 16_384
MAX_ITEMS: Final = 20
"""The limit on each list in a check."""

_CHECK: Final = TypeAdapter(Check)


def validate_check(document: object) -> Check:
    """Parse a check file's content, or raise `ValueError` with the first problem and its remedy."""
    try:
        check = _CHECK.validate_json(json.dumps(document))
    except ValidationError as error:
        path, message = next(iter(field_errors(error, model=Check).items()))
        raise ValueError(f"{path or 'check'}: {message}") from error
    for problem in _find_problems(check):
        raise ValueError(problem)
    return check


def validate_custom_checks(documents: Sequence[object]) -> list[Check]:
    """Parse a user's checks, or raise `ValueError`."""
    if len(documents) > MAX_CUSTOM_CHECKS:
        raise ValueError(f"Use at most {MAX_CUSTOM_CHECKS} custom checks, not {len(documents)}")
    checks: dict[str, Check] = {}
    for check in map(validate_check, documents):
        if check.id in checks or check.id in builtin_checks():
            raise ValueError(f"id: Another check is named {check.id!r}. Choose a different ID")
        if check.detector:
            raise ValueError(f"detector: {check.detector!r} is for built-in checks. Use http, tcp or udp")
        if check.http and check.http.detector in PATH_DETECTORS:
            raise ValueError(f"http.detector: {check.http.detector!r} is for built-in checks. Use patterns")
        checks[check.id] = check
    return list(checks.values())


def _find_problems(check: Check) -> Iterator[str]:
    if not re.fullmatch("[a-z0-9][a-z0-9-]{0,63}", check.id):
        yield f"id: Use up to 64 lower-case letters, digits and hyphens (got {check.id!r:.80})"
    if not 0 < len(check.name.strip()) <= 200 or not check.name.isprintable():
        yield f"name: Use one line of 1 to 200 characters (got {check.name!r:.80})"
    if sum(map(bool, (check.http, check.tcp, check.udp, check.detector))) != 1:
        yield "Give exactly one of the sections http, tcp and udp"
    for name, value in (vars(check) | vars(check.http or check)).items():
        if isinstance(value, list | dict) and len(value) > MAX_ITEMS:
            yield f"{name}: Use at most {MAX_ITEMS} entries, not {len(value)}"
    if not all(1 <= port <= MAX_PORT for port in check.ports):
        yield f"ports: Use numbers from 1 to {MAX_PORT} (got {check.ports})"
    if not check.ports and (check.udp or (check.tcp and not check.services)):
        yield "ports: List the ports on which the service listens"
    if not all(re.fullmatch(r"CWE-\d+", each) for each in check.cwe):
        yield f"cwe: Use IDs such as CWE-306 (got {check.cwe})"
    if not check.values:
        yield "values: List at least one value, or remove the field"
    yield from _find_http_problems(check.http) if check.http else _find_exchange_problems(check)


def _find_exchange_problems(check: Check) -> Iterator[str]:
    for value in check.values:
        render(value, {})
    variables = {"value"}
    for exchange in check.exchanges:
        render(exchange.send, {})
        if (count := len(PLACEHOLDER.findall(exchange.send))) > MAX_ITEMS:
            yield f"send: Use at most {MAX_ITEMS} variables, not {count}"
        for name in {*PLACEHOLDER.findall(exchange.send), exchange.when or "value"} - variables:
            yield f"Variable {name!r} is not defined. Capture it in an earlier `expect`"
        variables.update(re.findall(r"\(\?P?<(\w+)>", exchange.expect))


def _find_http_problems(rule: HttpRule) -> Iterator[str]:
    if bool(rule.paths) == (rule.applies_to in CRAWLED):
        yield "http.paths: Either list the paths to request, or set `applies_to: pages`"
    if rule.applies_to in ("endpoints", "redirects") and (rule.method != "GET" or rule.body):
        yield f"http.method: Checks of {rule.applies_to} allow only GET without a body. List paths instead"
    for path in rule.paths:
        if not re.fullmatch(r"/(?!/)[!-~]{0,500}", path) or re.search(r"[#\\]|/\.\.?(/|$)", path):
            yield f"http.paths: Use a percent-encoded path such as /status?full=1 (got {path!r:.80})"
        for name in sorted(set(PLACEHOLDER.findall(path)).difference(PATH_VARIABLES)):
            yield f"http.paths: Variable {name!r:.80} is not defined. Use one of: {', '.join(PATH_VARIABLES)}"
    for name, value in rule.headers.items():
        if not re.fullmatch("[A-Za-z0-9-]+", name) or not value.isprintable():
            yield f"http.headers: Header {name!r:.80} needs a plain name and a value on one line"
    if rule.fallback_host is not None and not re.fullmatch("[!-~]{1,300}", rule.fallback_host):
        yield f"http.fallback_host: Use a name such as localhost (got {rule.fallback_host!r:.80})"
    # Either could make the server read a second request, which no exclusion has seen.
    if {"transfer-encoding", "content-length"} & {name.lower() for name in rule.headers}:
        yield "http.headers: Remove Transfer-Encoding and Content-Length. Runlane sets the body's length"
    if re.search(r"(?i)\sHTTP/\d", rule.body):
        yield "http.body: Remove the HTTP request line. List each request in `paths`"
    if rule.also_at and not (rule.paths and rule.is_plain):
        yield "http.also_at: Use it only with `paths` and a GET without headers or a body"
    if not rule.status or not all(100 <= status <= 599 for status in rule.status):
        yield f"http.status: List HTTP status codes (got {rule.status})"
    if not (rule.match or rule.match_headers or rule.detector):
        yield "http.match: Add a pattern, because many sites answer every request with HTTP 200"
