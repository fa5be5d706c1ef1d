"""Masking of credentials embedded in text, recognized by their format or their context.

The surrounding text stays readable. Every string of every event passes through here, so cheap checks come
first and all patterns run in linear time. Source: Event bridge, Redaction happens at the producer.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from runlane.events.redaction.credential_names import classify_name
from runlane.events.redaction.tokens import MASK

MIN_SCAN_LENGTH: Final = 8
"""Shorter strings are checked only for a credential prefix."""

_MIN_KEY_LENGTH: Final = 20

_PEM_HEADER: Final = "-----BEGIN"
_PEM_BLOCK: Final = re.compile(r"-----BEGIN.*?(?:-----END[^\n-]*-----|\Z)", re.DOTALL)

_TOKEN_RUN: Final = re.compile(r"(?:[A-Za-z0-9+/_-]{0,15}+[^A-Za-z0-9+/_-]++)*+[A-Za-z0-9+/_-]{16}")
"""A prefilter without backtracking: every known format has 16 consecutive token characters."""

_START: Final = r"(?<![A-Za-z0-9].)"
_SERVICE: Final = r"[_-](?:live|test|proj|ant|or|svcacct|admin)[A-Za-z0-9_-]{16,}"
_KNOWN_KEYS: Final = re.compile(
    # Each alternative starts with a literal letter, which lets the search skip other positions quickly.
    rf"(?:A{_START}(?:3T[A-Z0-9]|BIA|CCA|GPA|IDA|IPA|KIA|NPA|NVA|ROA|SIA)[A-Z0-9]{{16,}}"
    rf"|A{_START}Iza[A-Za-z0-9_-]{{30,}}|S{_START}G\.[A-Za-z0-9_-]{{16,}}\.[A-Za-z0-9_-]{{16,}}"
    rf"|s{_START}k{_SERVICE}|r{_START}k{_SERVICE}|p{_START}k{_SERVICE}"
    rf"|g{_START}(?:h[pousr]_[A-Za-z0-9]{{20,}}|ithub_pat_[A-Za-z0-9_]{{20,}}|lpat-[A-Za-z0-9_.-]{{16,}})"
    rf"|x{_START}(?:ox[abeoprs]|app)-[A-Za-z0-9-]{{11,}}|y{_START}a29\.[A-Za-z0-9_-]{{16,}}"
    rf"|n{_START}pm_[A-Za-z0-9]{{20,}}|p{_START}ypi-[A-Za-z0-9_-]{{16,}}|h{_START}f_[A-Za-z0-9]{{20,}}"
    rf"|d{_START}op_v1_[a-f0-9]{{32,}}|s{_START}hp(?:at|ca|pa|ss)_[A-Fa-f0-9]{{20,}}"
    rf"|w{_START}hsec_[A-Za-z0-9+/=]{{16,}}"
    rf"|r{_START}l(?:_[a-z0-9]{{4,16}}|w_[0-9a-f]{{32}})_[A-Za-z0-9_-]{{30,}}"
    rf"|e{_START}yJ[A-Za-z0-9_-]{{13,}}(?:\.[A-Za-z0-9_-]+){{1,4}}\.?"
    r")[A-Za-z0-9]*"
)
"""API keys of well-known services and of Runlane, and JSON Web Tokens."""

_BOT_TOKEN: Final = re.compile(r"(?<![A-Za-z0-9])[0-9]{6,12}:[A-Za-z0-9_-]{35,}")

_URL_PASSWORD: Final = re.compile(r"(?<=://)(?P<user>[^\s/:@?#\"'<>]{0,128}):[^\s/?#\"'<>]{1,1024}@")
_TOKEN_AS_USER: Final = re.compile(r"(?<=://)[A-Za-z0-9_.~%+-]{20,256}@")
_WEBHOOK_URL: Final = re.compile(
    r"(?P<host>hooks\.slack\.com)/[a-z]{4,16}/[^\s\"'<>]+"
    r"|(?P<chat>discord(?:app)?\.com)/api/(?:v[0-9]{1,3}/)?webhooks/[^\s\"'<>]+"
    r"|(?P<bot>api\.telegram\.org)/(?:file/)?bot[^\s\"'<>]+"
    r"|(?P<office>webhook\.office\.com)/[^\s\"'<>]+"
)
_SCHEME: Final = re.compile(
    r"(?P<scheme>[Bb](?:[Ee][Aa][Rr][Ee][Rr]|[Aa][Ss][Ii][Cc])[ \t]{1,4})"
    r"(?=[A-Za-z._~+/-]{0,256}(?:[0-9=]|(?<=[a-z])[A-Z]))[A-Za-z0-9._~+/=-]{6,}"
)
"""`Bearer` or `Basic` followed by a token, but not prose such as "basic authentication"."""

_ASSIGNMENT: Final = re.compile(
    r"(?<![A-Za-z0-9_])(?P<name>[A-Za-z][A-Za-z0-9_.-]{0,127})(?P<sign>\\*[\"']?[ \t]?[=:][ \t]?)"
)
_VALUE: Final = re.compile(
    r"\"(?:[^\"\\\n]|\\.)*\"?|'(?:[^'\\\n]|\\.)*'?|\\+[\"'][^\"'\\\n]*|[^\s\"'&<>\\]*[^\s\"'&<>\\,;)}\]]"
)
_BRACKET: Final = re.compile(r"[{}\[\]\n]")
_HEADER_VALUE: Final = re.compile(
    r"\\*[\"']?(?:(?:Bearer|Basic|Digest|Negotiate|Token)[ \t]+)?(?P<value>[^\r\n\"'\\]+)"
)
_MAX_INDENT: Final = 80
"""How far before a name to search for the start of its line."""

_LINE_VALUE: Final = re.compile(
    r"(?!\S*\*\*\*)[^\s\"'\\{\[#&*!|>%@`]\S{0,1023}"
    r"(?=[ \t]*(?:[ \t]#[^\n]*|\r)?(?:\n|\Z))"
)
"""A single word that ends its line, like a YAML scalar, unless it is already partly masked."""

_HEADERS: Final = frozenset({"authorization", "proxy-authorization", "cookie", "set-cookie"})
_QUERY: Final = frozenset({"key", "sig", "signature", "code", "auth", "pass"})
_AMAZON: Final = ("x-amz-credential", "x-amz-signature", "x-amz-security-token")


_HINT: Final = re.compile(
    "secret|token|passw|passphrase|pwd|credential|cert|authorization|bearer|cookie|key"
    "|pass=|auth=|sig=|signature|code="
)
"""A fast prefilter that matches the name of every field whose value is masked."""


def contains_known_key(text: str) -> bool:
    """Return whether the text contains a key in a well-known format."""
    return (
        _TOKEN_RUN.match(text) is not None
        and (_KNOWN_KEYS.search(text) or _BOT_TOKEN.search(text)) is not None
    )


def mask_embedded(text: str) -> str:
    """Mask PEM blocks, known key formats, and credentials in URLs, headers and fields. Idempotent."""
    size = len(text)
    has_separator = "=" in text or ":" in text
    if size < _MIN_KEY_LENGTH and not has_separator and " " not in text:
        return text
    if _PEM_HEADER in text:
        text = _PEM_BLOCK.sub(MASK, text)
    if size >= _MIN_KEY_LENGTH and _TOKEN_RUN.match(text):
        text = _KNOWN_KEYS.sub(MASK, text)
        if ":" in text:
            text = _BOT_TOKEN.sub(MASK, text)
    if "/" in text:
        text = _mask_url_parts(text)
    lowered = text.lower()
    if "bearer" in lowered or "basic" in lowered:
        text = _SCHEME.sub(rf"\g<scheme>{MASK}", text)
    return _mask_fields(text) if has_separator and _HINT.search(lowered) else text


def _mask_url_parts(text: str) -> str:
    if "hook" in text or "/bot" in text:
        text = _WEBHOOK_URL.sub(_mask_webhook, text)
    if "@" in text and "://" in text:
        text = _TOKEN_AS_USER.sub(f"{MASK}@", _URL_PASSWORD.sub(rf"\g<user>:{MASK}@", text))
    return text


def _mask_webhook(match: re.Match[str]) -> str:
    host = match["host"] or match["chat"] or match["bot"] or match["office"]
    return f"{host}/{MASK}"


def _mask_fields(text: str) -> str:
    """Mask the value of each `name=value`, `"name": value` or header that has a credential name."""
    parts: list[str] = []
    copied_to = position = 0
    while match := _ASSIGNMENT.search(text, position):
        position = match.end()
        mask = _select_masker(match)
        if mask is None:
            continue
        masked, end = mask(text, position)
        if end > position:
            parts += [text[copied_to:position], masked]
            copied_to = position = end
    return "".join([*parts, text[copied_to:]]) if parts else text


_Masker = Callable[[str, int], tuple[str, int]]
"""Takes a text and the offset of a value in it. Returns the replacement and the value's end offset."""


def _select_masker(match: re.Match[str]) -> _Masker | None:
    name, sign, text = match["name"], match["sign"], match.string
    if ":" in sign and '"' not in sign and "'" not in sign:
        lowered = name.lower()
        if lowered in _HEADERS or (lowered.startswith("x-") and _is_credential(name)):
            return _mask_header
        if text[match.end() : match.end() + 1] not in ("'", '"', "\\"):
            return _mask_line if _is_yaml_credential(match) else None
    if _is_credential(name):
        return _mask_header if name.lower() in _HEADERS else _mask_value
    before = text[match.start() - 1] if match.start() else ""
    if before in ("?", "&") and (name.lower() in _QUERY or name.lower().startswith(_AMAZON)):
        return _mask_value
    return None


def _is_yaml_credential(match: re.Match[str]) -> bool:
    """Return whether a line starts like `password: x`. Certificate details are scan results and are kept."""
    start, text = match.start(), match.string
    _, end, indent = text[max(0, start - _MAX_INDENT) : start].rpartition("\n")
    if indent.strip(" \t-") or not (end or start <= _MAX_INDENT):
        return False
    has_space = match["sign"][-1] in " \t"
    return has_space and "cert" not in match["name"].lower() and _is_credential(match["name"])


@lru_cache(maxsize=4096)
def _is_credential(name: str) -> bool:
    return classify_name(name).is_credential


def _mask_value(text: str, start: int) -> tuple[str, int]:
    if text.startswith(("{", "["), start):
        return MASK, _find_closing_bracket(text, start)
    match = _VALUE.match(text, start)
    if match is None:
        return "", start
    value = match.group()
    if value[0] == "\\":
        bare = value.lstrip("\\")
        return f"{value[: len(value) - len(bare) + 1]}{MASK}", match.end()
    quote = value[0] if value[0] in "\"'" else ""
    return f"{quote}{MASK}{quote}", match.end()


def _find_closing_bracket(text: str, start: int) -> int:
    """Return the offset after the matching closing bracket, or the end of the line if that comes first."""
    depth = 0
    for match in _BRACKET.finditer(text, start):
        if match.group() == "\n":
            return match.start()
        depth += 1 if match.group() in "{[" else -1
        if depth == 0:
            return match.end()
    return len(text)


def _mask_line(text: str, start: int) -> tuple[str, int]:
    match = _LINE_VALUE.match(text, start)
    return (MASK, match.end()) if match else ("", start)


def _mask_header(text: str, start: int) -> tuple[str, int]:
    match = _HEADER_VALUE.match(text, start)
    return (text[start : match.start("value")] + MASK, match.end()) if match else ("", start)
