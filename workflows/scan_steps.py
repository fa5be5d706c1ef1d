"""The part of a run's workflow that only scan steps need: batches, shards, and passing hosts on."""

from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Final
from uuid import UUID

from temporalio import workflow
from temporalio.exceptions import ChildWorkflowError

with workflow.unsafe.imports_passed_through():
    from activities.runs import (
        BatchesView,
        FlowView,
        NextBatchesResult,
        OpenShardsInput,
        RunActivities,
        RunRef,
        ShardRef,
    )
    from runlane.core import names
    from runlane.registry.lifecycle.blocked_reasons import BlockedReason
    from runlane.registry.lifecycle.states import StepStatus
    from runlane.registry.scan_jobs.finalization import BatchEnding
    from runlane_sdk._engine.step_graph import Step
    from workflows.shard import ShardInput, ShardResult, StepShard

# Not passed through, so that the sandbox also checks these modules for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from runlane.core.config import DispatchLimits
    from workflows import policies
    from workflows.dispatcher import Dispatcher, RunIdentity
    from workflows.progress import Progress

MIN_PASS_INTERVAL_S: Final = 1.0
PASS_DIVISOR: Final = 16
SHARDED_PASS_DIVISOR: Final = 4
"""The run's age is divided by these to get the time between passes, so that a day has about 170, or 40 once
each pass may start shards. A step that runs out of work causes a pass at once."""

FLOWING_SHARDS: Final = 2
"""The shards of a flowing step, which end whenever they have caught up with it."""


class ScanSteps:
    """Sends the jobs of a run's scan steps to workers.

    `steps` is the workflow's own view of the run's steps. Passing hosts on can start a step, and updates it.
    """

    def __init__(
        self, identity: RunIdentity, limits: DispatchLimits, steps: dict[str, Step], progress: Progress
    ) -> None:
        self._identity = identity
        self._limits = limits
        self._steps = steps
        self._ref = RunRef(identity.run_id, workflow.info().workflow_id)
        self._dispatcher = Dispatcher(identity, limits, progress)
        self._progress = progress
        self._shards: set[str] = set()
        self._drained: set[str] = set()
        """The running steps that had no unfinished job when they were last asked for batches."""
        self._held: list[str] = []
        """The steps that may not end yet, because they could still get hosts."""
        self._passed_at = 0.0
        self._passed_state: object = None

    @property
    def is_idle(self) -> bool:
        """Whether no batch or shard is left."""
        return self._dispatcher.is_idle and not self._shards

    @property
    def is_active(self) -> bool:
        """Whether a scan step is running, or has left batches or shards behind."""
        return not self.is_idle or any(step.is_scan for step in self._running)

    @property
    def _running(self) -> list[Step]:
        return [step for step in self._steps.values() if step.status is StepStatus.RUNNING]

    def start(self) -> None:
        """Start the background task that merges the results of batches."""
        self._dispatcher.start_task(self._dispatcher.finalize_forever())

    def wake(self) -> None:
        """End the current or the next call of `wait`."""
        self._dispatcher.changed = True

    async def wait(self, work: NextBatchesResult) -> None:
        """Wait until a batch ends, a job or a pass of hosts is due, or `wake` is called."""
        await self._dispatcher.wait(work.steps, self._get_pass_delay_s())

    async def dispatch(self, reasons: list[BlockedReason]) -> NextBatchesResult:
        """Start batches for the due jobs. `reasons` say why the steps that do not scan are waiting."""
        if scans := [step.step_id for step in self._running if step.is_scan]:
            return await self._dispatcher.dispatch([each for each in scans if each not in self._drained])
        self._dispatcher.changed = False
        self._progress.reasons = reasons
        return NextBatchesResult(is_closed=False)

    def find_finished(self, work: NextBatchesResult) -> list[str]:
        """Return the scan steps whose jobs have all ended, and which expect no more hosts."""
        drained = self._drained.union(item.step_id for item in work.steps if not item.is_live)
        drained.difference_update(self._held)
        return [step.step_id for step in self._running if step.is_admitted and step.step_id in drained]

    def catch_up(
        self, batches: BatchesView, finished: Sequence[str], *, is_nudged: bool, is_adopting: bool
    ) -> None:
        """Act on the result of `advance_run`, which was told that the `finished` steps may end."""
        self._drained.difference_update(finished)
        if is_nudged or is_adopting:  # A drained step may have got jobs, for example through a rerun.
            self._drained.clear()
            self._passed_state = None
        self._dispatcher.abandon(batches.orphans, BatchEnding.RELEASED if is_adopting else BatchEnding.LOST)
        self._dispatcher.finalize_partial(batches.slow)

    def reset(self) -> None:
        """Forget all batches and shards. Their jobs are recovered when the run is adopted again."""
        self._dispatcher.reset()
        self._shards.clear()

    async def match_exposures(self) -> None:
        await workflow.execute_activity_method(
            RunActivities.match_exposures,
            self._ref,
            start_to_close_timeout=policies.FINALIZE_START_TO_CLOSE,
            heartbeat_timeout=policies.FINALIZE_HEARTBEAT,
            retry_policy=policies.FINALIZE_RETRY,
            summary="Match changed services with advisories",
        )

    @property
    def _has_flow(self) -> bool:
        return any(step.passes_hosts_on or step.is_flowing for step in self._running)

    def _get_pass_delay_s(self) -> float | None:
        """Return the time until the next pass, or None if nothing can have changed until then."""
        if not self._has_flow or self.is_idle:
            return None
        divisor = PASS_DIVISOR if self._dispatcher.budget_left > 0 else SHARDED_PASS_DIVISOR
        age_s = self._passed_at - workflow.info().workflow_start_time.timestamp()
        return self._passed_at + max(MIN_PASS_INTERVAL_S, age_s / divisor) - workflow.time()

    async def pass_hosts_on(self, work: NextBatchesResult) -> bool:
        """Give steps the hosts that are ready for them, if a pass is due. Return whether anything changed."""
        if not self._has_flow:
            self._held = []
            self._drained.clear()
            return False
        empty = (self._steps[item.step_id] for item in work.steps if not item.is_live)
        self._drained.update(step.step_id for step in empty if step.is_admitted or step.is_flowing)
        state = [
            (s.status, s.is_admitted, s.is_admitted and s.step_id in self._drained)
            for s in self._steps.values()
        ]
        delay_s = self._get_pass_delay_s()
        # An idle workflow has no timer, so it first passes on what it has merged.
        is_due = self._dispatcher.has_merged if delay_s is None else delay_s <= 0
        if state == self._passed_state and not is_due:
            return False
        self._dispatcher.has_merged = False
        view: FlowView = await workflow.execute_local_activity_method(
            RunActivities.pass_hosts_on, self._ref, summary="Pass hosts on", **policies.TRANSACTION
        )
        self._passed_at, self._passed_state = workflow.time(), None if view.has_more else state
        self._held = view.held
        self._dispatcher.finalize_partial(view.slow)
        # A retried activity reports no change if its first attempt made it.
        refilled = self._drained.intersection(view.held).difference(view.drained)
        changed = [
            step
            for step in view.steps
            if step != self._steps[step.step_id] or (step.is_admitted and step.step_id in refilled)
        ]
        for step in changed:
            self._steps[step.step_id] = step
            self._drained.discard(step.step_id)
        return bool(changed) or view.has_changed

    async def open_shards(self, work: NextBatchesResult) -> None:
        """Start shards to send the remaining jobs of large steps to workers.

        This happens only after this workflow has reached its limit on batches. The limit keeps the workflow's
        history small.
        """
        # A step is not handed over while its jobs are being created. Otherwise its shards would keep running
        # out of jobs, ending and being restarted.
        if self._dispatcher.budget_left > 0:
            return
        for item in work.steps:
            step, count = self._steps[item.step_id], self._limits.open_shards
            if item.has_more and (step.is_admitted or step.is_flowing):
                count = min(count, FLOWING_SHARDS) if step.is_flowing else count
                numbers = await workflow.execute_local_activity_method(
                    RunActivities.open_shards,
                    OpenShardsInput(self._identity.run_id, item.step_id, count),
                    summary=f"Start shards for step {item.step_id}",
                    **policies.TRANSACTION,
                )
                for number in numbers:
                    await self._start_shard(item.step_id, number)

    async def _start_shard(self, step_id: str, number: int) -> None:
        workflow_id = names.shard_workflow_id(UUID(self._identity.run_id), step_id, number)
        if workflow_id in self._shards:
            return
        self._shards.add(workflow_id)
        handle = await workflow.start_child_workflow(
            StepShard.run,
            ShardInput(self._identity, step_id, number, self._limits),
            id=workflow_id,
            parent_close_policy=workflow.ParentClosePolicy.TERMINATE,
            static_summary=f"Shard {number} of step {step_id}",
        )
        self._dispatcher.start_task(self._close_shard(workflow_id, handle))

    async def _close_shard(self, workflow_id: str, shard: Awaitable[ShardResult]) -> None:
        with suppress(ChildWorkflowError):  # The recovery sweep releases the jobs of a terminated shard.
            self._progress.add((await shard).counts)
        await workflow.execute_local_activity_method(
            RunActivities.close_shard, ShardRef(workflow_id), summary="Finish shard", **policies.TRANSACTION
        )
        self._shards.discard(workflow_id)
        self._dispatcher.changed = self._dispatcher.has_merged = True

    async def stop(self) -> None:
        """Stop this workflow's batches, then wait for its shards, which stop by themselves."""
        await self._dispatcher.stop()
        try:
            await workflow.wait_condition(
                lambda: not self._shards,
                timeout=policies.CANCEL_WAIT,
                timeout_summary="Wait for shards to stop",
            )
        except TimeoutError:
            workflow.logger.warning("shards_still_stopping")
