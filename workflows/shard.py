"""The workflow of a shard, which sends some of a large scan step's jobs to workers, in batches.

A shard ends when none of its batches is running and it cannot start another. Jobs that are waiting for a
retry are left for a later shard.
"""

from dataclasses import dataclass, field

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    from activities.runs import RunActivities, RunRef
    from runlane.core import names
    from runlane.registry.inspection.job_counts import JobCount
    from runlane.registry.scan_jobs.finalization import BatchEnding

# Not passed through, so that the sandbox also checks these modules for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from runlane.core.config import DispatchLimits
    from workflows import policies
    from workflows.dispatcher import Dispatcher, RunIdentity
    from workflows.progress import Progress


@dataclass
class ShardInput:
    run: RunIdentity
    step_id: str
    number: int
    limits: DispatchLimits = field(default_factory=DispatchLimits)


@dataclass
class ShardResult:
    """The number of batches that a shard started, and the outcomes of their jobs."""

    batches: int
    counts: list[JobCount] = field(default_factory=list)


@workflow.defn(name=names.STEP_SHARD_WORKFLOW)
class StepShard:
    @workflow.init
    def __init__(self, request: ShardInput) -> None:
        self._request = request
        self._dispatcher = Dispatcher(request.run, request.limits, Progress())
        self._nudged = False
        self._is_closed = False

    @workflow.run
    async def run(self, request: ShardInput) -> ShardResult:
        """Send a scan step's jobs to workers in batches, and wait for those batches to end.

        The workflow stops starting batches when it reaches its batch limit or no job is due.
        """
        self._dispatcher.start_task(self._dispatcher.finalize_forever())
        while not await self._iterate():
            pass
        if self._is_closed:
            await self._dispatcher.stop()
        return ShardResult(
            request.limits.budget - self._dispatcher.budget_left, self._dispatcher.progress.counts
        )

    @workflow.signal(name=names.NUDGE_SIGNAL)
    def nudge(self) -> None:
        """Signal that the run has changed in the database, so that this workflow reloads it."""
        self._nudged = True
        self._dispatcher.changed = True

    async def _iterate(self) -> bool:
        """Start the batches that are due, then wait for a batch to end or a signal to arrive.

        Returns True, without waiting, if this shard has nothing more to do.
        """
        if self._nudged:
            await self._resync()
        work = await self._dispatcher.dispatch([self._request.step_id])
        if work.is_closed or work.is_superseded or self._is_closed:
            self._is_closed = True
            return True
        if self._dispatcher.is_idle:
            # Nothing is due, the budget is spent, or other shards have locked the remaining jobs.
            return True
        await self._dispatcher.wait([])
        return False

    async def _resync(self) -> None:
        self._nudged = False
        ref = RunRef(self._request.run.run_id, workflow.info().workflow_id)
        view = await workflow.execute_local_activity_method(
            RunActivities.resync_run, ref, summary="Reload run state", **policies.TRANSACTION
        )
        self._is_closed = view.is_closed
        self._dispatcher.abandon(view.orphans, BatchEnding.LOST)
        self._dispatcher.finalize_partial(view.slow)
