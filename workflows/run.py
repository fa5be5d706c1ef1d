"""The Temporal workflow that carries out a scan run.

It starts each step of the scan once its dependencies are complete or pass hosts on, and sends its jobs to
workers. The `nudge` signal makes it reload the run from the database, for example after a cancellation. The
workflow can resume from any stored state, so the same code starts, restarts and recovers a run.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NoReturn
from uuid import UUID

from temporalio import workflow
from temporalio.common import SearchAttributeKey
from temporalio.exceptions import ActivityError, ApplicationError, ChildWorkflowError, is_cancelled_exception

with workflow.unsafe.imports_passed_through():
    from activities.failures import RUN_FAILED
    from activities.runs import (
        AdoptInput,
        CancelReasonInput,
        CloseRunInput,
        CountJobsInput,
        FlowView,
        NextBatchesResult,
        OpenShardsInput,
        ReportInput,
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
    from runlane.registry.lifecycle.step_graph import (
        WORKFLOW_TOOLS,
        Step,
        decide_run_end,
        ready_steps,
        unreachable_steps,
    )
    from workflows.shard import ShardInput, ShardResult, StepShard

# Not passed through, so that the sandbox also checks these modules for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from runlane.core.config import DispatchLimits
    from workflows import policies
    from workflows.dispatcher import Dispatcher, RunIdentity
    from workflows.progress import describe_skipped, to_summary

RUN_STATUS = SearchAttributeKey.for_keyword(names.SA_RUN_STATUS)
TOOLS = SearchAttributeKey.for_keyword_list(names.SA_TOOLS)
JOB_RETRIES = SearchAttributeKey.for_int(names.SA_JOB_RETRIES)

MAX_REPORTED_BLOCKED_REASONS = 10
"""Limits the growth of the history. The details always have the current reason."""

MIN_PASS_INTERVAL_S = 1.0
PASS_DIVISOR = 16
SHARDED_PASS_DIVISOR = 4
"""The run's age is divided by these to get the time between passes, so that a day has about 170, or 40 once
each pass may start shards. A step that runs out of work causes a pass at once."""

FLOWING_SHARDS = 2
"""The shards of a flowing step, which end whenever they have caught up with it."""


@dataclass
class RunInput:
    run_id: str
    workspace_id: str
    limits: DispatchLimits = field(default_factory=DispatchLimits)
    scan: str = ""
    """The definition and its first targets, for readers of Temporal's UI."""


@dataclass
class RunOutcome:
    """The result of a completed run, with a description of each step's jobs."""

    run_id: str
    status: str
    steps: list[str] = field(default_factory=list)


@workflow.defn(name=names.RUN_WORKFLOW)
class RunWorkflow:
    """The Temporal workflow that carries out one scan run."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        self._request = request
        self._identity = RunIdentity(request.run_id, request.workspace_id, workflow.info().run_id)
        self._dispatcher = Dispatcher(self._identity, request.limits)
        self._progress = self._dispatcher.progress
        self._steps: dict[str, Step] = {}
        self._shards: set[str] = set()
        self._admitting: set[str] = set()
        self._drained: set[str] = set()
        """The running steps that had no unfinished job when they were last asked for batches."""
        self._held: list[str] = []
        self._passed_at = 0.0
        self._passed_state: object = None
        self._step_activities: dict[str, str] = {}
        self._status = ""
        self._shown = ("", 0)
        self._reports: list[workflow.ActivityHandle[None]] = []
        self._reported_reasons: set[str] = set()
        self._is_closed = False
        self._nudged = False

    @workflow.run
    async def run(self, request: RunInput) -> RunOutcome:
        """Drive the run to its end, and end as the run did: completed, failed or cancelled.

        Cancelling the workflow also cancels the run in the database.

        Raises:
            ApplicationError: `run.failed`, which names the failed steps and their reasons.
        """
        self._dispatcher.start_task(self._dispatcher.finalize_forever())
        while not self._is_closed:  # A cancelled run continues with its clean-up steps.
            try:
                await self._load()
                while not self._is_closed:
                    await self._iterate()
            except (asyncio.CancelledError, ActivityError, ChildWorkflowError) as error:
                if not is_cancelled_exception(error):
                    raise
                await self._cancel_run()
                await self._resync()
        self._sync_step_activities()
        await self._stop()
        if self._status == RunStatus.CANCELLED:
            await self._end_as_cancelled()
        self._show_progress()
        await self._wait_for_reports()
        steps = self._progress.describe_steps(self._steps.values())
        if self._status == RunStatus.FAILED:
            failed = [step for step in self._steps.values() if step.status is StepStatus.FAILED]
            message = " ".join(map(self._progress.describe_step, failed))
            steps.append(f"For the full error message, see: runlane run show {request.run_id}")
            raise ApplicationError(message, steps, type=RUN_FAILED, non_retryable=True)
        return RunOutcome(request.run_id, self._status, steps)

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
        self._sync_step_activities()
        await self._admit()
        work = await self._dispatcher.dispatch([s for s in self._running() if s not in self._drained])
        if work.is_superseded:
            # The workflow was reset to an earlier point, so it adopts the run again in its current state.
            self._dispatcher.reset()
            self._shards.clear()
            await self._load()
            return
        if work.is_closed:
            self._nudged = True
            return
        if await self._pass_hosts_on(work) or await self._close_finished(work):
            return
        await self._open_shards(work)
        self._report_blocked_reason(self._progress.blocked_reason)
        self._show_progress()
        await self._dispatcher.wait(work.steps, self._get_pass_delay_s())

    async def _load(self) -> None:
        info = workflow.info()
        adopt = AdoptInput(self._request.run_id, info.run_id, info.workflow_start_time)
        view: RunView = await workflow.execute_local_activity_method(
            RunActivities.load_run, adopt, summary="Load run state", **policies.TRANSACTION
        )
        self._apply_state(view)
        self._dispatcher.abandon(view.orphans, BatchEnding.RELEASED)
        self._progress.counts = view.counts
        self._show_progress()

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
        self._drained.clear()
        self._passed_state = None

    def _ref(self) -> RunRef:
        return RunRef(self._request.run_id, workflow.info().workflow_id)

    def _running(self) -> list[str]:
        return [s.step_id for s in self._steps.values() if s.status is StepStatus.RUNNING]

    def _sync_step_activities(self) -> None:
        """Keep one activity open for as long as each task, wait or approval step is running."""
        for step_id, step in self._steps.items():
            activity_id = self._step_activities.get(step_id)
            if step.status is not StepStatus.RUNNING and activity_id:
                is_failure = step.status is not StepStatus.COMPLETED
                self._report(self._progress.describe_step(step), is_failure=is_failure, ends=activity_id)
                del self._step_activities[step_id]
            elif step.status is StepStatus.RUNNING and step.tool_id in WORKFLOW_TOOLS and not activity_id:
                self._step_activities[step_id] = f"step/{step_id}"
                handle = workflow.start_activity_method(
                    RunActivities.run_step,
                    StepRef(self._request.run_id, step_id),
                    activity_id=self._step_activities[step_id],
                    start_to_close_timeout=policies.STEP_START_TO_CLOSE,
                    retry_policy=policies.REPORT_RETRY,
                    summary=to_summary(f"{step_id}: {step.run}"),
                )
                handle.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def _admit(self) -> None:
        """Create the jobs of each running scan step, unless they already exist.

        This waits only for each step's first chunk of jobs. A background activity creates the rest.
        """
        for step_id in self._running():
            step = self._steps[step_id]
            if step.is_admitted or step.is_flowing or step_id in self._admitting:
                continue
            admitted = await workflow.execute_local_activity_method(
                RunActivities.admit_chunk,
                StepRef(self._request.run_id, step_id),
                summary=f"Create jobs for step {step_id}",
                **policies.TRANSACTION,
            )
            self._record_admission(step_id, admitted)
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
            self._record_admission(step_id, ended.result())
        self._dispatcher.changed = True

    def _record_admission(self, step_id: str, admitted: AdmissionResult) -> None:
        step = self._steps[step_id]
        if not step.is_admitted:
            total = step.jobs_total + admitted.jobs
            self._steps[step_id] = replace(step, is_admitted=admitted.is_done, jobs_total=total)

    @property
    def _has_flow(self) -> bool:
        running = (self._steps[step_id] for step_id in self._running())
        return any(step.passes_hosts_on or step.is_flowing for step in running)

    def _get_pass_delay_s(self) -> float | None:
        """Return the time until the next pass, or None if nothing can have changed until then."""
        if not self._has_flow or (self._dispatcher.is_idle and not self._shards):
            return None
        divisor = PASS_DIVISOR if self._dispatcher.budget_left > 0 else SHARDED_PASS_DIVISOR
        age_s = self._passed_at - workflow.info().workflow_start_time.timestamp()
        return self._passed_at + max(MIN_PASS_INTERVAL_S, age_s / divisor) - workflow.time()

    async def _pass_hosts_on(self, work: NextBatchesResult) -> bool:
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
            RunActivities.pass_hosts_on, self._ref(), summary="Pass hosts on", **policies.TRANSACTION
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

    async def _close_finished(self, work: NextBatchesResult) -> bool:
        """Close steps whose jobs have all ended, and start or skip the steps that depend on them.

        Returns whether anything changed.
        """
        drained = self._drained.union(item.step_id for item in work.steps if not item.is_live)
        finished = [
            s for s in self._running() if self._steps[s].is_admitted and s in drained.difference(self._held)
        ]
        for step_id in finished:
            self._drained.discard(step_id)
            await self._count_jobs([step_id])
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
            summary=to_summary(f"Skip steps: {', '.join(step_ids)}"),
            **policies.TRANSACTION,
        )
        self._steps |= {each: replace(self._steps[each], status=StepStatus.SKIPPED) for each in step_ids}
        self._report(describe_skipped(step_ids))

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
        """Start shards to send the remaining jobs of large steps to workers.

        This happens only after this workflow has reached its limit on batches. The limit keeps the workflow's
        history small.
        """
        # A step is not handed over while its jobs are being created. Otherwise its shards would keep running
        # out of jobs, ending and being restarted.
        if self._dispatcher.budget_left > 0:
            return
        for item in work.steps:
            step, count = self._steps[item.step_id], self._request.limits.open_shards
            if item.has_more and (step.is_admitted or step.is_flowing):
                count = min(count, FLOWING_SHARDS) if step.is_flowing else count
                numbers = await workflow.execute_local_activity_method(
                    RunActivities.open_shards,
                    OpenShardsInput(self._request.run_id, item.step_id, count),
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
        self._dispatcher.start_task(self._close_shard(workflow_id, handle))

    async def _close_shard(self, workflow_id: str, shard: Awaitable[ShardResult]) -> None:
        with suppress(ChildWorkflowError):  # The recovery sweep releases the jobs of a terminated shard.
            self._progress.add((await shard).counts)
        await workflow.execute_local_activity_method(
            RunActivities.close_shard, ShardRef(workflow_id), summary="Finish shard", **policies.TRANSACTION
        )
        self._shards.discard(workflow_id)
        self._dispatcher.changed = self._dispatcher.has_merged = True

    async def _cancel_run(self) -> None:
        await workflow.execute_local_activity_method(
            RunActivities.cancel_run, self._ref(), summary="Cancel run", **policies.TRANSACTION
        )

    async def _end_as_cancelled(self) -> NoReturn:
        await self._count_jobs(list(self._steps))
        self._show_progress()
        reason = await workflow.execute_local_activity_method(
            RunActivities.get_cancel_reason,
            CancelReasonInput(self._request.run_id, self._request.workspace_id),
            summary="Read the reason for the cancellation",
            **policies.TRANSACTION,
        )
        for step in self._steps.values():
            if step.status is StepStatus.CANCELLED and step.jobs_total:
                self._report(self._progress.describe_step(step))
        self._report(f"Run cancelled: {reason}")
        await self._wait_for_reports()
        if workflow.cancellation_reason() is None:
            await workflow.execute_local_activity_method(
                RunActivities.cancel_workflow, reason, summary="Cancel workflow", **policies.TRANSACTION
            )
            await workflow.wait_condition(lambda: workflow.cancellation_reason() is not None)
        raise asyncio.CancelledError

    async def _stop(self) -> None:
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

    def _set_status(self, step_id: str, status: StepStatus) -> None:
        self._steps[step_id] = replace(self._steps[step_id], status=status)
        if step_id in self._step_activities:
            self._sync_step_activities()
        elif status in (StepStatus.COMPLETED, StepStatus.FAILED):
            text = self._progress.describe_step(self._steps[step_id])
            self._report(text, is_failure=status is StepStatus.FAILED)

    async def _count_jobs(self, step_ids: list[str]) -> None:
        counts = await workflow.execute_local_activity_method(
            RunActivities.count_jobs,
            CountJobsInput(self._request.run_id, self._request.workspace_id, step_ids),
            summary=to_summary(f"Count the jobs of {', '.join(step_ids)}"),
            **policies.TRANSACTION,
        )
        self._progress.set_final(step_ids, counts)

    def _report(self, text: str, *, is_failure: bool = False, ends: str | None = None) -> None:
        """Add a row to the timeline, without delaying the run. `ends` is the id of a step's activity."""
        handle = workflow.start_activity_method(
            RunActivities.report,
            ReportInput(text, is_failure, ends),
            schedule_to_close_timeout=policies.REPORT_TIMEOUT,
            retry_policy=policies.REPORT_RETRY,
            summary=to_summary(text),
        )
        handle.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # Or asyncio logs it.
        self._reports.append(handle)

    def _report_blocked_reason(self, reason: str) -> None:
        reported = self._reported_reasons
        if reason and reason not in reported and len(reported) < MAX_REPORTED_BLOCKED_REASONS:
            reported.add(reason)
            self._report(f"Blocked: {reason}")

    async def _wait_for_reports(self) -> None:
        await workflow.wait_condition(lambda: all(report.done() for report in self._reports))

    def _show_progress(self) -> None:
        """Update the details and, if they have changed, the search attributes that Temporal's UI shows."""
        if self._is_closed:
            self._progress.blocked_reason = ""
        workflow.set_current_details(self._progress.format_details(self._steps.values()))
        retries = self._progress.retries
        if self._shown != (self._status, retries):
            self._shown = (self._status, retries)
            tools = sorted({step.run for step in self._steps.values()})
            workflow.upsert_search_attributes(
                [TOOLS.value_set(tools), RUN_STATUS.value_set(self._status), JOB_RETRIES.value_set(retries)]
            )
