"""The secrets in a response, each of which is a finding of its own."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import islice
from typing import Final

from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web_detectors import describe_match, describe_token, find_match, list_tokens
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import Check, HttpRule, find_all, get_groups, name_secret

MAX_SECRETS: Final = 100
"""The different values that one check reports for a site."""

_AWS_SECRET_LENGTH: Final = 40
_LAYOUT: Final = re.compile(rb"""\\+[rn]|["']\s*+\+|[\s\\"']""")
"""The line breaks, quotes and escapes in which a script and its source map spell one value differently."""


@dataclass(frozen=True, slots=True)
class Secret:
    value: bytes = field(repr=False)
    shown: bytes
    """The start of the value that the evidence shows, if any."""
    kind: str
    """Such as `GitHub token`, or the word to which a password is assigned."""
    evidence: str
    offset: int


def list_secrets(check: Check, response: WebResponse) -> list[Secret]:
    """Return the different values that a check finds. More than `MAX_SECRETS` mean that the list is cut."""
    if check.http is None or not find_match(check.http, response):
        return []
    found = _find_secrets(check.http, response)
    if check.possible:
        # A retest runs only this check, and must not report what the others already have.
        certain = [each.value for other in _list_certain_checks() for each in list_secrets(other, response)]
        found = (each for each in found if not _is_same_secret(each.value, certain))
    return list(islice(found, MAX_SECRETS + 1))


def _find_secrets(rule: HttpRule, response: WebResponse) -> Iterator[Secret]:
    seen = set()
    if rule.detector == "tokens":
        for token in list_tokens(rule, response):
            if token.value not in seen:
                seen.add(token.value)
                yield Secret(
                    token.value, token.start, token.rule, describe_token(token, response), token.offset
                )
        return
    for match in find_all(rule.match[0], response.body, rule.ignore):
        groups = get_groups(match)
        value = _LAYOUT.sub(b"", groups.get("value", match[0]))
        if value not in seen:
            seen.add(value)
            quoted = groups.get("evidence", b"")
            is_start = match[0].find(quoted) == match[0].rfind(groups.get("value", match[0]))
            kind = name_secret(groups) or ("" if is_start else quoted.decode(errors="replace").lower())
            evidence = describe_match(rule, response, groups, match.start())
            yield Secret(value, quoted if is_start else b"", kind, evidence, match.start())


@cache
def _list_certain_checks() -> list[Check]:
    return [check for check in builtin_checks().values() if check.finds_secrets and not check.possible]


def _is_same_secret(value: bytes, certain: Iterable[bytes]) -> bool:
    """Return whether a value contains a known secret, or is the other half of an AWS access key."""
    may_be_half = len(value) == _AWS_SECRET_LENGTH
    return any(each in value or (may_be_half and each.startswith(b"AKIA")) for each in certain)
