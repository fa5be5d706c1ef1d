"""Batches that run an external program, either once per job or once for all jobs."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.address_pinning import Refusal
from runlane.scanner.batch import Batch, BatchSpec
from runlane.scanner.book import Book
from runlane.scanner.lines import append_stderr
from runlane.scanner.running import How, RunEnd
from runlane.tools.adapters.adapter import Adapter, Conclusion
from runlane.tools.adapters.options import BadOption, ToolOptions, read_options

_FAILURE_OUTCOMES: Final = {
    How.TIMED_OUT: Outcome.TIMED_OUT,
    How.FAILED: Outcome.TOOL_FAILED,
    How.ABSENT: Outcome.REJECTED,
}
"""LOST and KILLED have no outcome: the job is restarted, or its result is no longer needed."""


class BookedBatch(Batch):
    """Base class of batches driven by a tool adapter. Invalid options fail all jobs before any starts."""

    def __init__(self, spec: BatchSpec, adapter: Adapter, on_finished: Callable[[], None]) -> None:
        super().__init__(spec, Book(spec.jobs, spec.limits.job_output_bytes), on_finished)
        self._adapter = adapter

    async def run(self) -> None:
        try:
            options = read_options(self._adapter.schema, self._spec.options)
        except BadOption as error:
            self._tracker.end_all(Outcome.FATAL, str(error))
            self._on_finished()
            return
        await self._work_off(options)

    @abstractmethod
    async def _work_off(self, options: ToolOptions) -> None: ...

    def _finish_early(self, job_id: str, early: Refusal) -> None:
        if early.outcome is Outcome.COMPLETED:
            self._tracker.conclude(job_id, Conclusion(complete=True, note=early.error))
        else:
            self._tracker.end(job_id, early.outcome, early.error)

    def _finish_aborted(self, job_id: str, end: RunEnd) -> None:
        if outcome := _FAILURE_OUTCOMES.get(end.how):
            self._tracker.end(job_id, outcome, append_stderr(end.error, end.stderr))

    def _finish_exited(self, job_id: str, conclusion: Conclusion, end: RunEnd) -> None:
        if conclusion.failure is not None:
            conclusion = replace(conclusion, failure=append_stderr(conclusion.failure, end.stderr))
        self._tracker.conclude(job_id, conclusion)
