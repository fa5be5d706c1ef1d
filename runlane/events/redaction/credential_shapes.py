"""Masking of credentials embedded in text, recognized by their format or their context.

The surrounding text stays readable. Every string of every event passes through here, so cheap checks come
first and all patterns run in linear time. Source: Event bridge, Redaction happens at the producer.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from runlane.events.redaction.credential_names import judge_name
from runlane.events.redaction.tokens import MASK

LEAST: Final = 8
"""Shorter strings are checked only for a credential prefix."""

_LEAST_SHAPE: Final = 20

_PEM_HEADER: Final = "-----BEGIN"
_PEM_BLOCK: Final = re.compile(r"-----BEGIN.*?(?:-----END[^\n-]*-----|\Z)", re.DOTALL)

_RUN: Final = re.compile(r"(?:[A-Za-z0-9+/_-]{0,15}+[^A-Za-z0-9+/_-]++)*+[A-Za-z0-9+/_-]{16}")
"""A prefilter without backtracking: every known format has 16 consecutive token characters."""

_EDGE: Final = r"(?<![A-Za-z0-9].)"
_SERVICE: Final = r"[_-](?:live|test|proj|ant|or|svcacct|admin)[A-Za-z0-9_-]{16,}"
_SHAPES: Final = re.compile(
    # Each alternative starts with a literal letter, which lets the search skip other positions quickly.
    rf"(?:A{_EDGE}(?:3T[A-Z0-9]|BIA|CCA|GPA|IDA|IPA|KIA|NPA|NVA|ROA|SIA)[A-Z0-9]{{16,}}"
    rf"|A{_EDGE}Iza[A-Za-z0-9_-]{{30,}}|S{_EDGE}G\.[A-Za-z0-9_-]{{16,}}\.[A-Za-z0-9_-]{{16,}}"
    rf"|s{_EDGE}k{_SERVICE}|r{_EDGE}k{_SERVICE}|p{_EDGE}k{_SERVICE}"
    rf"|g{_EDGE}(?:h[pousr]_[A-Za-z0-9]{{20,}}|ithub_pat_[A-Za-z0-9_]{{20,}}|lpat-[A-Za-z0-9_.-]{{16,}})"
    rf"|x{_EDGE}(?:ox[abeoprs]|app)-[A-Za-z0-9-]{{11,}}|y{_EDGE}a29\.[A-Za-z0-9_-]{{16,}}"
    rf"|n{_EDGE}pm_[A-Za-z0-9]{{20,}}|p{_EDGE}ypi-[A-Za-z0-9_-]{{16,}}|h{_EDGE}f_[A-Za-z0-9]{{20,}}"
    rf"|d{_EDGE}op_v1_[a-f0-9]{{32,}}|s{_EDGE}hp(?:at|ca|pa|ss)_[A-Fa-f0-9]{{20,}}"
    rf"|w{_EDGE}hsec_[A-Za-z0-9+/=]{{16,}}"
    rf"|r{_EDGE}l(?:_[a-z0-9]{{4,16}}|w_[0-9a-f]{{32}})_[A-Za-z0-9_-]{{30,}}"
    rf"|e{_EDGE}yJ[A-Za-z0-9_-]{{13,}}(?:\.[A-Za-z0-9_-]+){{1,4}}\.?"
    r")[A-Za-z0-9]*"
)
"""API keys of well-known services and of Runlane, and JSON Web Tokens."""

_BOT: Final = re.compile(r"(?<![A-Za-z0-9])[0-9]{6,12}:[A-Za-z0-9_-]{35,}")

_USER: Final = re.compile(r"(?<=://)(?P<user>[^\s/:@?#\"'<>]{0,128}):[^\s/?#\"'<>]{1,1024}@")
_TOKEN_AS_USER: Final = re.compile(r"(?<=://)[A-Za-z0-9_.~%+-]{20,256}@")
_HOOK: Final = re.compile(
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

_SIGNED: Final = re.compile(
    r"(?<![A-Za-z0-9_])(?P<name>[A-Za-z][A-Za-z0-9_.-]{0,127})(?P<sign>\\*[\"']?[ \t]?[=:][ \t]?)"
)
_VALUE: Final = re.compile(
    r"\"(?:[^\"\\\n]|\\.)*\"?|'(?:[^'\\\n]|\\.)*'?|\\+[\"'][^\"'\\\n]*|[^\s\"'&<>\\]*[^\s\"'&<>\\,;)}\]]"
)
_BRACKET: Final = re.compile(r"[{}\[\]\n]")
_HEADER_VALUE: Final = re.compile(
    r"\\*[\"']?(?:(?:Bearer|Basic|Digest|Negotiate|Token)[ \t]+)?(?P<value>[^\r\n\"'\\]+)"
)
_INDENT: Final = 80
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


def has_shape(text: str) -> bool:
    """Return whether the text contains a key in a well-known format."""
    return _RUN.match(text) is not None and (_SHAPES.search(text) or _BOT.search(text)) is not None


def mask_inside(text: str) -> str:
    """Mask PEM blocks, known key formats, and credentials in URLs, headers and fields. Idempotent."""
    size = len(text)
    has_sign = "=" in text or ":" in text
    if size < _LEAST_SHAPE and not has_sign and " " not in text:
        return text
    if _PEM_HEADER in text:
        text = _PEM_BLOCK.sub(MASK, text)
    if size >= _LEAST_SHAPE and _RUN.match(text):
        text = _SHAPES.sub(MASK, text)
        if ":" in text:
            text = _BOT.sub(MASK, text)
    if "/" in text:
        text = _mask_url_parts(text)
    lowered = text.lower()
    if "bearer" in lowered or "basic" in lowered:
        text = _SCHEME.sub(rf"\g<scheme>{MASK}", text)
    return _mask_fields(text) if has_sign and _HINT.search(lowered) else text


def _mask_url_parts(text: str) -> str:
    if "hook" in text or "/bot" in text:
        text = _HOOK.sub(_hook, text)
    if "@" in text and "://" in text:
        text = _TOKEN_AS_USER.sub(f"{MASK}@", _USER.sub(rf"\g<user>:{MASK}@", text))
    return text


def _hook(found: re.Match[str]) -> str:
    host = found["host"] or found["chat"] or found["bot"] or found["office"]
    return f"{host}/{MASK}"


def _mask_fields(text: str) -> str:
    """Mask the value of each `name=value`, `"name": value` or header that has a credential name."""
    parts: list[str] = []
    kept = position = 0
    while found := _SIGNED.search(text, position):
        position = found.end()
        mask = _way_to_mask(found)
        if mask is None:
            continue
        masked, end = mask(text, position)
        if end > position:
            parts += [text[kept:position], masked]
            kept = position = end
    return "".join([*parts, text[kept:]]) if parts else text


_Way = Callable[[str, int], tuple[str, int]]
"""Takes a text and the offset of a value in it. Returns the replacement and the value's end offset."""


def _way_to_mask(found: re.Match[str]) -> _Way | None:
    name, sign, text = found["name"], found["sign"], found.string
    if ":" in sign and '"' not in sign and "'" not in sign:
        lowered = name.lower()
        if lowered in _HEADERS or (lowered.startswith("x-") and _is_credential(name)):
            return _mask_header
        if text[found.end() : found.end() + 1] not in ("'", '"', "\\"):
            return _mask_line if _is_line_of_yaml(found) else None
    if _is_credential(name):
        return _mask_header if name.lower() in _HEADERS else _mask_value
    before = text[found.start() - 1] if found.start() else ""
    if before in ("?", "&") and (name.lower() in _QUERY or name.lower().startswith(_AMAZON)):
        return _mask_value
    return None


def _is_line_of_yaml(found: re.Match[str]) -> bool:
    """Return whether a line starts like `password: x`. Certificate details are scan results and are kept."""
    start, text = found.start(), found.string
    _, end, indent = text[max(0, start - _INDENT) : start].rpartition("\n")
    if indent.strip(" \t-") or not (end or start <= _INDENT):
        return False
    is_sign = found["sign"][-1] in " \t"
    return is_sign and "cert" not in found["name"].lower() and _is_credential(found["name"])


@lru_cache(maxsize=4096)
def _is_credential(name: str) -> bool:
    return judge_name(name).is_credential


def _mask_value(text: str, start: int) -> tuple[str, int]:
    if text.startswith(("{", "["), start):
        return MASK, _closing(text, start)
    found = _VALUE.match(text, start)
    if found is None:
        return "", start
    value = found.group()
    if value[0] == "\\":
        bare = value.lstrip("\\")
        return f"{value[: len(value) - len(bare) + 1]}{MASK}", found.end()
    quote = value[0] if value[0] in "\"'" else ""
    return f"{quote}{MASK}{quote}", found.end()


def _closing(text: str, start: int) -> int:
    """Return the offset after the matching closing bracket, or the end of the line if that comes first."""
    depth = 0
    for found in _BRACKET.finditer(text, start):
        if found.group() == "\n":
            return found.start()
        depth += 1 if found.group() in "{[" else -1
        if depth == 0:
            return found.end()
    return len(text)


def _mask_line(text: str, start: int) -> tuple[str, int]:
    found = _LINE_VALUE.match(text, start)
    return (MASK, found.end()) if found else ("", start)


def _mask_header(text: str, start: int) -> tuple[str, int]:
    found = _HEADER_VALUE.match(text, start)
    return (text[start : found.start("value")] + MASK, found.end()) if found else ("", start)
