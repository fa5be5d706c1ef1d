"""Forwarding of a handler process's output to the worker's log and to the log of the current attempt."""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import structlog

from runlane.work.logs import AttemptLog
from runlane_sdk._transport.protocol import LOG_PREFIX, LogRecord, build_attempt_mark, build_log_record

log = structlog.get_logger(__name__)

MAX_LINES_PER_SECOND: Final = 500  # Keeps a noisy handler from delaying lease renewals.
_MAX_BYTES_PER_SECOND: Final = 1024 * 1024
_MAX_LINE_BYTES: Final = 256 * 1024
_MAX_TAIL_LINES: Final = 1_000  # More than fit in an attempt's log, because each entry has a prefix.
_MAX_TAIL_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class Destination:
    """An attempt's own log, and the fields that identify it in the worker's log."""

    tags: Mapping[str, object] = field(default_factory=dict)
    log: AttemptLog = field(default_factory=AttemptLog)
    on_entry: Callable[[], None] = lambda: None
    """Called when the log has grown, so that it is stored while somebody follows it."""


class OutputForwarder:
    """Logs each output line of a handler process as a `handler_log` entry, and adds it to its attempt."""

    def __init__(self, process_id: str = "") -> None:
        self._mark = build_attempt_mark(process_id)
        self._current = Destination()
        self._next: Iterator[Destination] = iter(())
        self.last_line = ""
        self._partial = b""
        self._window_ends_at = 0.0
        self._lines = self._bytes = self._dropped = 0
        self._tail: deque[bytes] = deque()
        """The last of the lines that exceed the rate. Only the attempt's log gets them."""
        self._tail_bytes = 0

    def begin_batch(self, destinations: Iterable[Destination]) -> None:
        """Set the destination of each work item's output, in the order in which the items will run.

        The process prints a marker between items, and the next destination applies from there.
        """
        self.flush()
        self._next = iter(destinations)
        self._current = next(self._next)

    def feed(self, data: bytes) -> None:
        if (now := time.monotonic()) >= self._window_ends_at:
            self._report_dropped()
            self._window_ends_at, self._lines, self._bytes = now + 1, 0, 0
        *ended, current = (self._partial + data).split(self._mark)
        for output in ended:
            if output:
                self._forward_lines(output.removesuffix(b"\n").split(b"\n"))
            self._report_dropped()
            self._current = next(self._next, self._current)
        *lines, rest = current.split(b"\n")
        self._partial = rest[:_MAX_LINE_BYTES]
        self._forward_lines(lines)

    def _forward_lines(self, lines: list[bytes]) -> None:
        for index, line in enumerate(lines):
            if self._lines >= MAX_LINES_PER_SECOND or self._bytes >= _MAX_BYTES_PER_SECOND:
                self._drop(lines[index:])
                break
            self._lines, self._bytes = self._lines + 1, self._bytes + len(line)
            for record in self._store(line):
                self._log(_get_level(record), "handler_log", logger=record.logger, message=record.message)

    def _drop(self, lines: list[bytes]) -> None:
        self._dropped += len(lines)
        for line in lines[-_MAX_TAIL_LINES:]:
            self._tail.append(line)
            self._tail_bytes += len(line)
            # The oldest line stays if the others would not fill the tail.
            while (
                len(self._tail) > _MAX_TAIL_LINES or self._tail_bytes - len(self._tail[0]) > _MAX_TAIL_BYTES
            ):
                self._tail_bytes -= len(self._tail.popleft())

    def flush(self) -> None:
        """Log any buffered output that has no final newline. Also log how many lines were dropped."""
        if self._partial:
            self.feed(b"\n")
        self._report_dropped()

    def _store(self, data: bytes) -> list[LogRecord]:
        """Add a line's records to the attempt's log, and return them."""
        line = data.decode(errors="replace")
        text, prefix, encoded = line.partition(LOG_PREFIX)
        try:
            records = [LogRecord.model_validate_json(encoded)] if prefix else []
        except ValueError:
            text, records = line, []
        if text.strip():
            records.insert(0, build_log_record(logging.INFO, "output", text))
            self.last_line = records[0].message
        for record in records:
            self._current.log.add(logging.getLevelName(_get_level(record)), record.logger, record.message)
            self._current.on_entry()
        return records

    def _report_dropped(self) -> None:
        if self._dropped:
            self._log(logging.WARNING, "handler_log_dropped", lines=self._dropped)
            if lost := self._dropped - len(self._tail):
                self._current.log.skip(lost)
            while self._tail:
                self._store(self._tail.popleft())
            self._dropped = self._tail_bytes = 0

    def _log(self, level: int, event: str, **fields: object) -> None:
        with suppress(OSError):  # A full log must not fail the item.
            log.log(level, event, **self._current.tags, **fields)


def _get_level(record: LogRecord) -> int:
    return min(max(record.level // 10 * 10, logging.DEBUG), logging.CRITICAL)
