"""Parsing of the raw results that scan workers submit.

Workers are untrusted, so a malformed or oversized result must not affect other jobs. Large results are parsed
one chunk at a time, because parsed records take ten times as much memory as their text.
"""

import asyncio
import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched, chain
from typing import Final, Self
from uuid import UUID

import orjson

from runlane.clients.storage import CorruptObject, Storage
from runlane.core.outcomes import Outcome
from runlane.inventory.merging.observations import LazyRecords
from runlane.registry.scan_jobs.finalization import MAX_PARTIAL_CHARS, OpenAttempt, StagedBody
from runlane.scanning.tools import Category, ParsedRecords, Record, parse_records
from runlane.scanning.tools.outcomes import sum_rejections
from runlane.scanning.tools.staged import RECORDS_PER_CHUNK, chunk_spans, line_spans

LARGE_BODY_BYTES: Final = 256 * 1024
"""The size above which a result is parsed in a thread, so that heartbeats continue."""

LARGE_LINE_BYTES: Final = 256 * 1024
"""The line length above which a result's records are parsed lazily instead of being kept in memory."""

MAX_FINALIZE_BYTES: Final = 64 * 1024 * 1024
"""The total size of the results that one activity merges. A single larger result is merged alone."""

MAX_VALUES: Final = 8_000_000
"""JSON values per body, estimated from its commas. Small values take 30 times their size in memory."""

_MERGED_WITHOUT_PAUSES: Final = frozenset({Category.BENCH, Category.SCREENSHOT})
"""Parsing these lazily would block the event loop, and with it all heartbeats, for a whole result."""

_PARTIAL_RECORDS: Final = 100
_HEAD: Final = re.compile(rb'\{"job":"([0-9a-f-]{36})","attempt":(\d{1,9}),"records":\[')
_TAIL: Final = re.compile(rb"\]\}\s*\Z")
_TAIL_BYTES: Final = 16
_NOT_BLANK: Final = re.compile(rb"\S")


@dataclass(frozen=True, slots=True)
class LargeList:
    """A large JSON list that is kept as text and parsed one chunk at a time, to save memory.

    `ranges` holds the start and end offset of each chunk in `body`. `chunks()` raises `ValueError` if the
    JSON is malformed.
    """

    body: bytes
    ranges: tuple[tuple[int, int], ...]

    @classmethod
    def from_range(cls, body: bytes, start: int, end: int) -> Self:
        """Split the JSON list in `body[start:end]` into chunks. The range must exclude the outer brackets."""
        return cls(body, tuple(chunk_spans(body, start, end)))

    def chunks(self) -> Iterator[list[object]]:
        for start, end in self.ranges:
            values: list[object] = orjson.loads(b"[" + self.body[start:end] + b"]")
            # Only objects and lists count towards the size of a range, so it can hold millions of numbers.
            for chunk in batched(values, RECORDS_PER_CHUNK, strict=False):
                yield list(chunk)


class LargeRecords(LazyRecords):
    """The valid scan records in a large JSON list. To save memory, they are parsed again on each iteration.

    Calling `len` or `count` parses the whole list, unless it has already been iterated to the end.
    """

    def __init__(self, category: Category, values: LargeList) -> None:
        self._category = category
        self._values = values
        self._counts: tuple[int, Mapping[str, int]] | None = None

    def batches(self) -> Iterator[Collection[Record]]:
        valid = 0
        reasons: dict[str, int] = {}
        for chunk in self._values.chunks():
            parsed = parse_records(self._category, chunk)
            valid += len(parsed.records)
            reasons = sum_rejections(reasons, parsed.reasons)
            yield parsed.records
        self._counts = valid, reasons

    def __len__(self) -> int:
        return self.count()[0]

    def count(self) -> tuple[int, Mapping[str, int]]:
        """Return `(number of valid records, {rejection reason: number of rejected records})`."""
        while self._counts is None:
            deque(self, maxlen=0)
        return self._counts


@dataclass(frozen=True, slots=True, eq=False)
class _LazyRejections(Mapping[str, int]):
    """A mapping of `{rejection reason: number of rejected scan records}`, computed on first access."""

    records: LargeRecords

    def __getitem__(self, reason: str) -> int:
        return self.records.count()[1][reason]

    def __iter__(self) -> Iterator[str]:
        return iter(self.records.count()[1])

    def __len__(self) -> int:
        return len(self.records.count()[1])


def parse_large(category: Category, values: LargeList) -> ParsedRecords:
    """Return the scan records of a large JSON list, or raise `ValueError` if it is not valid JSON.

    To save memory, most kinds of record are parsed only when the caller iterates over them. Benchmark and
    screenshot records are parsed immediately.
    """
    if category in _MERGED_WITHOUT_PAUSES:
        return parse_records(category, chain.from_iterable(values.chunks()))
    deque(values.chunks(), maxlen=0)
    records = LargeRecords(category, values)
    return ParsedRecords(records, _LazyRejections(records))


@dataclass(frozen=True, slots=True)
class AttemptOutput:
    """The parsed output of one attempt to run a scan job.

    `parsed` holds the scan records, and is empty unless the attempt completed. `partial` is an excerpt of the
    output, for the job's error log.
    """

    parsed: ParsedRecords
    partial: str | None


NO_OUTPUT: Final = AttemptOutput(ParsedRecords((), {}), None)


def take_within_budget(bodies: Sequence[StagedBody]) -> list[StagedBody]:
    """Return the longest prefix of `bodies` (raw job results) that fits in `MAX_FINALIZE_BYTES`.

    The first result is always included, even if it exceeds the limit by itself.
    """
    size = 0
    fits: list[StagedBody] = []
    for staged in bodies:
        size += staged.size_bytes
        if fits and size > MAX_FINALIZE_BYTES:
            break
        fits.append(staged)
    return fits


async def read_bodies(
    storage: Storage, bodies: Sequence[StagedBody], attempts: Sequence[OpenAttempt]
) -> tuple[dict[UUID, AttemptOutput], dict[UUID, str]]:
    """Load and parse the results that scan workers submitted for these job attempts.

    Returns two dicts: `{job id: parsed output}`, and `{result id: error message}` for unreadable results.
    """
    outputs: dict[UUID, AttemptOutput] = {}
    corrupt: dict[UUID, str] = {}
    for staged in bodies:
        own = [attempt for attempt in attempts if attempt.result_id == staged.result_id]
        try:
            body = await _load(storage, staged)
            if len(body) > LARGE_BODY_BYTES:
                outputs |= await asyncio.to_thread(_parse_body, body, own)
            else:
                outputs |= _parse_body(body, own)
        except (CorruptObject, ValueError) as error:
            corrupt[staged.result_id] = f"The job's stored result cannot be read: {error}"
    return outputs, corrupt


async def _load(storage: Storage, staged: StagedBody) -> bytes:
    if staged.object_key is None:
        return staged.body or b""
    return await storage.load(staged.object_key, size_bytes=staged.size_bytes, sha256=staged.sha256)


def _parse_body(body: bytes, attempts: Sequence[OpenAttempt]) -> Mapping[UUID, AttemptOutput]:
    if body.count(b",") > MAX_VALUES:
        raise ValueError(
            f"The job result has more than {MAX_VALUES} JSON values, which is too many to parse."
        )
    outputs = dict(
        _parse_line(body, start, end)
        for start, end in line_spans(body)
        if _NOT_BLANK.search(body, start, end)
    )
    return {attempt.job_id: _build_output(attempt, outputs.get(attempt.body_key, [])) for attempt in attempts}


def _parse_line(body: bytes, start: int, end: int) -> tuple[tuple[UUID, int], list[object] | LargeList]:
    if end - start > LARGE_LINE_BYTES:
        return _index_large_line(body, start, end)
    match orjson.loads(body[start:end]):
        case {"job": str(job), "attempt": int(attempt), "records": list(records)}:
            return (UUID(job), attempt), records
        case _:
            raise ValueError(
                "Each line of a job result must be a JSON object with `job` (a UUID), `attempt` (a number) "
                "and `records` (a list)."
            )


def _index_large_line(body: bytes, start: int, end: int) -> tuple[tuple[UUID, int], LargeList]:
    """Extract `((job_id, attempt), records)` from `body[start:end]`, a long line of a job's JSON result.

    The records are left unparsed. Raises `ValueError` unless the line has exactly the layout
    `{"job":"...","attempt":1,"records":[...]}`.
    """
    head, tail = _HEAD.match(body, start, end), _TAIL.search(body, end - _TAIL_BYTES, end)
    if head is None or tail is None:
        raise ValueError(
            f"A line of the job's result exceeds {LARGE_LINE_BYTES} bytes and cannot be parsed. "
            "A line this long must be compact JSON (no spaces) with the keys `job`, `attempt` and "
            "`records`, in that order."
        )
    return (UUID(head[1].decode()), int(head[2])), LargeList.from_range(body, head.end(), tail.start())


def _build_output(attempt: OpenAttempt, values: list[object] | LargeList) -> AttemptOutput:
    first = values if isinstance(values, list) else next(values.chunks(), [])
    if not first:
        return NO_OUTPUT
    return AttemptOutput(_parse_values(attempt, values), _build_excerpt(first))


def _parse_values(attempt: OpenAttempt, values: list[object] | LargeList) -> ParsedRecords:
    category = Category(attempt.category)
    if attempt.staged is not Outcome.COMPLETED:
        return NO_OUTPUT.parsed
    return parse_records(category, values) if isinstance(values, list) else parse_large(category, values)


def _build_excerpt(values: list[object]) -> str:
    """Return a job's first scan records as JSON text, for the job's error log.

    Long text is truncated at a quotation mark, never inside a string. Otherwise a credential could be cut in
    half, and redaction would no longer recognize it.
    """
    text = orjson.dumps(values[:_PARTIAL_RECORDS])
    if len(text) <= 4 * MAX_PARTIAL_CHARS:
        return text.decode()
    return text[: 4 * MAX_PARTIAL_CHARS].rpartition(b'"')[0].decode(errors="ignore")
