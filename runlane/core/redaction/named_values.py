"""Masking of values that follow a credential's name in text, as in `password=hunter2`.

This covers assignments, HTTP headers, `(name, value)` pairs, XML elements, multipart forms and sentences.
"""

import re
from functools import lru_cache
from typing import Final

from runlane.core.redaction.credential_names import NameKind, classify_name
from runlane.core.redaction.values import (
    MAX_INSPECTED_LENGTH,
    QUOTE,
    Span,
    ValuePredicate,
    find_value,
    is_anything,
    is_random,
    is_unusual,
    mask_spans,
)

_HINTS: Final = (
    *("secret", "token", "pass", "pw", "cred", "cert", "auth", "bearer", "cookie", "key", "psk", "jwt"),
    *("otp", "session", "basic ", "sig=", "signature=", "code=", "identified", "login("),
)
_HINT: Final = re.compile("|".join(map(re.escape, _HINTS)))
_MAX_HINT_SEARCH_LENGTH: Final = 40
"""Up to this length, one search for `_HINT` is faster than a substring test for each hint."""

_MAX_NAME_LENGTH: Final = 128
_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*+")
_ASSIGNMENT: Final = re.compile(
    rf"(?P<quote>{QUOTE})?\]?[ \t]{{0,40}}(?P<sign>=>|:=|->|={{1,3}}|%3[ADad]|:(?!:|//))"
    r"(?:\s{1,40}(?=[\"'])|[ \t]{0,40})"
)
_NEXT_ITEM: Final = re.compile(rf"{QUOTE},\s{{0,40}}(?=[bu]?{QUOTE})")
_LAST_ITEM: Final = re.compile(rf"[bu]?{QUOTE}[^\"'\\\n]{{1,1024}}+{QUOTE}\s{{0,40}}[)\]]")
_PAIR_START: Final = re.compile(rf"[(\[]\s*[bu]?{QUOTE}\Z")
_VALUE_FIELD: Final = re.compile(
    rf"{QUOTE}?,?\s{{1,40}}{QUOTE}?[Vv]alue{QUOTE}?[ \t]?[=:][ \t]?|{QUOTE},{QUOTE}[Vv]alue{QUOTE}:"
)
"""The link in `name="password" value="…"` and `{"name": "password", "value": "…"}`."""

_ELEMENT: Final = re.compile(r"(?:[ \t][^<>\n]{0,200}+)?>(?:<!\[CDATA\[)?(?P<value>[^<]{1,4096}+)</")
_NAME_ATTRIBUTE: Final = re.compile(rf"\b(?i:name|key)\*?={QUOTE}?(?:UTF-8'')?(?:[\w.-]{{0,64}}\[)*\Z")
"""The text before a name in `<field name="password">` and `form-data; name="user[password]"`."""

_LINE_BREAK: Final = r"(?:\r?\n|(?:\\{1,8}r)?\\{1,8}n)"
_MAX_PART_HEADERS: Final = 500
_PART_START: Final = re.compile(_LINE_BREAK * 2)
_PART_END: Final = re.compile(rf"{_LINE_BREAK}--|\Z")
"""These two surround the value of a multipart field (RFC 7578). Line breaks are escaped in a `repr`."""

_USER_AND_PASSWORD: Final = re.compile(
    rf"{QUOTE}?(?:[=:][ \t]?)?[(\[][bu]?{QUOTE}[^\"'\\\n]{{0,128}}+{QUOTE},[ \t]?(?=[bu]?{QUOTE})"
)
"""The start of `auth=("ana", "…")` and `HTTPBasicAuth("ana", "…")`."""

_PROSE: Final = re.compile(
    rf"{QUOTE}?(?:[ \t](?:is|was|of|to|set|provided|given|used|value"
    r"|for[ \t](?:user[ \t])?[^\s:]{1,64}+)){0,3}(?::[ \t]{0,40}|[ \t]{1,40}<?|%20)"
)
_SQL_PASSWORD: Final = re.compile(r"(?i:(?: with \w{1,40})? by )")
_QUOTED_WORD: Final = re.compile(r"\\{0,8}[\"'][^\s\"']{1,256}+[\"']")
_HEADER_VALUE: Final = re.compile(
    r"(?:b?\\*+[\"'])?(?:(?:Bearer|Basic|Digest|Negotiate|Token)[ \t]+)?(?P<value>[^\r\n\"'\\]+)"
)
_LINE_VALUE: Final = re.compile(
    r"(?!\S{0,1023}\*\*\*)(?P<value>[^\s\"'\\{\[#&*!|>%@`]\S{0,1023}+)"
    r"(?=[ \t]*(?:[ \t]#[^\n]*|\r)?(?:\n|\Z))"
)
"""A single word that ends its line, like a YAML scalar, unless it is already partly masked."""

_MAX_INDENT: Final = 80
"""How far before a name to search for the start of its line or pair."""

_HEADERS: Final = frozenset({"authorization", "proxy-authorization", "cookie", "set-cookie"})
_QUERY: Final[dict[str, ValuePredicate]] = {
    **dict.fromkeys(("sig", "signature", "x-amz-signature", "x-goog-signature", "auth", "pass"), is_anything),
    **dict.fromkeys(("key", "code"), is_unusual),
}

ASSIGNED: Final[dict[NameKind, ValuePredicate]] = {
    NameKind.PASSWORD: is_anything,
    NameKind.CREDENTIAL: is_anything,
    NameKind.RELATED: is_anything,
    NameKind.COUNTABLE: lambda value: not value.partition(",")[0].isdecimal(),
    NameKind.ABBREVIATION: is_unusual,
    NameKind.AMBIGUOUS: is_random,
}
"""The values to mask where the notation clearly assigns them to a name of each kind."""

_MENTIONED: Final[dict[NameKind, ValuePredicate]] = {
    NameKind.PASSWORD: is_unusual,
    NameKind.CREDENTIAL: is_unusual,
    NameKind.ABBREVIATION: is_random,
    NameKind.AMBIGUOUS: is_random,
}
"""The values to mask where they only follow the name, as in a sentence."""


def has_name_hint(text: str) -> bool:
    """Cheaply check whether a text could contain the name of a credential, such as `password`."""
    lowered = text.lower()
    if len(lowered) <= _MAX_HINT_SEARCH_LENGTH and not _HINT.search(lowered):
        return False
    for hint in _HINTS:  # A loop is several times faster than `any`.
        if hint in lowered and hint in lowered.replace("certificate", "").replace("authority", ""):
            return True
    return False


def mask_named_values(text: str) -> str:
    """Mask each value that follows a credential name. Runs in linear time."""
    return mask_spans(text, _NAME, _find_secret)


@lru_cache(maxsize=4096)
def _classify(name: str) -> NameKind:
    return classify_name(name).kind


def _find_secret(match: re.Match[str]) -> Span | None:
    text, (start, end) = match.string, match.span()
    name = match.group()[-_MAX_NAME_LENGTH:]
    if not has_name_hint(name + text[end : end + 1]):
        return None
    before = text[max(0, start - _MAX_INDENT) : start]
    if before.endswith("\\") and name[0] in "nrt" and has_name_hint(name[1:]):
        name, before = name[1:], "\n"  # The first letter belongs to an escaped line break.
    lowered = name.lower()
    if before.endswith(("?", "&", "&amp;")) and lowered in _QUERY and text.startswith("=", end):
        return find_value(text, end + 1, _QUERY[lowered])
    if lowered == "identified" and (link := _SQL_PASSWORD.match(text, end)):
        return _find_quoted_word(text, link.end())
    if lowered.endswith(("auth", "login")) and (link := _USER_AND_PASSWORD.match(text, end)):
        return find_value(text, link.end(), is_anything)
    kind = _classify(name)
    if lowered == "key" and before.lower().endswith(("api ", "access ", "secret ")):
        kind = NameKind.CREDENTIAL
    if kind is NameKind.OTHER:
        return None
    if assignment := _ASSIGNMENT.match(text, end):
        return _find_assigned(assignment, name, kind, before)
    return _find_paired(text, end, kind, before) or _find_mentioned(text, end, lowered, kind)


def _find_assigned(assignment: re.Match[str], name: str, kind: NameKind, before: str) -> Span | None:
    text, start, lowered = assignment.string, assignment.end(), name.lower()
    is_credential = ASSIGNED[kind] is is_anything
    is_label = assignment["sign"] in (":", "->") and not assignment["quote"]
    if lowered in _HEADERS or (is_label and is_credential and lowered.startswith("x-")):
        return _span(_HEADER_VALUE.match(text, start))
    if not is_label or text.startswith(("'", '"', "\\", "b'"), start):
        return find_value(text, start, ASSIGNED[kind])
    # Certificate details are scan results and are kept.
    is_yaml = is_credential and "cert" not in lowered and _starts_line(before) and text[start - 1] in " \t"
    if is_yaml and (line := _LINE_VALUE.match(text, start)):
        return _span(line)
    if kind not in _MENTIONED:
        return None
    return find_value(text, start, is_random if kind is NameKind.AMBIGUOUS else is_unusual)


def _starts_line(before: str) -> bool:
    _, line_break, indent = before.rpartition("\n")
    return not indent.strip(" \t-") and (bool(line_break) or len(before) < _MAX_INDENT)


def _find_paired(text: str, end: int, kind: NameKind, before: str) -> Span | None:
    """Return the span of a secret that is paired with a name such as `password` in `text`, or None.

    `end` is the offset at which the name ends, and `before` is the text before the name. These forms match:

    - `("password", "…")`
    - `<password>…</password>`
    - `set_password("…")`
    - `{"name": "password", "value": "…"}`
    - `<field name="password">…</field>`
    - `Content-Disposition: form-data; name="password"`, an empty line and the value
    """
    is_secret = ASSIGNED[kind]
    if link := _VALUE_FIELD.match(text, end):
        return find_value(text, link.end(), is_secret)
    if (link := _NEXT_ITEM.match(text, end)) and kind in _MENTIONED:
        # A longer list may contain only names.
        is_pair = _LAST_ITEM.match(text, link.end()) and _PAIR_START.search(before)
        return find_value(text, link.end(), is_secret if is_pair else is_random)
    if kind is NameKind.PASSWORD and text.startswith("(", end):  # set_password("…")
        return _find_quoted_word(text, end + 1) or find_value(text, end + 1, is_random)
    is_tag = "<" in before and before.rpartition("<")[2].rpartition(":")[2] == ""
    if _NAME_ATTRIBUTE.search(before):
        if "form-data" in before.lower() and (
            headers := _PART_START.search(text, end, end + _MAX_PART_HEADERS)
        ):
            return _find_part(text, headers.end(), is_secret)
        is_tag, end = "<" in before, end + text.startswith(("'", '"'), end)
    if is_tag and (element := _ELEMENT.match(text, end)) and is_secret(element["value"]):
        return _span(element) if element["value"].strip() else None
    return None


def _find_part(text: str, start: int, is_secret: ValuePredicate) -> Span | None:
    head = _PART_END.split(text[start : start + MAX_INSPECTED_LENGTH])[0]
    end = _PART_END.search(text, start) if head and is_secret(head) else None
    return (start, end.start()) if end else None


def _find_mentioned(text: str, end: int, name: str, kind: NameKind) -> Span | None:
    link = _PROSE.match(text, end)
    if link is None or kind not in _MENTIONED or name.endswith("."):
        return None
    if kind is NameKind.PASSWORD and link.end() == end + 1 and (word := _find_quoted_word(text, link.end())):
        return word
    # In "Secret 'shop2024' not found", the value is a name.
    is_secret = is_random if name in ("secret", "key") else _MENTIONED[kind]
    return find_value(text, link.end(), is_secret)


def _find_quoted_word(text: str, start: int) -> Span | None:
    return find_value(text, start, is_anything) if _QUOTED_WORD.match(text, start) else None


def _span(match: re.Match[str] | None) -> Span | None:
    return match.span("value") if match else None
