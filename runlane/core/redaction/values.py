"""Helpers that find the value after a name such as `password` in text, and decide whether it is a secret.

Such names also occur in harmless text, as in "password authentication failed" or `?key=title`. In those
ambiguous cases, the value is masked only if it looks like a secret.
"""

import re
from collections.abc import Callable
from typing import Final

from runlane.core.redaction.tokens import MASK, UUID_PATTERN, count_random_chars

Span = tuple[int, int]
ValuePredicate = Callable[[str], bool]

QUOTE: Final = r"(?:\\{0,8}[\"'`]|&quot;|%22)"
"""A quotation mark, which may be escaped for an enclosing string, HTML or a URL."""

MAX_INSPECTED_LENGTH: Final = 64
"""Only this much of a value is inspected, so that rejecting many overlapping values takes linear time."""

_VALUE: Final = re.compile(
    r"(?:(?:[A-Za-z]{1,24}\()?[bur]?(?=\\*+[\"'`]))?"  # b'…' and SecretStr('…')
    r"(?:\"(?P<double>(?>[^\"\\\n]|\\.)*+)|'(?P<single>(?>[^'\\\n]|\\.)*+)|`(?P<tick>[^`\n]*+)"
    r"|\\++[\"'](?P<escaped>[^\"'\\\n]*+)"
    # An ampersand ends a bare value only if another parameter follows.
    r"|(?P<bare>(?:[^\s\"'&<>\\]|&(?![\w;%.\[\]-]{1,64}=|\s|\Z))*[^\s\"'&<>\\,;)}\]]))"
)
_BRACKET: Final = re.compile(r"[(){}\[\]\n]")
_LOCATION: Final = re.compile(r"[a-z]{2,16}://|[~.]{0,2}/[a-z_.-]+[0-9]*/|[$%][{(]?[A-Z_]+[})%]?\Z")
"""A URL, a path or a variable reference, which says where a secret is kept."""

_SEPARATORS: Final = re.compile(r"[^A-Za-z0-9]+")
_UUID: Final = re.compile(UUID_PATTERN)
_TIMESTAMP: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}")
_SYMBOL: Final = re.compile(r"[!#$%&*+^~|?@].*[A-Za-z0-9]|[0-9][!#$%&*]")
_PASSWORD_MIX: Final = re.compile(r"(?=\S*[0-9])(?=\S*[!#$&*+^~])\S+\Z")
_MIN_SECRET_LENGTH: Final = 7
"""Excludes terms such as `sha256` and `oauth2`."""

_MIN_RANDOM_CHARS: Final = 16


def is_anything(_value: str) -> bool:
    return True


def is_unusual(value: str) -> bool:
    """Return whether a value looks like a password (`hunter2`, `p@ssword`) rather than an ordinary word."""
    if len(value) < _MIN_SECRET_LENGTH or _is_ordinary(value):
        return False
    has_mixed_part = any(
        len(part) >= _MIN_SECRET_LENGTH and not part.isalpha() and not part.isdecimal()
        for part in _SEPARATORS.split(value)
    )
    return has_mixed_part or bool(_SYMBOL.search(value) or _UUID.match(value)) or is_random(value)


def is_random(value: str) -> bool:
    """Return whether a value looks like a randomly generated secret. UUIDs and short lowercase ids do not."""
    if len(value) < _MIN_SECRET_LENGTH or _is_ordinary(value):
        return False
    parts = _SEPARATORS.split(_UUID.sub("", value))
    is_mixed_case = not (value.islower() or value.isupper())
    if is_mixed_case and _PASSWORD_MIX.match(value):
        return True
    return count_random_chars(parts) >= (_MIN_SECRET_LENGTH if is_mixed_case else _MIN_RANDOM_CHARS)


def _is_ordinary(value: str) -> bool:
    return MASK in value or bool(_LOCATION.match(value) or _TIMESTAMP.match(value))


def find_value(text: str, start: int, is_secret: ValuePredicate) -> Span | None:
    """Return the start and end offsets of the possibly quoted value at offset `start` of `text`.

    The offsets exclude the quotes. Returns None if there is no value, or if `is_secret` returns False for it.
    """
    if is_secret is is_anything and text.startswith(("{", "[", "("), start):
        return start, _find_closing_bracket(text, start)
    head = _VALUE.match(text, start, start + MAX_INSPECTED_LENGTH)
    if head is None or not is_secret(head[head.lastgroup or 0]):
        return None
    value = _VALUE.match(text, start) or head
    begin, end = value.span(value.lastgroup or 0)
    return (begin, end) if end > begin else None


def _find_closing_bracket(text: str, start: int) -> int:
    """Return the offset after the matching closing bracket, or the end of the line if that comes first."""
    depth = 0
    for match in _BRACKET.finditer(text, start):
        if match.group() == "\n":
            return match.start()
        depth += 1 if match.group() in "{[(" else -1
        if depth == 0:
            return match.end()
    return len(text)


def mask_spans(text: str, anchor: re.Pattern[str], find: Callable[[re.Match[str]], Span | None]) -> str:
    """Replace secrets in `text` by `***`.

    `find` is called with each match of the pattern `anchor`. It returns the start and end offsets of the
    secret to mask, or None.
    """
    parts: list[str] = []
    copied_to = position = 0
    while match := anchor.search(text, position):
        position = match.end()
        if span := find(match):
            parts += [text[copied_to : span[0]], MASK]
            copied_to = span[1]
            position = max(position, copied_to)
    return "".join([*parts, text[copied_to:]]) if parts else text
