"""Line-by-line reading of scan tools' output, which is untrusted.

This module splits any tool's output into lines. It also parses the JSON Lines of the probes.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

import orjson

from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.outcomes import (
    COVERAGE_DROPPED,
    JobReason,
    is_valid_coverage,
    parse_reason,
    sum_rejections,
)

MAX_ERROR_CHARS: Final = 2_000

OUTPUT_LIMIT_ERROR: Final = "The tool exceeded its output limit."
NO_OUTPUT_ERROR: Final = "The tool stopped producing output."

_OUTCOMES: Final[Mapping[str, Outcome | None]] = {
    "completed": Outcome.COMPLETED,
    "failed": Outcome.TOOL_FAILED,
    "fatal": Outcome.FATAL,
    "skipped": Outcome.SKIPPED,
    "cancelled": None,
}
MAX_VALUE_BYTES: Final = 200
"""Longer option values, such as word lists, are recorded only by their size."""

MAX_LINE_BYTES: Final = 1024 * 1024
"""The maximum length of an output line. A tool that writes a longer one is killed."""


@dataclass(frozen=True, slots=True)
class TickLine:
    """An output line by which a probe shows that it is still responsive."""


# `RecordLine` and `DoneLine` are not frozen, because that would triple the cost of creating them.
@dataclass(slots=True)
class RecordLine:
    """An output line of a probe that holds one scan record of a job, as JSON text."""

    job_id: str
    record: bytes


@dataclass(slots=True)
class DoneLine:
    """A probe's last output line for a job. `outcome` is None if the job was cancelled."""

    job_id: str
    outcome: Outcome | None
    error: str | None = None
    complete: bool = False
    reachable: bool = False
    coverage: Mapping[str, object] = field(default_factory=dict)
    reason: JobReason | None = None
    rejected: Mapping[str, int] = field(default_factory=dict)
    """The number of records that were read but not reported, by reason."""

    @property
    def summary(self) -> bytes:
        """A one-line description of the job's outcome, for users who are following its live output."""
        outcome = self.outcome or "dropped"
        return f"{outcome}: {self.error}".encode() if self.error else f"{outcome}".encode()


@dataclass(frozen=True, slots=True)
class InvalidLine:
    """An output line of a probe that could not be parsed. It may belong to any running job."""


type ProbeLine = TickLine | RecordLine | DoneLine | InvalidLine


def append_stderr(error: str, stderr: str) -> str:
    """Append the end of a tool's stderr to an error message, as far as the message's size limit allows."""
    return f"{error.removesuffix('.')}: {stderr[-(MAX_ERROR_CHARS - len(error) - 2) :]}" if stderr else error


def parse_line(line: bytes) -> ProbeLine:
    """Parse one line of a probe's output. Never raises."""
    try:
        return _parse_message(orjson.loads(line))
    except orjson.JSONDecodeError, orjson.JSONEncodeError:  # Encoding fails on deeply nested values.
        return InvalidLine()


def _parse_message(message: object) -> ProbeLine:
    # This runs for every line, and `isinstance` is several times faster than `match`.
    if not isinstance(message, dict):
        return InvalidLine()
    if isinstance(job_id := message.get("job"), str):
        if isinstance(record := message.get("record"), dict):
            return RecordLine(job_id, orjson.dumps(record))
        if isinstance(done := message.get("done"), dict):
            return _parse_done(job_id, done)
    return TickLine() if isinstance(message.get("tick"), int) else InvalidLine()


def _parse_done(job_id: str, done: Mapping[str, object]) -> DoneLine:
    outcome = done.get("outcome")
    if not isinstance(outcome, str) or outcome not in _OUTCOMES:
        return DoneLine(job_id, Outcome.TOOL_FAILED, "The tool reported an unknown outcome.")
    coverage = done.get("coverage")
    has_coverage = is_valid_coverage(coverage)
    error, reason = done.get("error"), parse_reason(done.get("reason"))
    if coverage and not has_coverage:
        error, reason = f"{COVERAGE_DROPPED} {error or ''}".strip(), reason or JobReason.INCOMPLETE
    return DoneLine(
        job_id=job_id,
        outcome=_OUTCOMES[outcome],
        error=error[:MAX_ERROR_CHARS] if isinstance(error, str) else None,
        complete=done.get("complete") is True and has_coverage,
        reachable=done.get("reachable") is True,
        coverage=coverage if isinstance(coverage, dict) and has_coverage else {},
        reason=reason,
        rejected=sum_rejections(done.get("rejected")),
    )


def encode_jobs(jobs: Iterable[ClaimedJob], options: Mapping[str, object]) -> bytes:
    """Encode jobs as a probe's input: one JSON line per job, including the tool's `options`."""
    common = orjson.dumps(options)[1:-1]
    return b"".join(_encode_job(job, common) for job in jobs)


def _encode_job(job: ClaimedJob, common: bytes) -> bytes:
    return b'{"job":%b,"target":%b,"options":{"attempt":%d%b%b}}\n' % (
        orjson.dumps(job.job_id),
        orjson.dumps(job.target),
        job.attempt,
        b"," if common else b"",
        common,
    )


def encode_cancel(job_id: str) -> bytes:
    return orjson.dumps({"cancel": job_id}) + b"\n"


def encode_mark(mark: str) -> bytes:
    return orjson.dumps({"mark": mark}) + b"\n"


class ProbeArgv:
    """Builds the command line that users see for a job of a probe.

    These scanners are forked and have no real command line. Users instead see a Python module, the probe's
    name and the job's JSON input, with long values shortened. To repeat the job, pipe such input to
    `python -m <module> <probe>`.
    """

    def __init__(self, probe: str, options: Mapping[str, object]) -> None:
        self._probe = probe
        self._options = orjson.dumps({name: _abbreviate(value) for name, value in options.items()})[1:-1]

    def build(self, job: ClaimedJob) -> tuple[str, ...]:
        for name in ("known_names", "known_findings", "known_secrets", "unconfirmed"):
            if name in job.target:
                job = replace(job, target={**job.target, name: _abbreviate(job.target[name])})
        return "runlane.scanning.probes", self._probe, _encode_job(job, self._options)[:-1].decode()


def _abbreviate(value: object) -> object:
    size = len(orjson.dumps(value))
    return value if size <= MAX_VALUE_BYTES else f"[{size} bytes]"


class LineSplitter:
    """Incremental line splitter with limits on total size and line length."""

    def __init__(self, max_bytes: int, max_line_bytes: int = MAX_LINE_BYTES) -> None:
        self._max_line_bytes = max_line_bytes
        self._max_bytes = max_bytes
        self._rest = b""
        self.received_bytes = 0

    @property
    def limit_exceeded(self) -> bool:
        return self.received_bytes > self._max_bytes or len(self._rest) > self._max_line_bytes

    def feed(self, chunk: bytes) -> list[bytes]:
        """Add a chunk of output, and return the lines that it completes, without their newlines.

        No more lines are returned once a size limit has been exceeded.
        """
        self.received_bytes += len(chunk)
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        return [] if self.limit_exceeded else lines

    def flush(self) -> list[bytes]:
        """Return the final line if it has no trailing newline."""
        rest, self._rest = self._rest, b""
        return [rest] if rest else []
