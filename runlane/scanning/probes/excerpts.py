"""Excerpts of the responses that checks have matched.

Any part of a response may be a secret, so an excerpt masks all but what is known to be harmless: the words
that the pattern demands, its group `evidence`, punctuation, and the keys of the surrounding JSON.
"""

import re
import string
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from runlane.scanning.tools.checks.model import compile_pattern, find
from runlane_sdk._values.text import shorten

MAX_EXCERPT_LENGTH: Final = 600

_CONTEXT_BYTES: Final = 120
_EDGE_BYTES: Final = 2_048
"""The part at each end of a long match in which words can be shown."""
_MAX_WORDS: Final = 100
_WORD: Final = re.compile(rb"\w+")
_OTHER_WORD: Final = bytes.maketrans(
    (string.ascii_letters + string.digits).encode(),
    "".join(
        each[1:] + each[0] for each in (string.ascii_lowercase, string.ascii_uppercase, string.digits)
    ).encode(),
)
_PUNCTUATION: Final = b"\"'{}[](),:;<>/" + bytes([*range(0x21), *range(0xF8, 0x100)])
_JSON_START: Final = re.compile(rb'\s*+[{\[][\s{\[]*+"')
_JSON_KEY: Final = re.compile(
    rb'[{,]\s*+"(\w{0,30}[vV]ersion":\s*+"v?\d[\d.]{0,12}(?=")'
    rb'|[A-Za-z_][A-Za-z_.-]{0,30}\d{0,2}":(?:\s*+(?:true|false|null)\b)?)'
)
"""A key that reads like a name, with its value if that is a version or a constant."""
_ESCAPES: Final = {0: r"\0", 9: r"\t", 10: r"\n", 13: r"\r", 0x5C: "\\\\"}

_Span = tuple[int, int]


def make_excerpt(data: bytes, patterns: Iterable[str], ignore: str | None = None) -> bytes:
    """Return the first match of each pattern, with `***` for masked parts and `...` for omitted ones."""
    matches = [(pattern, match) for pattern in patterns if (match := find(pattern, data, ignore))]
    shown = [span for pattern, match in matches for span in _select_spans(pattern, match)]
    windows = [match.span() for _, match in matches]
    # A pattern that picks its own evidence may have matched a secret, whose neighbors are secret too.
    if _JSON_START.match(data) and not any("<evidence>" in pattern for pattern, _ in matches):
        for index, (start, end) in enumerate(windows):
            before, after = max(0, start - _CONTEXT_BYTES), min(len(data), end + _CONTEXT_BYTES)
            keys = (*_JSON_KEY.finditer(data, before, start), *_JSON_KEY.finditer(data, end, after))
            shown += (key.span(1) for key in keys)
            windows[index] = (before, after)
    parts, position = [], 0
    for start, end in _merge(windows):
        parts.append(b"..." if start > position else b"")
        position = start
        for first, last in _merge(span for span in shown if start <= span[0] < end):
            parts += (_mask(data[position:first]), data[first:last])
            position = last
        parts.append(_mask(data[position:end]))
        position = end
    return b"".join(parts) + (b"..." if matches and data[position:].strip() else b"")


def escape_bytes(data: bytes) -> str:
    """Return one line of at most `MAX_EXCERPT_LENGTH` ASCII characters, with the escapes of check files."""
    text = "".join(
        _ESCAPES.get(byte) or (chr(byte) if 0x20 <= byte < 0x7F else rf"\x{byte:02x}")
        for byte in data[: MAX_EXCERPT_LENGTH + 1]
    )
    return shorten(text, MAX_EXCERPT_LENGTH, "...")


def _select_spans(pattern: str, match: re.Match[bytes]) -> Iterator[_Span]:
    compiled, text, start = compile_pattern(pattern), match[0], match.start()
    groups: dict[object, int] = dict(compiled.groupindex.items())
    if (group := groups.get(b"evidence")) and match[group]:
        yield match.span(group)
    omitted = max(0, len(text) - 2 * _EDGE_BYTES)
    if omitted:
        text = text[:_EDGE_BYTES] + text[-_EDGE_BYTES:]
    if not compiled.fullmatch(text):
        return
    spelled = pattern.lower().encode()
    for word in islice((each for each in _WORD.finditer(text) if each[0].lower() in spelled), _MAX_WORDS):
        # A password can be a word of the pattern by chance, but then another word would match as well.
        changed = text[: word.start()] + word[0].translate(_OTHER_WORD) + text[word.end() :]
        if compiled.fullmatch(changed):
            text = changed
        elif not (omitted and word.start() < _EDGE_BYTES < word.end()):
            offset = start + (omitted if word.start() >= _EDGE_BYTES else 0)
            yield offset + word.start(), offset + word.end()


def _merge(spans: Iterable[_Span]) -> list[_Span]:
    merged: list[_Span] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged


def _mask(gap: bytes) -> bytes:
    """Replace all but the punctuation at both ends. A single sign, as in `x-jenkins`, stays."""
    rest = gap.lstrip(_PUNCTUATION + b"=")
    core = rest.rstrip(_PUNCTUATION)
    if len(core) <= 1 and not core.isalnum():
        return gap
    return gap[: len(gap) - len(rest)] + b"***" + rest[len(core) :]
