"""The secrets in a response, each of which is a finding of its own unless the whole file is one."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import islice, product
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from runlane.core.redaction.tokens import count_random_chars
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web_detectors import describe_match, describe_token, find_match, list_tokens
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import Check, HttpRule, find_all, get_groups, name_secret
from runlane.scanning.tools.finding_identity import (
    FILE_NAME_PREFIX,
    MAX_CONTENTS,
    MIN_TOKEN_LENGTH,
    digest_secret,
)

MAX_SECRETS: Final = 100
"""The different values that one check reports for a site."""
MAX_CANDIDATES: Final = 200_000
"""The values of one response that are compared with known passwords, which takes about a second."""
FILE_WEAKNESSES: Final = frozenset({"CWE-530", "CWE-538"})
"""An exposed backup or sensitive file, as opposed to an application's output."""

_AWS_SECRET_LENGTH: Final = 40
_PASSWORD_TEXT: Final = re.compile(rb"(?>[\w!#$%&*+/=?@^~.-]|\\/){8,}+")
_PASSWORD: Final = re.compile(rb"(?=.{8})\D*+\d")
"""A value that is shorter or has no digit may be in a page as an ordinary word."""
_VALUE_START: Final = re.compile(rb"^-p|=")
_VALUE_END: Final = re.compile(rb"[@&]")
_MAX_CUTS: Final = 4
_MAX_PASSWORD_LENGTH: Final = 1_000
_LAYOUT: Final = re.compile(rb"""\\+[rn]|["']\s*+\+|[\s\\"']""")
"""The line breaks, quotes and escapes in which a script and its source map spell one value differently."""
_STATEMENT_END: Final = re.compile(r'[\r\n]+|,\s*(?=")')
_CREDENTIAL: Final = re.compile(
    r"(?i)pass|pwd|(?<![a-z])(?:pw|pin)\b|secret|key|token|auth|cred|salt|:[^\s:/@]{1,200}+@|:[${]| -p\S"
)
_WORD: Final = re.compile(r"\b[0-9a-f]{40}\b|([A-Za-z0-9]{8,64})")
"""Group 1 may be random. The ID of a commit is left out, because it changes with each deployment."""


@dataclass(frozen=True, slots=True)
class Secret:
    value: bytes = field(repr=False)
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


def list_candidates(response: WebResponse) -> Iterator[Secret]:
    """Yield whatever could be a password, under any name and with or without quotes. Evidence is left empty.

    In `DB_PASSWORD=a`, `mysql -pa`, `//user:a@host` and `?password=a&b`, the candidates include `a`.
    """
    seen = set()
    for match in _PASSWORD_TEXT.finditer(response.body):
        if (text := match[0].replace(b"\\", b"")) in seen or not _PASSWORD.match(text):
            continue
        seen.add(text)
        starts = [0, *(each.end() for each in islice(_VALUE_START.finditer(text), _MAX_CUTS))]
        ends = [len(text), *(each.start() for each in islice(_VALUE_END.finditer(text), _MAX_CUTS))]
        for start, end in product(starts, ends):
            if end - start <= _MAX_PASSWORD_LENGTH and _PASSWORD.match(value := text[start:end]):
                spellings = {value, unquote_to_bytes(value), quote_from_bytes(value, safe="").encode()}
                yield from (Secret(each, "", "", match.start()) for each in spellings)


def digest_contents(key: str, check: Check, file: WebResponse) -> list[str]:
    """Return up to `MAX_CONTENTS` digests of what somebody accepts by dismissing an exposed file.

    They stand for its name without numbers, its tokens, and its lines that may hold a credential. The last
    digest of a full list stands for all remaining values.
    """
    values = {each.value for other in _list_certain_checks() for each in list_secrets(other, file)}
    if FILE_WEAKNESSES.intersection(check.cwe) and "\0" not in file.text:
        lines = {line.strip(" \t,{}") for line in _STATEMENT_END.split(file.text)}
        values.update(line.encode(errors="replace") for line in lines if _may_hold_credential(line))
    series = re.sub(r"[\d._-]+", "", file.url.path.rpartition("/")[2])
    digests = [FILE_NAME_PREFIX + digest_secret(key, series.encode())]
    digests += sorted(digest_secret(key, value) for value in values)
    if remaining := digests[MAX_CONTENTS - 1 :]:
        digests[MAX_CONTENTS - 1 :] = [digest_secret(key, "".join(remaining).encode())]
    return digests


def _may_hold_credential(line: str) -> bool:
    if line.rstrip("\"' ").endswith(("=", ":")) and line.isupper():  # A variable without a value.
        return False
    return bool(_CREDENTIAL.search(line) or count_random_chars(filter(None, _WORD.findall(line))))


def _find_secrets(rule: HttpRule, response: WebResponse) -> Iterator[Secret]:
    seen = set()
    if rule.detector == "tokens":
        for token in list_tokens(rule, response):
            if token.value not in seen:
                seen.add(token.value)
                yield Secret(token.value, token.rule, describe_token(token, response), token.offset)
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
            yield Secret(value, kind, evidence, match.start())


@cache
def _list_certain_checks() -> list[Check]:
    return [check for check in builtin_checks().values() if check.finds_secrets and not check.possible]


def _is_same_secret(value: bytes, certain: Iterable[bytes]) -> bool:
    """Return whether a value is a known secret, contains a token or is the other half of an AWS key."""
    may_be_half = len(value) == _AWS_SECRET_LENGTH
    return any(
        each == value
        or (len(each) >= MIN_TOKEN_LENGTH and each in value)
        or (may_be_half and each.startswith(b"AKIA"))
        for each in certain
    )
