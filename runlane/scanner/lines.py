"""Line splitting of untrusted tool output, and the JSON Lines protocol of the probes. Performs no I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import orjson

from runlane.protocol import ClaimedJob
from runlane.registry.lifecycle.states import Outcome

MAX_ERROR: Final = 2_000

MAX_COVERAGE_BYTES: Final = 16_384
"""Larger coverage objects are dropped, and the result is marked incomplete."""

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
"""A tool that writes a longer line is killed."""


@dataclass(frozen=True, slots=True)
class Tick:
    """A keepalive message."""


@dataclass(frozen=True, slots=True)
class RecordLine:
    """One record of a job, as JSON text."""

    job_id: str
    record: bytes


@dataclass(frozen=True, slots=True)
class DoneLine:
    """The final message for a job. An `outcome` of None confirms a cancellation."""

    job_id: str
    outcome: Outcome | None
    error: str | None = None
    complete: bool = False
    reachable: bool = False
    coverage: Mapping[str, object] = field(default_factory=dict)

    @property
    def said(self) -> bytes:
        """A human-readable line for the job's live output."""
        outcome = self.outcome or "dropped"
        return f"{outcome}: {self.error}".encode() if self.error else f"{outcome}".encode()


@dataclass(frozen=True, slots=True)
class Garbled:
    """An unparsable line, which cannot be attributed to a job."""


Line: TypeAlias = Tick | RecordLine | DoneLine | Garbled


def append_stderr(error: str, stderr: str) -> str:
    """Append as much of the end of stderr as fits in an error message."""
    return f"{error.removesuffix('.')}: {stderr[-(MAX_ERROR - len(error) - 2) :]}" if stderr else error


def read_line(line: bytes) -> Line:
    """Parse one line of a probe's output. Never raises."""
    try:
        return _read(orjson.loads(line))
    except (orjson.JSONDecodeError, orjson.JSONEncodeError):  # Encoding fails on deeply nested values.
        return Garbled()


def is_sound(coverage: object) -> bool:
    """Return whether the coverage is an object within the size and nesting limits."""
    try:
        return isinstance(coverage, dict) and len(orjson.dumps(coverage)) <= MAX_COVERAGE_BYTES
    except orjson.JSONEncodeError:
        return False


def _read(message: object) -> Line:
    match message:
        case {"job": str(job_id), "record": dict(record)}:
            return RecordLine(job_id, orjson.dumps(record))
        case {"job": str(job_id), "done": dict(done)}:
            return _read_done(job_id, done)
        case {"tick": int()}:
            return Tick()
        case _:
            return Garbled()


def _read_done(job_id: str, done: Mapping[str, object]) -> DoneLine:
    outcome = done.get("outcome")
    if not isinstance(outcome, str) or outcome not in _OUTCOMES:
        return DoneLine(job_id, Outcome.TOOL_FAILED, "The tool reported an unknown outcome.")
    coverage = done.get("coverage")
    is_kept = is_sound(coverage)
    error = done.get("error")
    return DoneLine(
        job_id=job_id,
        outcome=_OUTCOMES[outcome],
        error=error[:MAX_ERROR] if isinstance(error, str) else None,
        complete=done.get("complete") is True and is_kept,
        reachable=done.get("reachable") is True,
        coverage=coverage if isinstance(coverage, dict) and is_kept else {},
    )


def job_lines(jobs: Iterable[ClaimedJob], options: Mapping[str, object]) -> bytes:
    """Encode jobs as probe input, adding each job's attempt number to the shared options."""
    common = orjson.dumps(options)[1:-1]
    return b"".join(_job_line(job, common) for job in jobs)


def _job_line(job: ClaimedJob, common: bytes) -> bytes:
    comma = b"," if common else b""
    options = orjson.Fragment(b'{"attempt":%d%b%b}' % (job.attempt, comma, common))
    return orjson.dumps({"job": job.job_id, "target": job.target, "options": options}) + b"\n"


def cancel_line(job_id: str) -> bytes:
    return orjson.dumps({"cancel": job_id}) + b"\n"


class ProbeArgv:
    """Builder of the command line recorded for a probe job: the probe's module and its input line.

    Piping that line to `python -m <module>` repeats the job.
    """

    def __init__(self, probe: str, options: Mapping[str, object]) -> None:
        self._module = f"runlane.probes.{probe}"
        self._options = {name: _told(value) for name, value in options.items()}

    def of(self, job: ClaimedJob) -> tuple[str, ...]:
        return self._module, job_lines([job], self._options).decode().rstrip("\n")


def _told(value: object) -> object:
    size = len(orjson.dumps(value))
    return value if size <= MAX_VALUE_BYTES else f"[{size} bytes]"


class Splitter:
    """Incremental line splitter with limits on total size and line length."""

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self._rest = b""
        self.heard_bytes = 0

    @property
    def is_over(self) -> bool:
        return self.heard_bytes > self._most_bytes or len(self._rest) > MAX_LINE_BYTES

    def feed(self, chunk: bytes) -> list[bytes]:
        """Return the lines completed by this chunk, without newlines, or none once a limit is exceeded."""
        self.heard_bytes += len(chunk)
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        return [] if self.is_over else lines

    def rest(self) -> list[bytes]:
        """Return the final line if it has no trailing newline."""
        rest, self._rest = self._rest, b""
        return [rest] if rest else []
