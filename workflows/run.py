"""The Temporal workflow that carries out a scan run.

It starts each step of the scan once the step's dependencies are complete, and sends the step's jobs to
workers. The `nudge` signal makes it reload the run from the database, for example after a cancellation. The
workflow can resume from any stored state, so the same code starts, restarts and recovers a run.
"""

import asyncio
from dataclasses import dataclass, field, replace
from functools import partial
from uuid import UUID

from temporalio import workflow
from temporalio.common import SearchAttributeKey

with workflow.unsafe.imports_passed_through():
    from activities.runs import (
        AdoptInput,
        CloseRunInput,
        NextBatchesResult,
        OpenShardsInput,
        RunActivities,
        RunRef,
        RunView,
        ShardRef,
        SkipStepsInput,
        StepRef,
    )
    from runlane.core import names
    from runlane.registry.jobs.admission import AdmissionResult
    from runlane.registry.jobs.finalization import BatchEnding
    from runlane.registry.lifecycle.states import RUNS, RunStatus, RunVerb, StepStatus
    from runlane.registry.lifecycle.step_graph import Step, decide_run_end, ready_steps, unreachable_steps
    from workflows.shard import ShardInput, StepShard

# Not passed through, so that the sandbox also checks these modules for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from runlane.core.config import DispatchLimits
    from workflows import policies
    from workflows.dispatcher import Dispatcher, RunIdentity

RUN_STATUS = SearchAttributeKey.for_keyword(names.SA_RUN_STATUS)
TOOLS = SearchAttributeKey.for_keyword_list(names.SA_TOOLS)


@dataclass
class RunInput:
    run_id: str
    workspace_id: str
    limits: DispatchLimits = field(default_factory=DispatchLimits)


@dataclass
class RunOutcome:
    """The final `RunStatus` of a run."""

    run_id: str
    status: str


@workflow.defn(name=names.RUN_WORKFLOW)
class RunWorkflow:
    """The Temporal workflow that carries out one scan run."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        self._request = request
        self._identity = RunIdentity(request.run_id, request.workspace_id, workflow.info().run_id)
        self._dispatcher = Dispatcher(self._identity, request.limits)
        self._steps: dict[str, Step] = {}
        self._shards: set[str] = set()
        self._admitting: set[str] = set()
        self._status = ""
        self._is_closed = False
        self._nudged = False

    @workflow.run
    async def run(self, request: RunInput) -> RunOutcome:
        """Drive the run to its end. Cancelling the workflow also cancels the run in the database."""
        self._finalizer = asyncio.create_task(self._dispatcher.finalize_forever())
        try:
            await self._load()
            while not self._is_closed:
                await self._iterate()
        except asyncio.CancelledError:
            await self._cancel_run()
            await self._stop()
            raise
        await self._stop()
        workflow.upsert_search_attributes([RUN_STATUS.value_set(self._status)])
        return RunOutcome(request.run_id, self._status)

    @workflow.signal(name=names.NUDGE_SIGNAL)
    def nudge(self) -> None:
        """Signal that the run has changed in the database, so that this workflow reloads it."""
        self._nudged = True
        self._dispatcher.changed = True

    async def _iterate(self) -> None:
        if self._nudged:
            await self._resync()
            if self._is_closed:
                return
        await self._admit()
        work = await self._dispatcher.dispatch(self._running())
        if work.is_superseded:
            # The workflow was reset to an earlier point, so it adopts the run again in its current state.
            self._dispatcher.reset()
            self._shards.clear()
            await self._load()
            return
        if work.is_closed:
            self._nudged = True
            return
        if await self._close_finished(work):
            return
        await self._open_shards(work)
        await self._dispatcher.wait(work.steps)

    async def _load(self) -> None:
        info = workflow.info()
        adopt = AdoptInput(self._request.run_id, info.run_id, info.workflow_start_time)
        view: RunView = await workflow.execute_local_activity_method(
            RunActivities.load_run, adopt, summary="Load run state", **policies.TRANSACTION
        )
        self._apply_state(view)
        self._dispatcher.abandon(view.orphans, BatchEnding.RELEASED)
        tools = sorted({step.tool_id for step in view.steps})
        workflow.upsert_search_attributes([TOOLS.value_set(tools), RUN_STATUS.value_set(view.status)])

    async def _resync(self) -> None:
        self._nudged = False
        view: RunView = await workflow.execute_local_activity_method(
            RunActivities.resync_run, self._ref(), summary="Reload run state", **policies.TRANSACTION
        )
        self._apply_state(view)
        self._dispatcher.abandon(view.orphans, BatchEnding.LOST)
        self._dispatcher.finalize_partial(view.slow)

    def _apply_state(self, view: RunView) -> None:
        self._steps = {step.step_id: step for step in view.steps}
        self._status = view.status
        self._is_closed = view.is_closed
        self._show_steps()

    def _ref(self) -> RunRef:
        return RunRef(self._request.run_id, workflow.info().workflow_id)

    def _running(self) -> list[str]:
        return [s.step_id for s in self._steps.values() if s.status is StepStatus.RUNNING]

    async def _admit(self) -> None:
        """Create the jobs of each running scan step, unless they already exist.

        This waits only for each step's first chunk of jobs. A background activity creates the rest.
        """
        for step_id in self._running():
            step = self._steps[step_id]
            if step.is_admitted or step_id in self._admitting:
                continue
            admitted = await workflow.execute_local_activity_method(
                RunActivities.admit_chunk,
                StepRef(self._request.run_id, step_id),
                summary=f"Create jobs for step {step_id}",
                **policies.TRANSACTION,
            )
            self._steps[step_id] = replace(step, is_admitted=admitted.is_done)
            if not admitted.is_done:
                self._admit_rest(step_id)

    def _admit_rest(self, step_id: str) -> None:
        """Start a background activity that creates the remaining jobs of a large scan step."""
        self._admitting.add(step_id)
        handle = workflow.start_activity_method(
            RunActivities.admit_rest,
            StepRef(self._request.run_id, step_id),
            start_to_close_timeout=policies.ADMIT_START_TO_CLOSE,
            heartbeat_timeout=policies.ADMIT_HEARTBEAT,
            retry_policy=policies.TRANSACTION["retry_policy"],
            summary=f"Create remaining jobs for step {step_id}",
        )
        handle.add_done_callback(partial(self._on_admitted, step_id))

    def _on_admitted(self, step_id: str, ended: asyncio.Task[AdmissionResult]) -> None:
        self._admitting.discard(step_id)
        if not ended.cancelled() and ended.exception() is None:
            step = self._steps[step_id]
            self._steps[step_id] = replace(step, is_admitted=step.is_admitted or ended.result().is_done)
        self._dispatcher.changed = True

    async def _close_finished(self, work: NextBatchesResult) -> bool:
        """Close steps whose jobs have all ended, and start or skip the steps that depend on them.

        Returns whether anything changed.
        """
        is_live = {item.step_id: item.is_live for item in work.steps}
        finished = [s for s in self._running() if self._steps[s].is_admitted and not is_live.get(s, True)]
        for step_id in finished:
            status = await workflow.execute_local_activity_method(
                RunActivities.close_step,
                StepRef(self._request.run_id, step_id),
                summary=f"Finish step {step_id}",
                **policies.TRANSACTION,
            )
            self._set_status(step_id, StepStatus(status))
        moved = await self._advance_graph()
        return bool(finished) or moved

    async def _advance_graph(self) -> bool:
        steps = list(self._steps.values())
        unreachable = unreachable_steps(steps)
        if unreachable:
            await self._skip([step.step_id for step in unreachable])
        ready = ready_steps(list(self._steps.values()))
        for step in ready:
            await workflow.execute_local_activity_method(
                RunActivities.open_step,
                StepRef(self._request.run_id, step.step_id),
                summary=f"Start step {step.step_id}",
                **policies.TRANSACTION,
            )
            self._set_status(step.step_id, StepStatus.RUNNING)
        verb = decide_run_end(list(self._steps.values()))
        if verb is not None and self._dispatcher.is_idle and not self._shards:
            await self._close(verb)
        return bool(unreachable or ready or self._is_closed)

    async def _skip(self, step_ids: list[str]) -> None:
        await workflow.execute_local_activity_method(
            RunActivities.skip_steps,
            SkipStepsInput(self._request.run_id, step_ids),
            summary=f"Skip steps: {', '.join(step_ids)}",
            **policies.TRANSACTION,
        )
        for step_id in step_ids:
            self._set_status(step_id, StepStatus.SKIPPED)

    async def _close(self, verb: RunVerb) -> None:
        self._status = await workflow.execute_local_activity_method(
            RunActivities.close_run,
            CloseRunInput(self._request.run_id, verb),
            summary="Finish run",
            **policies.TRANSACTION,
        )
        # The run stays open while a cancelled step has live jobs. The bulk operation nudges it afterwards.
        self._is_closed = RunStatus(self._status) in RUNS.terminal

    async def _open_shards(self, work: NextBatchesResult) -> None:
        """Start child workflows (shards) to send the remaining jobs of large steps to workers.

        This happens only after this workflow has reached its limit on job batches. The limit keeps the
        workflow's history small.
        """
        # A step is handed over only after all its jobs have been created. Otherwise its child workflows would
        # keep running out of jobs, ending and being restarted.
        if self._dispatcher.budget_left > 0:
            return
        for item in work.steps:
            if item.has_more and self._steps[item.step_id].is_admitted:
                numbers = await workflow.execute_local_activity_method(
                    RunActivities.open_shards,
                    OpenShardsInput(self._request.run_id, item.step_id, self._request.limits.open_shards),
                    summary=f"Start shards for step {item.step_id}",
                    **policies.TRANSACTION,
                )
                for number in numbers:
                    await self._start_shard(item.step_id, number)

    async def _start_shard(self, step_id: str, number: int) -> None:
        request = self._request
        workflow_id = names.shard_workflow_id(UUID(request.run_id), step_id, number)
        if workflow_id in self._shards:
            return
        self._shards.add(workflow_id)
        handle = await workflow.start_child_workflow(
            StepShard.run,
            ShardInput(self._identity, step_id, number, request.limits),
            id=workflow_id,
            parent_close_policy=workflow.ParentClosePolicy.TERMINATE,
            static_summary=f"Shard {number} of step {step_id}",
        )
        handle.add_done_callback(lambda _: self._on_shard_done(workflow_id))

    def _on_shard_done(self, workflow_id: str) -> None:
        asyncio.create_task(self._close_shard(workflow_id))  # noqa: RUF006  # tracked in _shards

    async def _close_shard(self, workflow_id: str) -> None:
        await workflow.execute_local_activity_method(
            RunActivities.close_shard, ShardRef(workflow_id), summary="Finish shard", **policies.TRANSACTION
        )
        self._shards.discard(workflow_id)
        self._dispatcher.changed = True

    async def _cancel_run(self) -> None:
        await workflow.execute_local_activity_method(
            RunActivities.cancel_run, self._ref(), summary="Cancel run", **policies.TRANSACTION
        )

    async def _stop(self) -> None:
        """Stop this workflow's batches, then wait for its child workflows, which stop by themselves."""
        await self._dispatcher.stop()
        try:
            await workflow.wait_condition(
                lambda: not self._shards,
                timeout=policies.CANCEL_WAIT,
                timeout_summary="Wait for shards to stop",
            )
        except TimeoutError:
            workflow.logger.warning("shards_still_stopping")

    def _set_status(self, step_id: str, status: StepStatus) -> None:
        self._steps[step_id] = replace(self._steps[step_id], status=status)
        self._show_steps()

    def _show_steps(self) -> None:
        rows = "\n".join(f"| {s.step_id} | {s.tool_id} | {s.status} |" for s in self._steps.values())
        workflow.set_current_details(f"| step | tool | status |\n|-|-|-|\n{rows}")
