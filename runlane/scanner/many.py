import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from runlane.protocol import ClaimedJob
from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.address_pinning import Refusal, options_of, pin, share_of
from runlane.scanner.batch import MAX_LAUNCHER_LOSSES, BatchSpec
from runlane.scanner.booked import BookedBatch
from runlane.scanner.lines import append_stderr
from runlane.scanner.programs import ProgramHost, Run, private_folder
from runlane.scanner.running import How, RunEnd
from runlane.tools.adapters.adapter import Adapter, BadTarget, PerBatch, ToolContext, ToolJob
from runlane.tools.adapters.options import ToolOptions
from runlane.tools.exclusions import read_denied
from runlane.tools.records import MalformedRecord

_PINS_AT_ONCE: Final = 20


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
