"""Splitting of a scan worker's NDJSON result file into smaller pieces, without parsing the JSON."""

import re
from collections.abc import Iterator
from typing import Final

RECORDS_PER_CHUNK: Final = 1_000

_TOKEN: Final = re.compile(rb'"[^"\\]*+(?>\\.[^"\\]*+)*+"|[\[\]{}]', re.DOTALL)
_OPENING: Final = b"[{"
_CLOSING: Final = b"]}"
_WHITESPACE: Final = b" \t\r"


class TooManyBytes(ValueError):
    """An error raised when a scan job's result exceeds the size limit."""


def filter_lines(body: bytes, prefix: bytes, max_bytes: int) -> bytes:
    """Return the lines that start with `prefix`. Raises `TooManyBytes` if their total exceeds `max_bytes`."""
    matching: list[bytes] = []
    size = 0
    for start, end in line_spans(body):
        if body.startswith(prefix, start):
            size += end - start
            if size > max_bytes:
                raise TooManyBytes(f"The job's result exceeds {max_bytes} bytes.")
            matching.append(body[start:end])
    return b"".join(matching)


def line_spans(body: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end offset of each line, including its newline."""
    start = 0
    while start < len(body):
        end = body.find(b"\n", start) + 1 or len(body)
        yield start, end
        start = end


def chunk_spans(body: bytes, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Split a JSON array of records into chunks of `RECORDS_PER_CHUNK`, yielding each one's start and end.

    `body[start:end]` is the array without its brackets, and the results are offsets into `body`. This only
    finds boundaries, in constant memory, so the caller must still validate each chunk.

    Raises:
        ValueError: A comma is missing between two chunks.
    """
    depth = count = 0
    begin = start
    for token in _TOKEN.finditer(body, start, end):
        character = body[token.start()]
        if character in _OPENING:
            depth += 1
        elif character in _CLOSING:
            depth -= 1
            count += depth == 0
            if count == RECORDS_PER_CHUNK:
                yield begin, token.end()
                begin, count = _skip_comma(body, token.end(), end), 0
    if begin < end:
        yield begin, end


def _skip_comma(body: bytes, position: int, end: int) -> int:
    while position < end and body[position] in _WHITESPACE:
        position += 1
    if position < end and body[position] != ord(","):
        raise ValueError(
            f"The job result is not valid JSON. Expected a comma between records at offset {position}."
        )
    return min(position + 1, end)
