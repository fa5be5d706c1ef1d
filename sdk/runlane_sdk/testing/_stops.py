"""Applies the plans of `runlane_sdk._engine.cancellation` to a test's runs."""

from collections.abc import Sequence

from runlane_sdk._engine.cancellation import (
    CancelAction,
    CancelPlan,
    StepStop,
    list_stoppable,
    plan_cancellation,
    plan_step_cancellation,
)
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.run_state import StopState
from runlane_sdk._engine.step_graph import StepStatus
from runlane_sdk._engine.stored_stops import update_stop
from runlane_sdk.outcomes import CancelOutcome
from runlane_sdk.testing._children import copy_child_outcomes, list_open_children
from runlane_sdk.testing._jobs import copy_reports
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Stop
from runlane_sdk.testing._states import load_state
from runlane_sdk.testing._store import RunStore


def load_stop_state(store: RunStore, run: InlineRun) -> StopState:
    state = load_state(run, store.world.now)
    children = {}
    for step_id in (step.step_id for step in list_stoppable(state) if step.is_child):
        step = run.steps[step_id]
        copy_child_outcomes(run, step)
        children[step_id] = [load_stop_state(store, child) for child in list_open_children(step)]
    if children:
        state = load_state(run, store.world.now)
    return StopState.of(state, state.live_jobs, children)


def stop_run(store: RunStore, run: InlineRun, stop: Stop) -> CancelPlan:
    """Cancel a run or let it time out. Raises `run.closed` if it has completed or failed."""
    if run.status == "cancelled":
        return CancelPlan(CancelAction.END_RUN, CancelOutcome.CANCELLED)
    run.require_open()
    plan = plan_cancellation(load_stop_state(store, run), stop.request)
    apply_cancellation(store, run, plan, stop)
    return plan


def require_in_time(run: InlineRun, plan: CancelPlan) -> None:
    if plan.outcome is CancelOutcome.TOO_LATE:
        raise build_conflict(f"It is too late to cancel run '{run.id}'.", "run.finishing")


def apply_cancellation(store: RunStore, run: InlineRun, plan: CancelPlan, stop: Stop) -> None:
    run.stop_request = update_stop(run.stop_request, plan, stop.request, {"reason": stop.reason})
    if plan.action in (CancelAction.DEFER, CancelAction.REFUSE, CancelAction.IGNORE):
        return
    if stop.reason:
        run.causes.append(stop.reason)
    if plan.times_out:
        run.timeout = stop.reason
    if plan.action is CancelAction.STOP_STEPS:
        stop_steps(store, run, plan.stops)
        return
    # A test aborts only runs that have not begun, so `ABORT` finds no children.
    stop_steps(store, run, [StepStop(step.id) for step in run.steps.values() if step.is_open])
    store.close_run(run, "cancelled", plan.find_loose_ends(load_state(run, store.world.now)))


def cancel_step(store: RunStore, run: InlineRun, step: InlineStep) -> None:
    if step.status is StepStatus.CANCELLED:
        return
    run.require_open()
    step.require_open()
    stop_steps(store, run, plan_step_cancellation(load_state(run, store.world.now), [step.id]))


def cancel_job(store: RunStore, job: Job) -> None:
    """Cancel a job, which interrupts its task. The job of a child ends when that child has."""
    if job.is_live and job.child:
        if (child := job.child.last).is_open:
            require_in_time(child, stop_run(store, child, Stop()))
    elif job.is_live:
        job.status = JobStatus.CANCELLED
    elif job.status is not JobStatus.CANCELLED:
        raise build_conflict(f"Job '{job.id}' has already ended ({job.status}).", "job.final")


def stop_steps(store: RunStore, run: InlineRun, stops: Sequence[StepStop]) -> None:
    for stop in stops:
        step = run.steps[stop.step_id]
        cancel_children(store, step)
        if stop.awaits_started:
            step.cancel_jobs(JobStatus.PENDING)
            step.is_cancelling = True
        else:
            copy_reports(run, step)
            step.cancel_jobs(JobStatus.PENDING, JobStatus.IN_PROGRESS)
            run.close_step(step, StepStatus.CANCELLED, store.world.now)


def cancel_children(store: RunStore, step: InlineStep) -> None:
    """Cancel the open children of a step. A child for which it is too late goes on."""
    for child in list_open_children(step):
        stop_run(store, child, Stop())
