"""Batches that run an external program, either once per job or once for all jobs."""

import asyncio
from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    BadTarget,
    BatchReader,
    OutputReader,
    PerBatch,
    PerJob,
    ProcessResult,
    RawRecord,
    Stage,
    ToolJob,
    ToolOutcome,
)
from runlane.scanning.tools.adapters.options import BadOption, ToolOptions, read_options
from runlane.scanning.tools.exclusions import read_denied
from runlane.scanning.tools.outcomes import OUTSIDE_SUBJECT
from runlane.scanning.tools.records import describe_rejection
from runlane.scanning.worker.address_pinning import (
    EarlyOutcome,
    apply_job_options,
    get_job_rate,
    list_withheld_headers,
    pin_address,
)
from runlane.scanning.worker.batch import MAX_LAUNCHER_LOSSES, BatchSpec, ToolBatch
from runlane.scanning.worker.lines import append_stderr
from runlane.scanning.worker.program_network import ProgramNetwork, open_network
from runlane.scanning.worker.programs import (
    ExecutionResult,
    ExitReason,
    ProcessExecution,
    ProgramHost,
    ToolExecution,
    ToolRunner,
    private_folder,
)
from runlane.scanning.worker.tracker import BatchTracker

_FAILURE_OUTCOMES: Final = {
    ExitReason.TIMED_OUT: Outcome.TIMED_OUT,
    ExitReason.FAILED: Outcome.TOOL_FAILED,
    ExitReason.NOT_STARTED: Outcome.REJECTED,
}
"""The job outcome for each way a program can fail.

LOST jobs are restarted and KILLED jobs discarded instead.
"""

_MAX_CONCURRENT_LOOKUPS: Final = 20


class ProgramBatch(ToolBatch):
    """The base class of batches that run an external scan program.

    If the tool's options are invalid, all jobs fail before any of them starts.
    """

    def __init__(self, spec: BatchSpec, adapter: Adapter, on_finished: Callable[[], None]) -> None:
        super().__init__(spec, BatchTracker(spec.jobs, spec.limits.job_output_bytes), on_finished)
        self._adapter = adapter

    async def run(self) -> None:
        try:
            options = read_options(self._adapter.schema, self._spec.options)
        except BadOption as error:
            self._tracker.fail_all(Outcome.FATAL, str(error))
            self._on_finished()
            return
        await self._run_jobs(options)

    @abstractmethod
    async def _run_jobs(self, options: ToolOptions) -> None: ...

    def _finish_early(self, job_id: str, early: EarlyOutcome) -> None:
        if early.outcome is Outcome.COMPLETED:
            outcome = ToolOutcome(complete=early.complete, note=early.error, reason=early.reason)
            self._tracker.finish(job_id, outcome)
        else:
            self._tracker.fail(job_id, early.outcome, early.error)

    def _finish_aborted(self, job_id: str, result: ExecutionResult) -> None:
        if outcome := _FAILURE_OUTCOMES.get(result.reason):
            self._tracker.fail(job_id, outcome, append_stderr(result.error, result.stderr))

    def _finish_exited(self, job_id: str, outcome: ToolOutcome, result: ExecutionResult) -> None:
        if outcome.failure is not None:
            outcome = replace(outcome, failure=append_stderr(outcome.failure, result.stderr))
        self._tracker.finish(job_id, outcome)


@dataclass(frozen=True, slots=True)
class _JobAttempt:
    claimed: ClaimedJob
    pinned: ToolJob
    options: ToolOptions
    deadline: float


class PerJobBatch(ProgramBatch):
    """A batch that runs each job in its own process or container, at most `tool.parallelism` at a time."""

    def __init__(
        self,
        runner: ToolRunner,
        spec: BatchSpec,
        adapter: Adapter,
        mode: PerJob,
        on_finished: Callable[[], None],
    ) -> None:
        super().__init__(spec, adapter, on_finished)
        self._runner = runner
        self._mode = mode
        self._waiting = deque(spec.jobs)
        self._executions: dict[str, ToolExecution] = {}

    @property
    def is_alive(self) -> bool:
        return all(execution.is_alive for execution in self._executions.values())

    def _cancel_job(self, job_id: str) -> None:
        self._tracker.discard(job_id)
        if job_id in self._executions:
            self._executions[job_id].kill()

    def _kill(self) -> None:
        for execution in self._executions.values():
            execution.kill()

    async def _run_jobs(self, options: ToolOptions) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(self._spec.tool.parallelism, len(self._spec.jobs))):
                group.create_task(self._run_waiting_jobs(options))

    async def _run_waiting_jobs(self, options: ToolOptions) -> None:
        while self._waiting and not self._is_stopped:
            job = self._waiting.popleft()
            losses = 0
            while self._should_run(job) and losses < MAX_LAUNCHER_LOSSES:
                losses += await self._run_job(job, options)
            self._on_finished()

    def _should_run(self, job: ClaimedJob) -> bool:
        return self._tracker.is_open(job.job_id) and not self._is_stopped

    async def _run_job(self, job: ClaimedJob, options: ToolOptions) -> bool:
        """Run one job, and return whether it must be run again.

        That is necessary if the launcher crashed during the job.
        """
        pinned = await pin_address(job, self._adapter, options)
        if isinstance(pinned, EarlyOutcome):
            self._finish_early(job.job_id, pinned)
            return False
        attempt = _JobAttempt(
            job, pinned, apply_job_options(options, job), self._loop.time() + self._spec.timeout_s
        )
        parsed: list[RawRecord] = []
        for stage in self._mode.stages:
            if not self._should_run(job):
                return False
            try:
                result, outcome = await self._run_stage(stage, attempt, parsed)
            except BadTarget as error:
                self._tracker.fail(job.job_id, Outcome.FATAL, str(error))
                return False
            if result.reason is not ExitReason.EXITED:
                self._finish_aborted(job.job_id, result)
                return result.reason is ExitReason.LOST
            is_last = stage is self._mode.stages[-1]
            if (is_last or outcome.failure is not None) and self._tracker.is_open(job.job_id):
                self._finish_exited(job.job_id, outcome, result)
                return False
            parsed = self._tracker.get_records(job.job_id) if self._tracker.is_open(job.job_id) else []
        return False

    async def _run_stage(
        self, stage: Stage, attempt: _JobAttempt, parsed: Sequence[RawRecord]
    ) -> tuple[ExecutionResult, ToolOutcome]:
        job = attempt.claimed
        async with (
            self._runner.work_folder() as folder,
            open_network(self._adapter, [attempt.pinned], attempt.options) as network,
        ):
            command, reader = stage(attempt.pinned, attempt.options, network.context(str(folder), parsed))
            self._tracker.start(job.job_id, command.argv, keep_rejected=stage is not self._mode.stages[0])
            execution = self._runner.create_execution(job, max(1.0, attempt.deadline - self._loop.time()))
            self._executions[job.job_id] = execution
            if self._is_stopped or not self._tracker.is_open(job.job_id):
                execution.kill()  # The job was cancelled while its folder was being created.
            try:
                result = await execution.run(
                    command, folder, lambda line: self._handle_line(job.job_id, reader, line)
                )
            finally:
                del self._executions[job.job_id]
        if result.reason is not ExitReason.EXITED:
            return result, ToolOutcome()
        outcome = reader.conclude(ProcessResult(result.code, result.stderr, result.output))
        return result, network.annotate(
            attempt.pinned, outcome, has_records=self._tracker.has_records(job.job_id)
        )

    def _handle_line(self, job_id: str, reader: OutputReader, line: bytes) -> None:
        if not self._tracker.is_open(job_id):
            return
        self._spec.on_output(job_id, line)
        try:
            for raw in reader.feed(line):
                self._tracker.add_record(job_id, raw)
        except Exception as error:  # noqa: BLE001  # One record must not cost the others.
            self._tracker.mark_unreadable(job_id, describe_rejection(error))


class SharedProcessBatch(ProgramBatch):
    """A batch whose jobs all run in one process of an external program.

    Each output record is matched to its jobs by a key, such as the scanned address.

    One bad job can make the whole process fail. To isolate that job, a failed group of jobs is split in half
    and each half is retried. The splitting repeats as needed until the batch's deadline.
    """

    def __init__(
        self,
        host: ProgramHost,
        spec: BatchSpec,
        adapter: Adapter,
        mode: PerBatch,
        on_finished: Callable[[], None],
    ) -> None:
        super().__init__(spec, adapter, on_finished)
        self._host = host
        self._mode = mode
        self._claimed = {job.job_id: job for job in spec.jobs}
        self._pinned_jobs: Mapping[str, ToolJob] = {}
        self._execution: ProcessExecution | None = None
        self._losses = 0

    @property
    def is_alive(self) -> bool:
        return self._execution is None or self._execution.is_alive

    def _cancel_job(self, job_id: str) -> None:
        self._tracker.discard(job_id)
        if self._tracker.is_done:
            self._kill()

    def _kill(self) -> None:
        if self._execution is not None:
            self._execution.kill()

    async def _run_jobs(self, options: ToolOptions) -> None:
        self._pinned_jobs = await self._pin_all(options)
        rounds = -(-len(self._spec.jobs) // self._spec.tool.parallelism)
        deadline = self._loop.time() + rounds * self._spec.timeout_s
        groups = deque(self._group_jobs())
        while groups and not self._is_stopped and self._losses < MAX_LAUNCHER_LOSSES:
            jobs = [job for job in groups.popleft() if self._tracker.is_open(job.job_id)]
            if jobs:
                group_options = apply_job_options(options, self._claimed[jobs[0].job_id])
                groups.extend(await self._run_group(jobs, group_options, deadline))
                self._on_finished()

    def _group_jobs(self) -> list[list[ToolJob]]:
        """Divide the batch's jobs into groups that can each share one process of the scan program.

        Jobs share a process only if they have the same scan exclusions and headers. A job with a rate limit
        runs alone, because the program cannot limit the rate per target.
        """
        groups: dict[Hashable, list[ToolJob]] = {}
        addresses: dict[str, str | None] = {}
        for job_id, job in self._pinned_jobs.items():
            claimed = self._claimed[job_id]
            # The proxy allows one IP address per host name, so a job that needs another address runs alone.
            conflicts = (
                self._adapter.needs_proxy and addresses.setdefault(job.host, job.address) != job.address
            )
            exclusive_key = (job_id,) if conflicts or get_job_rate(claimed) else ()
            denied = read_denied(claimed.target.get("deny"))
            key = (self._mode.group_key(job), list_withheld_headers(claimed), *denied, *exclusive_key)
            groups.setdefault(key, []).append(job)
        return list(groups.values())

    async def _pin_all(self, options: ToolOptions) -> dict[str, ToolJob]:
        slots = asyncio.Semaphore(_MAX_CONCURRENT_LOOKUPS)

        async def pin_one(job: ClaimedJob) -> ToolJob | None:
            async with slots:
                pinned = await pin_address(job, self._adapter, options)
            try:
                if not isinstance(pinned, EarlyOutcome):
                    self._mode.job_key(pinned)
                    return pinned
                self._finish_early(job.job_id, pinned)
            except BadTarget as error:
                self._tracker.fail(job.job_id, Outcome.FATAL, str(error))
            return None

        pinned = await asyncio.gather(*(pin_one(job) for job in self._spec.jobs))
        self._on_finished()
        return {job.job_id: job for job in pinned if job is not None}

    async def _run_group(
        self, jobs: Sequence[ToolJob], options: ToolOptions, deadline: float
    ) -> list[list[ToolJob]]:
        """Scan a group of jobs with one process of the scan program, and return any groups that need a retry.

        If the program fails and there is time to retry, this returns the group split into two halves.
        Retrying each half narrows down the job that caused the failure.

        If the launcher crashes, this returns the whole group.
        """
        reader = self._mode.reader(jobs, options)
        async with open_network(self._adapter, jobs, options) as network:
            result = await self._run_child(jobs, options, network, reader, deadline)
        if result.reason is ExitReason.LOST:
            self._losses += 1
            return [list(jobs)]
        has_failed = result.reason is ExitReason.FAILED or (
            result.reason is ExitReason.EXITED and result.code != 0
        )
        advice = next((text for sign, text in self._mode.setup_errors.items() if sign in result.stderr), None)
        if has_failed and not advice and self._can_bisect(jobs, deadline):
            half = len(jobs) // 2
            return [list(jobs[:half]), list(jobs[half:])]
        for job in jobs:
            if result.reason is not ExitReason.EXITED:
                self._finish_aborted(job.job_id, result)
            elif advice:
                self._tracker.fail(job.job_id, Outcome.TOOL_FAILED, advice)
            elif result.code != 0:
                error = append_stderr(f"The tool exited with code {result.code}.", result.stderr)
                self._tracker.fail(job.job_id, Outcome.TOOL_FAILED, error)
            elif self._tracker.is_open(job.job_id):
                exited = ProcessResult(result.code, result.stderr, result.output)
                outcome = reader.conclude(job, self._tracker.get_records(job.job_id), exited)
                outcome = network.annotate(job, outcome, has_records=self._tracker.has_records(job.job_id))
                self._finish_exited(job.job_id, outcome, result)
        return []

    def _can_bisect(self, jobs: Sequence[ToolJob], deadline: float) -> bool:
        open_jobs = [job for job in jobs if self._tracker.is_open(job.job_id)]
        return len(open_jobs) > 1 and self._loop.time() < deadline and not self._is_stopped

    async def _run_child(
        self,
        jobs: Sequence[ToolJob],
        options: ToolOptions,
        network: ProgramNetwork,
        reader: BatchReader,
        deadline: float,
    ) -> ExecutionResult:
        by_key: dict[str, list[str]] = defaultdict(list)
        for job in jobs:
            by_key[self._mode.job_key(job)].append(job.job_id)
        async with private_folder(self._host.folder) as folder:
            known = self._host.intrusive_templates
            intrusive = [path for each in self._adapter.programs for path in known.get(each.name, ())]
            context = replace(network.context(str(folder)), intrusive_templates=intrusive)
            command = self._mode.command(jobs, options, context)
            for job in jobs:
                self._tracker.start(job.job_id, command.argv)
            timeout_s = max(1.0, deadline - self._loop.time())
            self._execution = ProcessExecution(
                self._host, self._adapter, self._spec.mark, timeout_s, self._spec.limits.batch_output_bytes
            )
            if self._is_stopped or self._tracker.is_done:
                self._execution.kill()  # The jobs were cancelled while the folder was being created.
            try:
                return await self._execution.run(
                    command, folder, lambda line: self._handle_line(reader, by_key, line)
                )
            finally:
                self._execution = None

    def _handle_line(self, reader: BatchReader, by_key: Mapping[str, Sequence[str]], line: bytes) -> None:
        """Parse a line of the scan program's output, and add its record to the jobs that it belongs to.

        `by_key` maps each scanned address or URL to the ids of its jobs. A record about anything else is
        discarded, and counted as a rejected record of the first unfinished job so that users see the loss.
        """
        if not line.strip():
            return
        try:
            parsed = reader.read(line)
        except Exception as error:  # noqa: BLE001  # One record must not cost the others.
            # The line could belong to any job, so all of them are incomplete.
            for job_ids in by_key.values():
                for job_id in job_ids:
                    self._tracker.mark_unreadable(job_id, describe_rejection(error))
            return
        if parsed is not None and parsed.key not in by_key:
            open_ids = [job_id for ids in by_key.values() for job_id in ids if self._tracker.is_open(job_id)]
            for job_id in open_ids[:1]:
                self._tracker.reject(job_id, OUTSIDE_SUBJECT)
        elif parsed is not None:
            for job_id in by_key[parsed.key]:
                self._spec.on_output(job_id, line)
                self._tracker.add_record(job_id, parsed.record)
