import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from runlane.protocol import ClaimedJob
from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.address_pinning import Refusal, options_of, pin
from runlane.scanner.batch import MAX_LAUNCHER_LOSSES, BatchSpec
from runlane.scanner.booked import BookedBatch
from runlane.scanner.running import How, RunEnd, Runner, Running
from runlane.tools.adapters.adapter import (
    Adapter,
    BadTarget,
    OutputReader,
    PerJob,
    ProcessResult,
    RawRecord,
    Stage,
    ToolContext,
    ToolJob,
    ToolOutcome,
)
from runlane.tools.adapters.options import ToolOptions
from runlane.tools.records import MalformedRecord


@dataclass(frozen=True, slots=True)
class _Turn:
    claimed: ClaimedJob
    pinned: ToolJob
    options: ToolOptions
    deadline: float


class EachBatch(BookedBatch):
    """A batch with one process or container per job, up to the tool's parallelism at a time."""

    def __init__(
        self, runner: Runner, spec: BatchSpec, adapter: Adapter, way: PerJob, on_finished: Callable[[], None]
    ) -> None:
        super().__init__(spec, adapter, on_finished)
        self._runner = runner
        self._way = way
        self._waiting = deque(spec.jobs)
        self._runs: dict[str, Running] = {}

    @property
    def is_alive(self) -> bool:
        return all(run.is_alive for run in self._runs.values())

    def _cancel_job(self, job_id: str) -> None:
        self._tracker.drop(job_id)
        if job_id in self._runs:
            self._runs[job_id].kill()

    def _kill(self) -> None:
        for run in self._runs.values():
            run.kill()

    async def _work_off(self, options: ToolOptions) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(self._spec.tool.parallelism, len(self._spec.jobs))):
                group.create_task(self._work(options))

    async def _work(self, options: ToolOptions) -> None:
        while self._waiting and not self._is_stopped:
            job = self._waiting.popleft()
            losses = 0
            while self._is_wanted(job) and losses < MAX_LAUNCHER_LOSSES:
                losses += await self._attempt(job, options)
            self._on_finished()

    def _is_wanted(self, job: ClaimedJob) -> bool:
        return self._tracker.is_open(job.job_id) and not self._is_stopped

    async def _attempt(self, job: ClaimedJob, options: ToolOptions) -> bool:
        """Run one job. Return True if the launcher crashed and the job must be restarted."""
        pinned = await pin(job, self._adapter, options)
        if isinstance(pinned, Refusal):
            self._finish_early(job.job_id, pinned)
            return False
        turn = _Turn(job, pinned, options_of(options, job), self._loop.time() + self._spec.timeout_s)
        found: list[RawRecord] = []
        for stage in self._way.stages:
            if not self._is_wanted(job):
                return False
            try:
                end, conclusion = await self._run_stage(stage, turn, found)
            except BadTarget as error:
                self._tracker.end(job.job_id, Outcome.FATAL, str(error))
                return False
            if end.how is not How.EXITED:
                self._finish_aborted(job.job_id, end)
                return end.how is How.LOST
            is_last = stage is self._way.stages[-1]
            if (is_last or conclusion.failure is not None) and self._tracker.is_open(job.job_id):
                self._finish_exited(job.job_id, conclusion, end)
                return False
            found = self._tracker.records(job.job_id) if self._tracker.is_open(job.job_id) else []
        return False

    async def _run_stage(
        self, stage: Stage, turn: _Turn, found: Sequence[RawRecord]
    ) -> tuple[RunEnd, ToolOutcome]:
        job = turn.claimed
        async with self._runner.workplace() as folder:
            command, reader = stage(turn.pinned, turn.options, ToolContext(str(folder), tuple(found)))
            self._tracker.begin(job.job_id, command.argv)
            run = self._runner.child(job, max(1.0, turn.deadline - self._loop.time()))
            self._runs[job.job_id] = run
            if self._is_stopped or not self._tracker.is_open(job.job_id):
                run.kill()  # The job was cancelled while its folder was being created.
            try:
                end = await run.follow(command, folder, lambda line: self._take(job.job_id, reader, line))
            finally:
                del self._runs[job.job_id]
        if end.how is not How.EXITED:
            return end, ToolOutcome()
        return end, reader.conclude(ProcessResult(end.code, end.stderr, end.output))

    def _take(self, job_id: str, reader: OutputReader, line: bytes) -> None:
        if not self._tracker.is_open(job_id):
            return
        self._spec.hear(job_id, line)
        try:
            for raw in reader.feed(line):
                self._tracker.record(job_id, raw)
        except MalformedRecord as error:
            self._tracker.doubt(job_id, error.reason)
