"""Bounds the texts that go to Temporal only for display.

Temporal refuses a request whose label is too large, and terminates a workflow whose search attribute is. It
counts the bytes of the JSON, in which one character can take twelve. Source: its `limit.userMetadata*` and
`frontend.searchAttributesSizeOfValueLimit` settings, whose defaults leave room for a payload's metadata here.
"""

import json
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

MAX_SUMMARY_BYTES: Final = 360
MAX_DETAILS_BYTES: Final = 19_000
MAX_KEYWORD_CHARS: Final = 255
"""The width of a keyword's column, if Temporal keeps search attributes in SQL."""
MAX_KEYWORD_LIST_BYTES: Final = 1_950
_MARKER: Final = " ..."


def to_summary(text: str, suffix: str = "") -> str:
    """Shorten a text to a one-line label. `suffix`, such as a link, is added whole or not at all."""
    room = MAX_SUMMARY_BYTES - _measure(suffix)
    if room < MAX_SUMMARY_BYTES // 4:
        return to_summary(text)
    return _shorten(" ".join(text.split()), room) + suffix


def to_details(text: str) -> str:
    return _shorten(text, MAX_DETAILS_BYTES)


def to_keyword(text: str) -> str:
    if len(text) > MAX_KEYWORD_CHARS:
        text = text[: MAX_KEYWORD_CHARS - len(_MARKER)] + _MARKER
    return _shorten(text, MAX_KEYWORD_LIST_BYTES - len("[]"))


def to_keywords(texts: Sequence[str]) -> list[str]:
    """Return as many of the first texts as one search attribute can hold."""
    keywords = [to_keyword(text) for text in texts]
    return keywords[: _count_fitting(keywords, MAX_KEYWORD_LIST_BYTES)]


def _shorten(text: str, max_bytes: int) -> str:
    if _measure(text) <= max_bytes:
        return text
    return text[: _count_fitting(text, max_bytes - len(_MARKER))] + _MARKER


def _count_fitting(parts: Sequence[str], max_bytes: int) -> int:
    return bisect_right(range(1, len(parts) + 1), max_bytes, key=lambda count: _measure(parts[:count]))


def _measure(value: Sequence[str]) -> int:
    return len(json.dumps(value, separators=(",", ":")))
