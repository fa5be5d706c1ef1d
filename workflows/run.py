"""The Temporal workflow that carries out a run.

It calls `advance_run` whenever a step may end or start, and sends the jobs of scan steps to workers. The
`nudge` signal says that the run has changed in the database, for example after a task's end or a
cancellation. The workflow can resume from any stored state, so the same code starts, restarts and recovers a
run.
"""

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NoReturn
from uuid import UUID

from temporalio import workflow
from temporalio.common import SearchAttributeKey
from temporalio.exceptions import ActivityError, ApplicationError, ChildWorkflowError, is_cancelled_exception

with workflow.unsafe.imports_passed_through():
    from activities.failures import RUN_FAILED
    from activities.runs import (
        AdvanceInput,
        FlowView,
        NextBatchesResult,
        OpenShardsInput,
        ReportInput,
        RunActivities,
        RunRef,
        RunView,
        ShardRef,
        StepRef,
        get_row_id,
    )
    from runlane.core import names
    from runlane.registry.jobs.admission import AdmissionResult
    from runlane.registry.jobs.dispatch import join_reasons
    from runlane.registry.jobs.finalization import BatchEnding
    from runlane.registry.jobs.workflow_jobs import AWAITS_APPROVAL
    from runlane.registry.lifecycle.states import RUNS, STEPS, RunStatus, StepStatus
    from runlane.registry.runs.advance import AdvanceRequest, Deadline
    from runlane.registry.runs.job_counts import describe_step
    from runlane_sdk.step_graph import Step
    from workflows.shard import ShardInput, ShardResult, StepShard

# Not passed through, so that the sandbox also checks these modules for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from runlane.core.config import DispatchLimits
    from workflows import policies
    from workflows.dispatcher import MIN_TIMER_S, Dispatcher, RunIdentity, discard_error
    from workflows.progress import describe_skipped, to_summary

RUN_STATUS = SearchAttributeKey.for_keyword(names.SA_RUN_STATUS)
TOOLS = SearchAttributeKey.for_keyword_list(names.SA_TOOLS)
JOB_RETRIES = SearchAttributeKey.for_int(names.SA_JOB_RETRIES)

LIMITS_MEMO = "limits"
"""The memo that holds the `DispatchLimits`, so that the input shows only which run this is."""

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
    name: str = ""
    """The definition and its first targets, for readers of Temporal's UI."""


@dataclass
class RunOutcome:
    """The result of a completed run, with a description of each step's jobs."""

    run_id: str
    status: str
    steps: list[str] = field(default_factory=list)


@workflow.defn(name=names.RUN_WORKFLOW)
class RunWorkflow:
    """The Temporal workflow that carries out one run."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        self._request = request
        self._identity = RunIdentity(request.run_id, request.workspace_id, workflow.info().run_id)
        self._limits = workflow.memo_value(LIMITS_MEMO, DispatchLimits(), type_hint=DispatchLimits)
        self._dispatcher = Dispatcher(self._identity, self._limits)
        self._progress = self._dispatcher.progress
        self._view = RunView(RunStatus.ACCEPTED)
        """The result of the latest `advance_run`."""
        self._known: dict[str, str] = {}
        """The statuses that `advance_run` has returned. A pass of hosts can show a newer one in `_steps`."""
        self._steps: dict[str, Step] = {}
        self._shards: set[str] = set()
        self._admitting: set[str] = set()
        self._drained: set[str] = set()
        """The running steps that had no unfinished job when they were last asked for batches."""
        self._held: list[str] = []
        self._passed_at = 0.0
        self._passed_state: object = None
        self._timer: tuple[str, asyncio.Task[None]] | None = None
        self._rows: dict[str, workflow.ActivityHandle[str]] = {}
        self._reports: list[workflow.ActivityHandle[None]] = []
        self._reported_reasons: set[str] = set()
        self._shown = ("", 0)
        self._is_owner = False
        self._was_idle = False
        """Whether the latest `advance_run` was allowed to end the run."""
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
                await self._iterate()
            except (asyncio.CancelledError, ActivityError, ChildWorkflowError) as error:
                if not is_cancelled_exception(error):
                    raise
                await self._cancel_run()
                self.nudge()
                await self._advance()
                self._is_owner = False  # The interrupted call may have created batches that nothing started.
        await self._stop()
        if self._view.status is RunStatus.CANCELLED:
            await self._end_as_cancelled()
        self._show_progress()
        await self._wait_for_reports()
        steps = self._progress.describe_steps(self._steps.values())
        if self._view.status is RunStatus.FAILED:
            failed = [step for step in self._steps.values() if step.has_failed]
            message = " ".join(describe_step(step, self._progress.counts) for step in failed)
            steps.append(f"For the full error message, see: runlane run show {request.run_id}")
            raise ApplicationError(message, steps, type=RUN_FAILED, non_retryable=True)
        return RunOutcome(request.run_id, self._view.status, steps)

    @workflow.signal(name=names.NUDGE_SIGNAL)
    def nudge(self) -> None:
        """Signal that the run has changed in the database, so that this workflow reloads it."""
        self._nudged = True
        self._dispatcher.changed = True

    @property
    def _is_closed(self) -> bool:
        return self._view.status in RUNS.terminal

    @property
    def _is_idle(self) -> bool:
        return self._dispatcher.is_idle and not self._shards

    async def _iterate(self) -> None:
        if self._view.needs_exposures:
            await self._match_exposures()
        if self._needs_advance():
            await self._advance()
        if self._is_closed or not self._is_owner:
            return
        work = await self._dispatch()
        if work.is_superseded:
            self._give_up_ownership()
        elif work.is_closed:
            self.nudge()
        elif await self._pass_hosts_on(work):
            pass
        elif finished := self._find_finished(work):
            await self._advance(finished)
        elif not self._needs_advance():
            await self._open_shards(work)
            self._report_blocked_reason(self._progress.blocked_reason)
            self._show_progress()
            await self._dispatcher.wait(work.steps, self._get_pass_delay_s())

    def _needs_advance(self) -> bool:
        may_end = not self._running() and self._is_idle and not self._was_idle
        may_end |= self._view.needs_exposures
        return self._nudged or not self._is_owner or may_end or bool(self._find_unadmitted())

    async def _advance(self, finished: Sequence[str] = ()) -> None:
        """End, skip and start steps in the database. `finished` are the scan steps that may end."""
        is_adopting, is_nudged, self._nudged = not self._is_owner, self._nudged, False
        self._was_idle = self._is_idle and not is_adopting  # The previous owner may have left batches.
        run_id, owner = UUID(self._request.run_id), self._identity.owner
        call = AdvanceInput(
            AdvanceRequest(run_id, owner, list(finished), sorted(self._admitting), self._was_idle),
            known=self._known,
            rows=[step_id for step_id, row in self._rows.items() if not row.done()],
            is_nudged=is_nudged,
            started_at=workflow.info().workflow_start_time if is_adopting else None,
        )
        view: RunView = await workflow.execute_local_activity_method(
            RunActivities.advance_run, call, summary="Advance run", **policies.TRANSACTION
        )
        if view.is_superseded:
            self._give_up_ownership()
            return
        self._view, self._is_owner = view, True
        self._steps |= {step.step_id: step for step in view.steps}
        self._known = self._known | {step.step_id: step.status for step in view.steps}
        self._drained.difference_update(finished)
        if is_nudged or is_adopting:
            self._drained.clear()
            self._passed_state = None
        if is_adopting:
            self._progress.counts = view.counts
        ending = BatchEnding.RELEASED if is_adopting else BatchEnding.LOST
        self._dispatcher.abandon(view.batches.orphans, ending)
        self._dispatcher.finalize_partial(view.batches.slow)
        for step_id in self._find_unadmitted():
            self._admit_rest(step_id)
        self._set_timer(view.deadline)
        self._show_steps(view)

    async def _match_exposures(self) -> None:
        await workflow.execute_activity_method(
            RunActivities.match_exposures,
            self._ref(),
            start_to_close_timeout=policies.FINALIZE_START_TO_CLOSE,
            heartbeat_timeout=policies.FINALIZE_HEARTBEAT,
            retry_policy=policies.FINALIZE_RETRY,
            summary="Match changed services with advisories",
        )

    def _give_up_ownership(self) -> None:
        """The workflow was reset to an earlier point, so it adopts the run again in its current state."""
        self._is_owner = False
        self._dispatcher.reset()
        self._shards.clear()

    async def _dispatch(self) -> NextBatchesResult:
        reasons = self._view.blocked_reasons
        if scans := [step_id for step_id in self._running() if self._steps[step_id].is_scan]:
            return await self._dispatcher.dispatch([s for s in scans if s not in self._drained], reasons)
        self._dispatcher.changed = False
        self._progress.blocked_reason = join_reasons(reasons) or ""
        return NextBatchesResult(is_closed=False)

    def _ref(self) -> RunRef:
        return RunRef(self._request.run_id, workflow.info().workflow_id)

    def _running(self) -> list[str]:
        return [s.step_id for s in self._steps.values() if s.status is StepStatus.RUNNING]

    def _find_finished(self, work: NextBatchesResult) -> list[str]:
        """Return the scan steps whose jobs have all ended, and which expect no more hosts."""
        drained = self._drained.union(item.step_id for item in work.steps if not item.is_live)
        drained.difference_update(self._held)
        return [s for s in self._running() if self._steps[s].is_admitted and s in drained]

    def _find_unadmitted(self) -> list[str]:
        """Return the running steps that lack jobs which nothing is creating."""
        steps = (self._steps[step_id] for step_id in self._running() if step_id not in self._admitting)
        return [step.step_id for step in steps if not step.is_admitted and not step.is_flowing]

    def _set_timer(self, deadline: Deadline | None) -> None:
        """Keep one timer for the earliest deadline. Restarting it after each step would grow the history."""
        if self._timer and (deadline is None or deadline.label != self._timer[0]):
            self._timer[1].cancel()
            self._timer = None
        if deadline and not self._timer:
            self._timer = deadline.label, asyncio.create_task(self._nudge_at(deadline))

    async def _nudge_at(self, deadline: Deadline) -> None:
        await workflow.sleep(max(MIN_TIMER_S, deadline.seconds), summary=to_summary(deadline.label))
        self._timer = None
        self.nudge()

    def _admit_rest(self, step_id: str) -> None:
        """Start a background activity that creates the remaining jobs of a large step."""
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
        discard_error(ended)  # The next `advance_run` continues, and raises an error that lasts.
        self._dispatcher.changed = True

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
            step, count = self._steps[item.step_id], self._limits.open_shards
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
        workflow_id = names.shard_workflow_id(UUID(self._request.run_id), step_id, number)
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

    async def _cancel_run(self) -> None:
        await workflow.execute_local_activity_method(
            RunActivities.cancel_run, self._ref(), summary="Cancel run", **policies.TRANSACTION
        )

    async def _end_as_cancelled(self) -> NoReturn:
        reason = self._view.cancel_reason
        self._show_progress()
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

    def _show_steps(self, view: RunView) -> None:
        """Give each step one row: an open `run_step` unless it scans, or else a report once it has ended."""
        ended = [step for step in view.steps if step.status in STEPS.terminal]
        self._progress.set_final([step.step_id for step in ended], view.counts)
        if copied := [step.step_id for step in ended if step.copied_from]:
            self._report(f"Copied from an earlier run: {', '.join(copied)}.")
        unshown = [step for step in ended if step.step_id not in view.ended_rows and not step.copied_from]
        for step in unshown:
            if row := self._rows.get(step.step_id):
                row.cancel()
            is_worth_a_row = step.jobs_total or step.status is not StepStatus.CANCELLED
            if is_worth_a_row and step.status is not StepStatus.SKIPPED:
                text = describe_step(step, self._progress.counts)
                self._report(text, is_failure=step.status is StepStatus.FAILED)
        if skipped := [step.step_id for step in unshown if step.status is StepStatus.SKIPPED]:
            self._report(describe_skipped(skipped))
        for step in view.steps:
            if step.status is StepStatus.RUNNING and not step.is_scan and step.step_id not in self._rows:
                self._open_row(step)

    def _open_row(self, step: Step) -> None:
        self._rows[step.step_id] = row = workflow.start_activity_method(
            RunActivities.run_step,
            StepRef(self._request.run_id, step.step_id),
            activity_id=get_row_id(step.step_id),
            start_to_close_timeout=policies.STEP_START_TO_CLOSE,
            retry_policy=policies.REPORT_RETRY,
            summary=to_summary(f"{step.step_id}: {step.run}"),
        )
        row.add_done_callback(discard_error)

    def _report(self, text: str, *, is_failure: bool = False) -> None:
        """Add a row to the timeline, without delaying the run."""
        handle = workflow.start_activity_method(
            RunActivities.report,
            ReportInput(text, is_failure),
            schedule_to_close_timeout=policies.REPORT_TIMEOUT,
            retry_policy=policies.REPORT_RETRY,
            summary=to_summary(text),
        )
        handle.add_done_callback(discard_error)
        self._reports.append(handle)

    def _report_blocked_reason(self, reason: str) -> None:
        # An approval's own row already shows that it is waiting.
        reason = "; ".join(part for part in reason.split("; ") if not part.endswith(AWAITS_APPROVAL))
        reported = self._reported_reasons
        if reason and reason not in reported and len(reported) < MAX_REPORTED_BLOCKED_REASONS:
            reported.add(reason)
            self._report(f"Blocked: {reason}")

    async def _wait_for_reports(self) -> None:
        await workflow.wait_condition(
            lambda: all(row.done() for row in (*self._reports, *self._rows.values()))
        )

    def _show_progress(self) -> None:
        """Update the details and, if they have changed, the search attributes that Temporal's UI shows."""
        if self._is_closed:
            self._progress.blocked_reason = ""
        workflow.set_current_details(self._progress.format_details(self._steps.values()))
        status, retries = self._view.status, self._progress.retries
        if self._shown != (status, retries):
            self._shown = (status, retries)
            tools = sorted({step.run for step in self._steps.values()})
            workflow.upsert_search_attributes(
                [TOOLS.value_set(tools), RUN_STATUS.value_set(status), JOB_RETRIES.value_set(retries)]
            )
