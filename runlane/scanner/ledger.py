from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from runlane.protocol import ClaimedJob, Member
from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.book import Book
from runlane.scanner.lines import DoneLine, RecordLine

WALL_MARGIN_S: Final = 5.0
"""Lets the probe's own timeout fire first, because the probe can report a partial result."""


class Ledger(Book):
    """A tracker that also infers which jobs a probe process is running.

    A probe runs its jobs in order, `parallelism` at a time. Only running jobs can time out or be failed by a
    crash. Times are seconds on a monotonic clock.
    """

    def __init__(
        self, jobs: Sequence[ClaimedJob], output_bytes: int, timeout_s: float, parallelism: int
    ) -> None:
        super().__init__(jobs, output_bytes)
        self._timeout_s = timeout_s
        self._parallelism = parallelism
        self._waiting: deque[str] = deque()
        self._running_since: dict[str, float] = {}

    def start_child(self, now: float) -> None:
        """Assign the open jobs to a new process and discard their earlier records."""
        self._waiting = deque(self._open)
        for job_id in self._waiting:
            self.begin(job_id, ())
        self._running_since.clear()
        self._start_next(now)

    def on_record(self, line: RecordLine, now: float) -> bool:
        """Store a record. If it exceeds the output limit, finish the job as incomplete and return False."""
        self.record(line.job_id, line.record)
        entry = self._open.get(line.job_id)
        if entry is None or not entry.is_cut:
            return True
        self._finish(replace(entry.to_result(Outcome.COMPLETED, entry.doubts[-1]), reachable=True), now)
        return False

    def on_invalid_line(self) -> None:
        """Mark all running jobs as incomplete, since any of them may have lost a record."""
        for job_id in self._running_since:
            self.doubt(job_id, "The line is not a protocol message.")

    def on_done(self, line: DoneLine, now: float) -> None:
        entry = self._open.get(line.job_id)
        if entry is None:
            return
        if line.outcome is None:
            result = entry.to_result(Outcome.TOOL_FAILED, "The tool cancelled the job unexpectedly.")
        else:
            result = entry.to_result(line.outcome, line.error)
            complete = line.complete and not entry.unreadable
            result = replace(result, complete=complete, reachable=line.reachable, coverage=line.coverage)
        self._finish(result, now)

    def on_cancel(self, job_id: str, now: float) -> None:
        self.drop(job_id)
        self._running_since.pop(job_id, None)
        self._start_next(now)

    def expire(self, now: float) -> list[str]:
        """Time out overdue jobs, keeping their records, and return their IDs."""
        limit_s = self._timeout_s + WALL_MARGIN_S
        overdue = [job_id for job_id, since in self._running_since.items() if now - since > limit_s]
        for job_id in overdue:
            error = f"The job timed out after {self._timeout_s:g} s."
            self._finish(self._open[job_id].to_result(Outcome.TIMED_OUT, error), now)
        return overdue

    def blame(self, outcome: Outcome, error: str) -> None:
        """Fail the running jobs after a crash. Waiting jobs stay open."""
        for job_id in self._running_since:
            self.end(job_id, outcome, error)
        self._running_since.clear()

    def _start_next(self, now: float) -> None:
        while self._waiting and len(self._running_since) < self._parallelism:
            if (job_id := self._waiting.popleft()) in self._open:
                self._running_since[job_id] = now

    def _finish(self, result: Member, now: float) -> None:
        del self._open[result.job_id]
        self._running_since.pop(result.job_id, None)
        self._finished.append(result)
        self._start_next(now)
