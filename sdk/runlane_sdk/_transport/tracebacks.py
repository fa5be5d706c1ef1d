"""Tracebacks as Python prints them, within a size limit and without the frames that call a task."""

import re
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import PurePath
from traceback import TracebackException
from typing import Final

MAX_TRACEBACK_LENGTH: Final = 16_000

_MAX_ENTRY_LENGTH: Final = 2_000
_OUTER_FRAMES: Final = 5
_INNER_FRAMES: Final = 15
_OMISSION: Final = "[Further exceptions left out]\n"
_FRAME: Final = re.compile(r'[ |]+File "')
_HIDDEN_FILES: Final = (
    "runlane_sdk/",
    "asyncio/base_events",
    "asgiref/sync",
    "importlib/",
    "<frozen importlib",
)


def format_traceback(error: BaseException) -> str:
    """Format an exception with its source lines, notes, causes and members, but no values of variables.

    Paths are relative to `sys.path`. Whatever is left out to meet `MAX_TRACEBACK_LENGTH` is marked.

    Returns:
        The text, or "" if no frame is the application's. The cause of such an error may quote a payload.
    """
    summary = TracebackException.from_exception(error, compact=True)
    for each in _walk(summary):
        for frame in each.stack:
            frame.filename = _shorten_path(frame.filename)
        each.stack[:] = [frame for frame in each.stack if not frame.filename.startswith(_HIDDEN_FILES)]
    if not summary.stack:
        return ""
    entries = [truncate(entry.removesuffix("\n"), _MAX_ENTRY_LENGTH) + "\n" for entry in summary.format()]
    if sum(map(len, entries)) > MAX_TRACEBACK_LENGTH:
        entries = list(_omit_middle_frames(entries))
    if sum(map(len, entries)) > MAX_TRACEBACK_LENGTH:
        entries = [*_take_half(entries), _OMISSION, *reversed(_take_half(entries[::-1]))]
    return "".join(entries).rstrip()


def truncate(text: str, limit: int) -> str:
    """Cut `text` to at most `limit` characters, at a space so that no credential is cut in half.

    The queue worker masks credentials before it stores a message, but it would not recognize a partial one.
    """
    return text if len(text) <= limit else text[: limit - 1].rpartition(" ")[0] + " …"


def omit_middle(text: str, limit: int) -> str:
    """Like `truncate`, but also keep the end of `text`, where a message often has its cause.

    The end can begin inside a credential. So mask first, or shorten the masked text again by half or more.
    """
    if len(text) <= limit:
        return text
    start = truncate(text, limit // 2)
    return f"{start} {text[len(start) + 1 - limit :]}"


def _walk(summary: TracebackException) -> Iterator[TracebackException]:
    pending = [summary]
    while pending:
        yield (each := pending.pop())
        pending += filter(None, [each.__cause__, each.__context__, *(each.exceptions or ())])


def _shorten_path(filename: str) -> str:
    roots = [f"{root}/" for root in (*sys.path, PurePath(__file__).parents[2]) if root]
    return min((filename.removeprefix(root) for root in roots), key=len)


def _omit_middle_frames(entries: list[str]) -> Iterator[str]:
    for is_stack, group in groupby(entries, lambda entry: bool(_FRAME.match(entry))):
        kept = list(group)
        if is_stack and (excess := len(kept) - _OUTER_FRAMES - _INNER_FRAMES) > 0:
            kept[_OUTER_FRAMES:-_INNER_FRAMES] = [f"  [{excess} frames left out]\n"]
        yield from kept


def _take_half(entries: list[str]) -> list[str]:
    """Return the first entries that fit into half of the limit."""
    room = MAX_TRACEBACK_LENGTH // 2 - len(_OMISSION)
    taken = []
    for entry in entries:
        room -= len(entry)
        if room < 0:
            break
        taken.append(entry)
    return taken
