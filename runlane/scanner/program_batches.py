"""Batches that run an external program, either once per job or once for all jobs."""

import asyncio
from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from runlane.protocol import ClaimedJob
from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.address_pinning import Refusal, options_of, pin, share_of
from runlane.scanner.batch import MAX_LAUNCHER_LOSSES, Batch, BatchSpec
from runlane.scanner.lines import append_stderr
from runlane.scanner.programs import How, ProgramHost, Run, RunEnd, Runner, Running, private_folder
from runlane.scanner.tracker import Book
from runlane.tools.adapters.adapter import (
    Adapter,
    BadTarget,
    Conclusion,
    OutputReader,
    PerBatch,
    PerJob,
    ProcessResult,
    RawRecord,
    Stage,
    ToolContext,
    ToolJob,
    ToolOutcome,
)
from runlane.tools.adapters.options import BadOption, ToolOptions, read_options
from runlane.tools.exclusions import read_denied
from runlane.tools.records import MalformedRecord

_FAILURE_OUTCOMES: Final = {
    How.TIMED_OUT: Outcome.TIMED_OUT,
    How.FAILED: Outcome.TOOL_FAILED,
    How.ABSENT: Outcome.REJECTED,
}
"""LOST and KILLED have no outcome: the job is restarted, or its result is no longer needed."""

_PINS_AT_ONCE: Final = 20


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


class ManyBatch(BookedBatch):
    """A batch with one process for all jobs, whose records are matched to jobs by key.

    A failed process does not reveal which job caused the failure. Its jobs are therefore bisected and retried
    until the batch deadline, so that one bad job does not fail the others.
    """

    def __init__(
        self,
        host: ProgramHost,
        spec: BatchSpec,
        adapter: Adapter,
        way: PerBatch,
        on_finished: Callable[[], None],
    ) -> None:
        super().__init__(spec, adapter, on_finished)
        self._host = host
        self._way = way
        self._claimed = {job.job_id: job for job in spec.jobs}
        self._members: Mapping[str, ToolJob] = {}
        self._run: Run | None = None
        self._losses = 0

    @property
    def is_alive(self) -> bool:
        return self._run is None or self._run.is_alive

    def _cancel_job(self, job_id: str) -> None:
        self._tracker.drop(job_id)
        if self._tracker.is_over:
            self._kill()

    def _kill(self) -> None:
        if self._run is not None:
            self._run.kill()

    async def _work_off(self, options: ToolOptions) -> None:
        self._members = await self._pin_all(options)
        rounds = -(-len(self._spec.jobs) // self._spec.tool.parallelism)
        deadline = self._loop.time() + rounds * self._spec.timeout_s
        groups = deque(self._of_one_scope())
        while groups and not self._is_stopped and self._losses < MAX_LAUNCHER_LOSSES:
            members = [job for job in groups.popleft() if self._tracker.is_open(job.job_id)]
            if members:
                own = options_of(options, self._claimed[members[0].job_id])
                groups.extend(await self._do(members, own, deadline))
                self._on_finished()

    def _of_one_scope(self) -> list[list[ToolJob]]:
        """Group the jobs that can share a command, which has one exclusion list and one rate.

        Rate-limited jobs run alone, because a program could spend a combined rate on a single target.
        """
        groups: dict[tuple[str, ...], list[ToolJob]] = {}
        for job_id, job in self._members.items():
            claimed = self._claimed[job_id]
            alone = () if share_of(claimed) is None else (job_id,)
            groups.setdefault((*read_denied(claimed.target.get("deny")), *alone), []).append(job)
        return list(groups.values())

    async def _pin_all(self, options: ToolOptions) -> dict[str, ToolJob]:
        slots = asyncio.Semaphore(_PINS_AT_ONCE)

        async def pin_one(job: ClaimedJob) -> ToolJob | None:
            async with slots:
                pinned = await pin(job, self._adapter, options)
            try:
                if not isinstance(pinned, Refusal):
                    self._way.job_key(pinned)
                    return pinned
                self._finish_early(job.job_id, pinned)
            except BadTarget as error:
                self._tracker.end(job.job_id, Outcome.FATAL, str(error))
            return None

        pinned = await asyncio.gather(*(pin_one(job) for job in self._spec.jobs))
        self._on_finished()
        return {job.job_id: job for job in pinned if job is not None}

    async def _do(
        self, members: Sequence[ToolJob], options: ToolOptions, deadline: float
    ) -> list[list[ToolJob]]:
        """Run one process and return the groups to retry."""
        end = await self._run_child(members, options, deadline)
        if end.how is How.LOST:
            self._losses += 1
            return [list(members)]
        has_failed = end.how is How.FAILED or (end.how is How.EXITED and end.code != 0)
        if has_failed and self._can_divide(members, deadline):
            half = len(members) // 2
            return [list(members[:half]), list(members[half:])]
        for job in members:
            if end.how is not How.EXITED:
                self._finish_aborted(job.job_id, end)
            elif end.code != 0:
                error = append_stderr(f"The tool exited with code {end.code}.", end.stderr)
                self._tracker.end(job.job_id, Outcome.TOOL_FAILED, error)
            elif self._tracker.is_open(job.job_id):
                conclusion = self._way.conclude(job, options, self._tracker.records(job.job_id))
                self._finish_exited(job.job_id, conclusion, end)
        return []

    def _can_divide(self, members: Sequence[ToolJob], deadline: float) -> bool:
        wanted = [job for job in members if self._tracker.is_open(job.job_id)]
        return len(wanted) > 1 and self._loop.time() < deadline and not self._is_stopped

    async def _run_child(self, members: Sequence[ToolJob], options: ToolOptions, deadline: float) -> RunEnd:
        by_key: dict[str, list[str]] = defaultdict(list)
        for job in members:
            by_key[self._way.job_key(job)].append(job.job_id)
        timeout_s = max(1.0, deadline - self._loop.time())
        output_bytes = self._spec.limits.batch_output_bytes
        async with private_folder(self._host.folder) as folder:
            command = self._way.command(members, options, ToolContext(str(folder)))
            for job in members:
                self._tracker.begin(job.job_id, command.argv)
            self._run = Run(self._host, self._adapter, self._spec.mark, timeout_s, output_bytes)
            if self._is_stopped or self._tracker.is_over:
                self._run.kill()  # The jobs were cancelled while the folder was being created.
            try:
                return await self._run.follow(command, folder, lambda line: self._take(by_key, line))
            finally:
                self._run = None

    def _take(self, by_key: Mapping[str, Sequence[str]], line: bytes) -> None:
        """Add a record to the jobs that match its key, if any."""
        if not line.strip():
            return
        try:
            found = self._way.read(line)
        except MalformedRecord as error:
            # The line could belong to any job, so all of them are incomplete.
            for job_ids in by_key.values():
                for job_id in job_ids:
                    self._tracker.doubt(job_id, error.reason)
            return
        if found is not None:
            for job_id in by_key.get(found.key, ()):
                self._spec.hear(job_id, line)
                self._tracker.record(job_id, found.record)
