"""The scan worker's Temporal activity: claim a batch, run its jobs and stage their results.

The database, not the activity result, is authoritative. Jobs without a staged outcome are dispatched again.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import structlog
from temporalio import activity

from runlane.core import names
from runlane.core.errors import Refused, Unavailable
from runlane.core.secret_refs import resolve_references
from runlane.protocol import Claimed, Member
from runlane.registry.lifecycle.states import Outcome
from runlane.registry.lifecycle.step_graph import BatchInput, BatchResult
from runlane.scanner.batch import Batch, BatchSpec
from runlane.scanner.children import call_periodically
from runlane.scanner.client import WorkerApi, until_answered
from runlane.scanner.config import ScanLimits
from runlane.scanner.containers.host import ContainerHost
from runlane.scanner.delivery import Deliverer
from runlane.scanner.lines import MAX_ERROR
from runlane.scanner.programs import ProgramHost
from runlane.scanner.secret_masking import Masks
from runlane.scanner.spool import BatchIdentity, pack
from runlane.scanner.tails import Tails
from runlane.scanner.tool_runners import NotCarried, carry
from runlane.tools import TOOLS, Tool

log = structlog.get_logger(__name__)

_BEAT_EVERY_S: Final = 2.0
_STOP_PATIENCE_S: Final = 5.0
"""How long a stopped batch keeps trying to deliver its finished jobs."""

_REFUSED_PAUSE_S: Final = 2.0
"""Prevents a worker whose claims are refused from spinning through the queue."""


class Board:
    """The batches running on this worker. Cancellations of finished or unknown jobs are ignored."""

    def __init__(self) -> None:
        self.executions: set[BatchWork] = set()

    def running(self) -> list[tuple[str, int]]:
        """Return the ID and attempt of every unfinished job."""
        return [pair for work in self.executions for pair in work.open_pairs()]

    def cancel_job(self, job_id: str, attempt: int) -> None:
        """Stop one job attempt and discard its result."""
        if any(work.cancel(job_id, attempt) for work in self.executions):
            log.info("job_cancelled", job_id=job_id, attempt=attempt)

    def cancel_run(self, run_id: str) -> None:
        for work in self.executions:
            if work.run_id == run_id:
                for job_id, attempt in work.open_pairs():
                    work.cancel(job_id, attempt)
                log.info("batch_cancelled", run_id=run_id)

    def stop_all(self) -> None:
        for work in self.executions:
            work.stop()


@dataclass(frozen=True, slots=True)
class ScanHost:
    """Resources shared by all batches of a worker."""

    api: WorkerApi
    programs: ProgramHost
    deliverer: Deliverer
    board: Board
    worker_id: str
    incarnation: str
    limits: ScanLimits = field(default_factory=ScanLimits)
    tails: Tails = field(default_factory=Tails)
    containers: ContainerHost | None = None
    """None if this host does not run connectors."""


class ScanActivities:
    def __init__(self, host: ScanHost) -> None:
        self._host = host

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(self, batch: BatchInput) -> BatchResult:
        """Run the jobs of one dispatch.

        Temporal does not retry this activity, but a retry would be safe: claims and staging are idempotent.
        On cancellation or drain it kills the tools, stages the finished jobs and returns normally.
        """
        info = activity.info()
        work = BatchWork(self._host, batch, f"{info.workflow_run_id}/{info.activity_id}/{info.attempt}")
        details = {"worker": self._host.worker_id, "incarnation": self._host.incarnation}

        def send_heartbeat(_was_paused: bool) -> None:
            if work.is_alive:
                with suppress(RuntimeError):  # The activity has just ended.
                    activity.heartbeat(details)

        task = asyncio.create_task(work.run())
        outcome = "ended"
        with call_periodically(send_heartbeat, _BEAT_EVERY_S):
            while not task.done():
                try:
                    await asyncio.wait([task])
                except asyncio.CancelledError:
                    # Propagating the cancellation would lose the results of finished jobs.
                    cause = activity.cancellation_details()
                    outcome = "released" if cause is not None and cause.worker_shutdown else "cancelled"
                    log.info("batch_stopped", dispatch_id=batch.dispatch_id, outcome=outcome)
                    work.stop()
        return BatchResult(batch.dispatch_id, outcome, await task)


class BatchWork:
    """The execution of one batch, from the claim to the last delivery."""

    def __init__(self, host: ScanHost, batch: BatchInput, claim_key: str) -> None:
        self._host = host
        self._batch = batch
        self._claim_key = claim_key
        self._claiming: asyncio.Task[Claimed] | None = None
        self._jobs: Batch | None = None
        self._masks = Masks()
        self._identity = BatchIdentity(batch.dispatch_id, host.incarnation, "", "")
        self.run_id = ""
        self._is_stopped = False
        self._is_delivering = False
        self._turn = asyncio.Lock()
        self._flushes: set[asyncio.Task[None]] = set()
        self._flush_timer: asyncio.TimerHandle | None = None
        self._staged = 0

    @property
    def is_alive(self) -> bool:
        """Whether the tools are responsive, or the batch is waiting for the API."""
        return self._jobs is None or self._is_delivering or self._jobs.is_alive

    def open_pairs(self) -> list[tuple[str, int]]:
        jobs = self._jobs.open_jobs() if self._jobs is not None else []
        return [(job.job_id, job.attempt) for job in jobs]

    def cancel(self, job_id: str, attempt: int) -> bool:
        return self._jobs is not None and self._jobs.cancel(job_id, attempt)

    def stop(self) -> None:
        """Kill the tools and deliver the jobs that have already finished. Idempotent."""
        self._is_stopped = True
        if self._claiming is not None:
            self._claiming.cancel()
        if self._jobs is not None:
            self._jobs.stop()

    async def run(self) -> int:
        """Run the batch and return the number of staged outcomes."""
        self._host.board.executions.add(self)
        try:
            claimed = await self._claim()
            if claimed.jobs and not self._is_stopped:
                await self._work(claimed)
        finally:
            self._host.board.executions.discard(self)
        return self._staged

    async def _claim(self) -> Claimed:
        tool = TOOLS.get(self._batch.tool_id)
        room = min(self._batch.size, tool.large_max_batch) if tool is not None else self._batch.size
        claim = partial(self._host.api.claim, self._batch.dispatch_id, self._claim_key, room)
        self._claiming = asyncio.create_task(until_answered(claim, self._host.limits.claim_patience_s))
        try:
            await asyncio.wait([self._claiming])
            return self._claiming.result()
        except asyncio.CancelledError:
            if not self._is_stopped:
                raise
            return Claimed()
        except Unavailable as error:
            log.warning("claim_timed_out", dispatch_id=self._batch.dispatch_id, detail=error.detail)
            return Claimed()
        except Refused as error:
            log.warning("claim_refused", dispatch_id=self._batch.dispatch_id, code=error.code)
            await asyncio.sleep(_REFUSED_PAUSE_S)
            return Claimed()
        finally:
            self._claiming = None

    async def _work(self, claimed: Claimed) -> None:
        self.run_id = claimed.run_id
        self._masks = Masks(claimed.secrets.values())
        self._identity = replace(self._identity, category=claimed.category)
        carried = carry(self._host.programs, self._host.containers, claimed)
        if isinstance(carried, NotCarried):
            log.warning("batch_rejected", tool=claimed.tool_id, reason=carried.reason)
            await self._deliver(_rejected(claimed, carried.reason))
            return
        self._jobs = carried.begin(self._spec(carried.tool, claimed), self._plan_flush)
        self._identity = replace(self._identity, tool_version=carried.version)
        in_hand = [(job.job_id, job.attempt) for job in claimed.jobs]
        self._host.tails.open(in_hand)
        try:
            await self._jobs.run()
        finally:
            self._host.tails.close(in_hand)
            if self._flush_timer is not None:
                self._flush_timer.cancel()
        self._is_delivering = True
        await self._deliver(self._jobs.take_finished())
        if self._flushes:
            await asyncio.wait(self._flushes)

    def _spec(self, tool: Tool, claimed: Claimed) -> BatchSpec:
        tails, masks = self._host.tails, self._masks
        attempts = {job.job_id: job.attempt for job in claimed.jobs}
        return BatchSpec(
            tool=tool,
            jobs=claimed.jobs,
            options={
                name: resolve_references(value, claimed.secrets) for name, value in claimed.options.items()
            },
            told=claimed.options,
            mark=f"{self._host.worker_id}/{self._batch.dispatch_id}",
            limits=self._host.limits,
            hear=lambda job_id, line: tails.hear((job_id, attempts.get(job_id, 0)), masks.line(line)),
        )

    def _plan_flush(self) -> None:
        """Start the flush timer. Jobs that finish before it fires are delivered together."""
        if self._flush_timer is None:
            loop = asyncio.get_running_loop()
            self._flush_timer = loop.call_later(self._host.limits.flush_after_s, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        if self._jobs is not None:
            task = asyncio.create_task(self._deliver(self._jobs.take_finished()))
            self._flushes.add(task)
            task.add_done_callback(self._flushes.discard)

    async def _deliver(self, members: Sequence[Member]) -> None:
        """Stage results. They stay in the spool if the API is down and are dropped if it refuses them."""
        dispatch_id = self._batch.dispatch_id
        async with self._turn:
            for package in pack(self._identity, [self._masks.member(member) for member in members]):
                patience_s = _STOP_PATIENCE_S if self._is_stopped else self._host.limits.stage_patience_s
                try:
                    answer = await self._host.deliverer.deliver(package, patience_s)
                except Unavailable as error:
                    log.warning("results_undelivered", dispatch_id=dispatch_id, detail=error.detail)
                except Refused as error:
                    log.warning("results_refused", dispatch_id=dispatch_id, code=error.code)
                else:
                    self._staged += len(answer.accepted)


def _rejected(claimed: Claimed, reason: str) -> list[Member]:
    return [Member(job.job_id, job.attempt, Outcome.REJECTED, reason[:MAX_ERROR]) for job in claimed.jobs]
