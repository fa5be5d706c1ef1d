"""The scan worker's Temporal activity: claim a batch of jobs, run them and submit their results to the API.

The server learns each job's outcome from the submitted results, not from the activity's return value. If no
result is submitted for a job, the server queues the job again.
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
from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import AttemptResult, BatchInput, BatchResult, ClaimedBatch
from runlane.scanning.tools import Tool
from runlane.scanning.tools.finding_identity import DIGEST_KEY_OPTION
from runlane.scanning.worker.batch import BatchSpec, ToolBatch
from runlane.scanning.worker.children import call_periodically
from runlane.scanning.worker.client import WorkerApi, retry_while_unavailable
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.containers.host import ContainerHost
from runlane.scanning.worker.delivery import ResultSender
from runlane.scanning.worker.lines import MAX_ERROR_CHARS
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.secret_masking import SecretMasker
from runlane.scanning.worker.slots import MIN_SLOT_SHARE
from runlane.scanning.worker.spool import BatchIdentity, pack_results
from runlane.scanning.worker.tails import TailBuffers
from runlane.scanning.worker.tool_runners import UnavailableTool, resolve_tool
from runlane_sdk._engine.secret_refs import resolve_references

log = structlog.get_logger(__name__)

_HEARTBEAT_INTERVAL_S: Final = 2.0
_STOP_DELIVERY_TIMEOUT_S: Final = 5.0
"""How long a stopped batch keeps trying to deliver its finished jobs."""

_REFUSED_PAUSE_S: Final = 2.0
"""The pause after a refused claim, which keeps the worker from spinning through the task queue."""


class ActiveBatches:
    """The batches running on this worker. Requests to cancel a finished or unknown job are ignored."""

    def __init__(self) -> None:
        self.executions: set[BatchExecution] = set()

    def running(self) -> list[tuple[str, int]]:
        """Return the ID and attempt of every unfinished job."""
        return [pair for execution in self.executions for pair in execution.open_attempts()]

    def cancel_job(self, job_id: str, attempt: int) -> None:
        """Stop one job attempt and discard its result."""
        if any(execution.cancel(job_id, attempt) for execution in self.executions):
            log.info("job_cancelled", job_id=job_id, attempt=attempt)

    def cancel_run(self, run_id: str) -> None:
        for execution in self.executions:
            if execution.run_id == run_id:
                for job_id, attempt in execution.open_attempts():
                    execution.cancel(job_id, attempt)
                log.info("batch_cancelled", run_id=run_id)

    def stop_all(self) -> None:
        for execution in self.executions:
            execution.stop()


@dataclass(frozen=True, slots=True)
class ScanResources:
    """Resources shared by all batches of a worker."""

    api: WorkerApi
    programs: ProgramHost
    deliverer: ResultSender
    batches: ActiveBatches
    worker_id: str
    incarnation: str
    limits: ScanLimits = field(default_factory=ScanLimits)
    tails: TailBuffers = field(default_factory=TailBuffers)
    containers: ContainerHost | None = None
    """The resources for running tools in containers, or None if this host does not run any."""


class ScanActivities:
    def __init__(self, host: ScanResources) -> None:
        self._host = host

    def get_spare_slots(self, toolset: str) -> float:
        """Return how many of their slots the running batches of a toolset no longer need."""
        return sum(each.get_spare_slot(toolset) for each in self._host.batches.executions)

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(self, batch: BatchInput) -> BatchResult:
        """Claim and run one batch of jobs, and submit their results to the API.

        If the activity is cancelled or the worker shuts down, the activity kills the tools, submits the
        results of the finished jobs and returns normally. Temporal does not retry this activity. A retry
        would be safe, because claiming and submitting are idempotent.
        """
        info = activity.info()
        execution = BatchExecution(
            self._host, batch, f"{info.workflow_run_id}/{info.activity_id}/{info.attempt}"
        )
        details = {"worker": self._host.worker_id, "incarnation": self._host.incarnation}

        def send_heartbeat(_was_paused: bool) -> None:
            if execution.is_alive:
                with suppress(RuntimeError):  # The activity has just ended.
                    activity.heartbeat(details)

        task = asyncio.create_task(execution.run())
        outcome = "ended"
        with call_periodically(send_heartbeat, _HEARTBEAT_INTERVAL_S):
            while not task.done():
                try:
                    await asyncio.wait([task])
                except asyncio.CancelledError:
                    # Propagating the cancellation would lose the results of finished jobs.
                    cause = activity.cancellation_details()
                    outcome = "released" if cause is not None and cause.worker_shutdown else "cancelled"
                    log.info("batch_stopped", dispatch_id=batch.dispatch_id, outcome=outcome)
                    execution.stop()
        return BatchResult(batch.dispatch_id, outcome, await task)


class BatchExecution:
    """The execution of one batch, from claiming its jobs to submitting its last result."""

    def __init__(self, host: ScanResources, batch: BatchInput, claim_key: str) -> None:
        self._host = host
        self._batch = batch
        self._claim_key = claim_key
        self._claim_task: asyncio.Task[ClaimedBatch] | None = None
        self._jobs: ToolBatch | None = None
        self._masker = SecretMasker()
        self._identity = BatchIdentity(batch.dispatch_id, host.incarnation, "", "")
        self.run_id = ""
        self._is_stopped = False
        self._is_delivering = False
        self._delivery_lock = asyncio.Lock()
        self._flushes: set[asyncio.Task[None]] = set()
        self._flush_timer: asyncio.TimerHandle | None = None
        self._staged = 0

    @property
    def is_alive(self) -> bool:
        """Whether the batch shows no sign of hanging.

        This is False only if a scan tool has produced no output for too long. It is always True while the
        batch is waiting for the API.
        """
        return self._jobs is None or self._is_delivering or self._jobs.is_alive

    def get_spare_slot(self, toolset: str) -> float:
        tool = TOOLS.get(self._batch.tool_id)
        if tool is None or tool.toolset != toolset or not tool.shares_slots or self._jobs is None:
            return 0.0
        return 1 - min(1.0, max(MIN_SLOT_SHARE, len(self._jobs.open_jobs()) / tool.parallelism))

    def open_attempts(self) -> list[tuple[str, int]]:
        jobs = self._jobs.open_jobs() if self._jobs is not None else []
        return [(job.job_id, job.attempt) for job in jobs]

    def cancel(self, job_id: str, attempt: int) -> bool:
        return self._jobs is not None and self._jobs.cancel(job_id, attempt)

    def stop(self) -> None:
        """Stop the batch: kill its tools and submit the results of its finished jobs. Idempotent."""
        self._is_stopped = True
        if self._claim_task is not None:
            self._claim_task.cancel()
        if self._jobs is not None:
            self._jobs.stop()

    async def run(self) -> int:
        """Run the batch and return the number of job outcomes that the API accepted."""
        self._host.batches.executions.add(self)
        try:
            claimed = await self._claim()
            if claimed.jobs and not self._is_stopped:
                await self._run_claimed(claimed)
        finally:
            self._host.batches.executions.discard(self)
            self._jobs = None  # It refers back to this object, and the cycle would keep its jobs in memory.
        return self._staged

    async def _claim(self) -> ClaimedBatch:
        tool = TOOLS.get(self._batch.tool_id)
        max_jobs = min(self._batch.size, tool.large_max_batch) if tool is not None else self._batch.size
        claim = partial(self._host.api.claim, self._batch.dispatch_id, self._claim_key, max_jobs)
        self._claim_task = asyncio.create_task(
            retry_while_unavailable(claim, self._host.limits.claim_timeout_s)
        )
        try:
            await asyncio.wait([self._claim_task])
            return self._claim_task.result()
        except asyncio.CancelledError:
            if not self._is_stopped:
                raise
            return ClaimedBatch()
        except Unavailable as error:
            log.warning("claim_timed_out", dispatch_id=self._batch.dispatch_id, detail=error.detail)
            return ClaimedBatch()
        except Refused as error:
            log.warning("claim_refused", dispatch_id=self._batch.dispatch_id, code=error.code)
            await asyncio.sleep(_REFUSED_PAUSE_S)
            return ClaimedBatch()
        finally:
            self._claim_task = None

    async def _run_claimed(self, claimed: ClaimedBatch) -> None:
        self.run_id = claimed.run_id
        self._masker = SecretMasker(claimed.secrets.values())
        self._identity = replace(self._identity, category=claimed.category)
        resolved_tool = resolve_tool(self._host.programs, self._host.containers, claimed)
        if isinstance(resolved_tool, UnavailableTool):
            log.warning("batch_rejected", tool=claimed.tool_id, reason=resolved_tool.reason)
            await self._deliver(_reject_all(claimed, resolved_tool.reason))
            return
        self._jobs = resolved_tool.create_batch(
            self._build_spec(resolved_tool.tool, claimed), self._schedule_flush
        )
        self._identity = replace(self._identity, tool_version=resolved_tool.version)
        attempts = [(job.job_id, job.attempt) for job in claimed.jobs]
        self._host.tails.open(attempts)
        try:
            await self._jobs.run()
        finally:
            self._host.tails.close(attempts)
            if self._flush_timer is not None:
                self._flush_timer.cancel()
        self._is_delivering = True
        await self._deliver(self._jobs.take_finished())
        if self._flushes:
            await asyncio.wait(self._flushes)

    def _build_spec(self, tool: Tool, claimed: ClaimedBatch) -> BatchSpec:
        tails, masker = self._host.tails, self._masker
        attempts = {job.job_id: job.attempt for job in claimed.jobs}
        options = {
            name: resolve_references(value, claimed.secrets) for name, value in claimed.options.items()
        }
        if claimed.digest_key:
            options[DIGEST_KEY_OPTION] = claimed.digest_key
        return BatchSpec(
            tool=tool,
            jobs=claimed.jobs,
            options=options,
            redacted_options=claimed.options,
            mark=f"{self._host.worker_id}/{self._batch.dispatch_id}",
            limits=self._host.limits,
            run_id=claimed.run_id,
            on_output=lambda job_id, line: tails.append(
                (job_id, attempts.get(job_id, 0)), masker.mask_line(line)
            ),
        )

    def _schedule_flush(self) -> None:
        """Submit finished jobs' results after a delay, so that several results can share one request."""
        if self._flush_timer is None:
            loop = asyncio.get_running_loop()
            self._flush_timer = loop.call_later(self._host.limits.flush_after_s, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        if self._jobs is not None:
            task = asyncio.create_task(self._deliver(self._jobs.take_finished()))
            self._flushes.add(task)
            task.add_done_callback(self._flushes.discard)

    async def _deliver(self, results: Sequence[AttemptResult]) -> None:
        """Send job results to the API.

        If the API is down, the results are kept on disk. Results that the API rejects are discarded.
        """
        dispatch_id = self._batch.dispatch_id
        async with self._delivery_lock:
            for package in pack_results(
                self._identity, [self._masker.mask_result(result) for result in results]
            ):
                timeout_s = (
                    _STOP_DELIVERY_TIMEOUT_S if self._is_stopped else self._host.limits.stage_timeout_s
                )
                try:
                    response = await self._host.deliverer.deliver(package, timeout_s)
                except Unavailable as error:
                    log.warning("results_undelivered", dispatch_id=dispatch_id, detail=error.detail)
                except Refused as error:
                    log.warning("results_refused", dispatch_id=dispatch_id, code=error.code)
                else:
                    self._staged += len(response.accepted)


def _reject_all(claimed: ClaimedBatch, reason: str) -> list[AttemptResult]:
    return [
        AttemptResult(job.job_id, job.attempt, Outcome.REJECTED, reason[:MAX_ERROR_CHARS])
        for job in claimed.jobs
    ]
