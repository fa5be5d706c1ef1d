"""Escaping of untrusted text for chat messages, email and tickets."""

import re
from collections.abc import Mapping
from typing import Final

LINK_TEXT: Final = "Open in Runlane"
COMMAND_LABEL: Final = "To reproduce"

_BACKTICKS: Final = re.compile(r"`+")
_PLAIN: Final = re.compile(
    r"(?!.*(?:www\.|gh-))[a-z](?:[a-z\d ,.;'()%-]|:(?=[ \d]))*", re.ASCII | re.IGNORECASE
)
_ACTIVE: Final = re.compile(r"@|:(?=//)|\](?=\()|=(?=\?)")


def defuse(title: str) -> str:
    """Break up mentions, links and MIME encoded words with a zero-width space, where there is no escaping."""
    return _ACTIVE.sub("\\g<0>\u200b", title)


def escape(text: str, escapes: Mapping[str, str], limit: int) -> str:
    """Replace the characters in `escapes`, and truncate to `limit` characters without splitting an escape."""
    escaped = [escapes.get(character, character) for character in text]
    if sum(map(len, escaped)) <= limit:
        return "".join(escaped)
    kept, remaining = [], limit - 1
    for piece in escaped:
        remaining -= len(piece)
        if remaining < 0:
            break
        kept.append(piece)
    return "".join(kept) + "…"


def format_literal(line: str) -> str:
    """Return Markdown that shows a line as it is: as prose if it is plain words, and otherwise as code."""
    return line if _PLAIN.fullmatch(line) else format_code_span(line)


def format_code_span(line: str) -> str:
    """Wrap a line in more backticks than it contains, so that CommonMark shows it literally."""
    return f"{_fence(line, 1)} {line} {_fence(line, 1)}"


def format_code_block(text: str) -> str:
    return "\n".join((_fence(text, 3), text, _fence(text, 3)))


def _fence(text: str, minimum: int) -> str:
    return "`" * max([minimum, *(len(each) + 1 for each in _BACKTICKS.findall(text))])
