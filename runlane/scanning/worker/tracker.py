"""In-memory tracking of the records and outcomes of a batch's jobs. Performs no I/O."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import orjson

from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools.adapters.adapter import RawRecord, ToolOutcome
from runlane.scanning.tools.outcomes import (
    COVERAGE_DROPPED,
    MAX_COVERAGE_BYTES,
    JobReason,
    add_rejection,
    sum_rejections,
)
from runlane.scanning.worker.lines import MAX_ERROR_CHARS, DoneLine, RecordLine

MAX_ARGUMENT_CHARS: Final = 1_000
"""Recorded command-line arguments are truncated to this length."""

TIMEOUT_MARGIN_S: Final = 5.0
"""The time added to a job's timeout, so that the probe times out first and can report a partial result."""


@dataclass(slots=True)
class _JobState:
    job: ClaimedJob
    argv: tuple[str, ...] = ()
    records: list[bytes] = field(default_factory=list)
    size_bytes: int = 0
    unreadable: int = 0
    first_parse_error: str = ""
    is_truncated: bool = False
    rejected: dict[str, int] = field(default_factory=dict)

    def to_result(self, outcome: Outcome, error: str | None) -> AttemptResult:
        error = error and error[:MAX_ERROR_CHARS]
        records = tuple(self.records)
        return AttemptResult(
            self.job.job_id,
            self.job.attempt,
            outcome,
            error,
            records=records,
            argv=self.argv,
            reason=self.reason,
            rejected=self.rejected,
        )

    @property
    def reason(self) -> JobReason | None:
        return JobReason.INCOMPLETE if self.unreadable or self.is_truncated else None

    @property
    def warnings(self) -> list[str]:
        """Messages that explain why some of the job's scan records may be missing."""
        reasons = []
        if self.unreadable:
            reasons.append(
                f"{self.unreadable} part(s) of the output could not be read: {self.first_parse_error}"
            )
        if self.is_truncated:
            reasons.append(f"The output was truncated after {self.size_bytes} bytes. Split the target.")
        return reasons


class BatchTracker:
    """The state of each job in a batch. Updates to finished or cancelled jobs are ignored."""

    def __init__(self, jobs: Sequence[ClaimedJob], job_output_bytes: int) -> None:
        self._max_bytes = job_output_bytes
        self._open = {job.job_id: _JobState(job) for job in jobs}
        self._finished: list[AttemptResult] = []

    @property
    def is_done(self) -> bool:
        return not self._open

    def open_jobs(self) -> list[ClaimedJob]:
        """Return the unfinished jobs in their original order."""
        return [entry.job for entry in self._open.values()]

    def is_open(self, job_id: str) -> bool:
        return job_id in self._open

    def has_open_attempt(self, job_id: str, attempt: int) -> bool:
        return job_id in self._open and self._open[job_id].job.attempt == attempt

    def take_finished(self) -> list[AttemptResult]:
        """Return the results of the jobs that have finished since the previous call."""
        finished, self._finished = self._finished, []
        return finished

    def discard(self, job_id: str) -> None:
        """Discard a cancelled job and its records."""
        self._open.pop(job_id, None)

    def start(self, job_id: str, argv: Sequence[str], *, keep_rejected: bool = False) -> None:
        """Prepare a job for a new process: save the command line and clear the job's scan records."""
        entry = self._open.get(job_id)
        if entry is not None:
            truncated = tuple(argument[:MAX_ARGUMENT_CHARS] for argument in argv)
            self._open[job_id] = _JobState(
                entry.job, truncated, rejected=entry.rejected if keep_rejected else {}
            )

    def add_record(self, job_id: str, raw: RawRecord | bytes) -> None:
        """Store a record, given as an object or as JSON, unless the job has reached its output limit."""
        entry = self._open.get(job_id)
        if entry is None:
            return
        text = raw if isinstance(raw, bytes) else orjson.dumps(dict(raw))
        entry.is_truncated |= entry.size_bytes + len(text) > self._max_bytes
        if entry.is_truncated:
            add_rejection(entry.rejected, "The job exceeded its output limit.")
        else:
            entry.records.append(text)
            entry.size_bytes += len(text)

    def mark_unreadable(self, job_id: str, reason: str) -> None:
        """Mark a job's result as incomplete, because output that may belong to it could not be parsed."""
        entry = self._open.get(job_id)
        if entry is not None:
            entry.unreadable += 1
            add_rejection(entry.rejected, reason)
            entry.first_parse_error = entry.first_parse_error or reason

    def reject(self, job_id: str, reason: str) -> None:
        """Note that one of a job's output records was discarded, and why.

        The job must be unfinished. Unlike `mark_unreadable`, this does not mark the job's result as
        incomplete.
        """
        add_rejection(self._open[job_id].rejected, reason)

    def has_records(self, job_id: str) -> bool:
        return job_id in self._open and bool(self._open[job_id].records)

    def get_records(self, job_id: str) -> list[RawRecord]:
        return [orjson.loads(text) for text in self._open[job_id].records]

    def finish(self, job_id: str, outcome: ToolOutcome) -> None:
        """Record the outcome and scan records of a job whose scan program exited without being killed."""
        if job_id not in self._open:
            return
        for raw in outcome.records:
            self.add_record(job_id, raw)
        if outcome.failure is not None:
            self.fail(job_id, Outcome.TOOL_FAILED, outcome.failure)
            return
        entry = self._open.pop(job_id)
        warnings = entry.warnings
        coverage = dict(outcome.coverage)
        coverage_fits = len(orjson.dumps(coverage)) <= MAX_COVERAGE_BYTES
        if not coverage_fits:
            warnings.append(COVERAGE_DROPPED)
        notes = [*warnings, *([outcome.note] if outcome.note else [])]
        result = entry.to_result(Outcome.COMPLETED, "; ".join(notes) or None)
        self._finished.append(
            replace(
                result,
                reason=outcome.reason or (JobReason.INCOMPLETE if warnings else None),
                rejected=sum_rejections(result.rejected, outcome.rejected),
                complete=outcome.complete and not warnings,
                reachable=outcome.reachable,
                coverage=coverage if coverage_fits else {},
            )
        )

    def fail(self, job_id: str, outcome: Outcome, error: str) -> None:
        """Mark a job as failed, keeping the scan records that it has produced so far."""
        if entry := self._open.pop(job_id, None):
            self._finished.append(entry.to_result(outcome, error))

    def fail_all(self, outcome: Outcome, error: str) -> None:
        for job_id in list(self._open):
            self.fail(job_id, outcome, error)


class ProbeTracker(BatchTracker):
    """Tracks a batch's jobs, and works out which of them a probe is currently running.

    The scanner takes the jobs in order and runs `parallelism` of them at a time. A timeout or crash ends
    only the running jobs, not the jobs that are still waiting. All `now` arguments are seconds on a monotonic
    clock.
    """

    def __init__(
        self, jobs: Sequence[ClaimedJob], output_bytes: int, timeout_s: float, parallelism: int
    ) -> None:
        super().__init__(jobs, output_bytes)
        self._timeout_s = timeout_s
        self._parallelism = parallelism
        self._waiting: deque[str] = deque()
        self._running_since: dict[str, float] = {}

    def start_child(
        self, now: float, build_argv: Callable[[ClaimedJob], tuple[str, ...]] = lambda job: ()
    ) -> None:
        """Reset the unfinished jobs, because a new scanner process will run them from the beginning.

        Any scan records that a previous process produced for these jobs are discarded.
        """
        self._open = {job.job_id: _JobState(job, build_argv(job)) for job in self.open_jobs()}
        self._waiting = deque(self._open)
        self._running_since.clear()
        self._start_next(now)

    def on_record(self, line: RecordLine, now: float) -> bool:
        """Store a job's output record, and return whether the job may continue.

        If the job has reached its output limit, it is finished with an incomplete result and False is
        returned.
        """
        self.add_record(line.job_id, line.record)
        entry = self._open.get(line.job_id)
        if entry is None or not entry.is_truncated:
            return True
        self._add_result(replace(entry.to_result(Outcome.COMPLETED, entry.warnings[-1]), reachable=True), now)
        return False

    def on_invalid_line(self) -> None:
        """Mark the results of all running jobs as incomplete after a line of output could not be parsed.

        The line may have belonged to any of them.
        """
        for job_id in self._running_since:
            self.mark_unreadable(job_id, "A line of the tool's output is not in the expected format.")

    def on_done(self, line: DoneLine, now: float) -> None:
        entry = self._open.get(line.job_id)
        if entry is None:
            return
        if line.outcome is None:
            result = entry.to_result(Outcome.TOOL_FAILED, "The tool cancelled the job unexpectedly.")
        else:
            result = AttemptResult(
                line.job_id,
                entry.job.attempt,
                line.outcome,
                " ".join(filter(None, (*entry.warnings, line.error)))[:MAX_ERROR_CHARS] or None,
                complete=line.complete and not entry.unreadable,
                reachable=line.reachable,
                coverage=line.coverage,
                records=tuple(entry.records),
                argv=entry.argv,
                reason=line.reason or entry.reason,
                rejected=sum_rejections(entry.rejected, line.rejected),
            )
        self._add_result(result, now)

    def on_cancel(self, job_id: str, now: float) -> None:
        self.discard(job_id)
        self._running_since.pop(job_id, None)
        self._start_next(now)

    def expire(self, now: float) -> list[str]:
        """Mark overdue jobs as timed out, and return their IDs. The jobs keep their scan records."""
        limit_s = self._timeout_s + TIMEOUT_MARGIN_S
        overdue = [job_id for job_id, since in self._running_since.items() if now - since > limit_s]
        for job_id in overdue:
            error = f"The job timed out after {self._timeout_s:g} s."
            self._add_result(self._open[job_id].to_result(Outcome.TIMED_OUT, error), now)
        return overdue

    def fail_running(self, outcome: Outcome, error: str) -> None:
        """End the jobs that were running when the scanner process crashed. The other jobs keep waiting.

        Only a job that ran alone gets `outcome`. Of several, any one may be the cause, so all are `LOST`: the
        server then repeats each in a batch of its own, without using up a retry.
        """
        if len(self._running_since) > 1:
            outcome = Outcome.LOST
        for job_id in self._running_since:
            self.fail(job_id, outcome, error)
        self._running_since.clear()

    def _start_next(self, now: float) -> None:
        while self._waiting and len(self._running_since) < self._parallelism:
            if (job_id := self._waiting.popleft()) in self._open:
                self._running_since[job_id] = now

    def _add_result(self, result: AttemptResult, now: float) -> None:
        del self._open[result.job_id]
        self._running_since.pop(result.job_id, None)
        self._finished.append(result)
        self._start_next(now)
