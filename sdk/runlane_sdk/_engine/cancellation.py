"""Decides what stopping does: cancelling a run or a step, a timeout, and the withdrawal of a failed saga.

The started tasks of a saga are never interrupted, because nobody would know what they have done. If they may
yet make it too late to stop the run, the request stays *pending*, and `plan_advance` asks again.

Source: `docs/concepts/workflows.md`, "Cancelling a run".
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from runlane_sdk._engine.run_state import LiveJobs, RunState, StopRequest, StopState, decide_run_end
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import (
    LooseEnds,
    RunVerb,
    Step,
    StepStatus,
    can_complete,
    is_saga,
    list_undos_to_hold,
)
from runlane_sdk.outcomes import CancelOutcome


class CancelAction(StrEnum):
    """What a request to stop does to the run itself."""

    ABORT = "abort"  # its open children are aborted too, and then it ends as with `END_RUN`
    END_RUN = "end_run"  # it has nothing to wait for, so it is cancelled now, with all its steps and jobs
    STOP_STEPS = "stop_steps"  # it loses its pause and its ordinary steps, and ends after its clean-up
    DEFER = "defer"  # the request is stored as pending, unless an earlier one is
    REFUSE = "refuse"  # it is too late, so the run goes on; a pending request is recorded as too late
    IGNORE = "ignore"  # it is a timeout, and the run is already stopping


_OUTCOMES: Final = {CancelAction.DEFER: CancelOutcome.PENDING, CancelAction.REFUSE: CancelOutcome.TOO_LATE}
_NO_JOBS: Final = LiveJobs()


@dataclass(frozen=True, slots=True)
class StepStop:
    """A step to cancel. Its open children get a cancellation of their own, which may be too late for them."""

    step_id: str
    awaits_started: bool = False
    """Whether it only loses the jobs that have not started, and ends after the others."""


@dataclass(frozen=True, slots=True)
class CancelPlan:
    """The whole decision about a request to stop a run. Each action but `DEFER` ends a pending request."""

    action: CancelAction
    outcome: CancelOutcome
    """The answer to the caller. For a repeating workflow, it is about the chain."""
    stops: Sequence[StepStop] = ()
    times_out: bool = False
    """Whether the run is marked as timed out, so that it fails."""
    stops_chain: bool = False
    """Whether the chain is marked as cancelled, so that this run is its last to execute."""
    holds_undos: bool = False
    """Whether the undos that the ended run owes are held, as behind a pivot. A rerun can cancel them."""
    finishing: Sequence[str] = ()
    """The steps whose started tasks or children finish first."""
    clean_up: Sequence[str] = ()
    """The clean-up steps that run to their end, in order, provided that nothing more fails."""
    pivot: str | None = None
    """The pivot that makes it too late."""

    def find_loose_ends(self, ended: RunState) -> LooseEnds:
        """Return what a run that this plan has ended leaves to a person."""
        return ended.loose_ends.hold_undos() if self.holds_undos else ended.loose_ends


@dataclass(slots=True)
class _Progress:
    """How far a run's steps have got. Their statuses lag behind their tasks and children."""

    started: set[str] = field(default_factory=set)
    """The steps with work that cannot be called back."""
    whole: set[str] = field(default_factory=set)
    """The steps that have nothing left to start, or to wait for."""
    passed_pivots: set[str] = field(default_factory=set)
    running_pivots: set[str] = field(default_factory=set)
    """In these two, a child's pivot counts as that of the step which has called the child."""
    awaits_failure: bool = False
    """Whether a descendant is failing, so that the step which has called it may be about to fail."""


def plan_cancellation(run: StopState, request: StopRequest = StopRequest.CANCEL) -> CancelPlan:
    """Decide whether a run can still be stopped, which steps that stops, and which it spares.

    If it is too late for a run that may repeat, a cancellation stops its chain instead. The run then
    completes, and its next run is stored as cancelled.
    """
    if request is StopRequest.FORCE:
        return _build_plan(CancelAction.ABORT)
    if request is StopRequest.HAND_OVER:  # A run that was already compensating keeps its debts.
        return replace(_build_plan(CancelAction.ABORT), holds_undos=can_complete(run.steps))
    plan = _plan_for_run(run, _measure_progress(run), is_timeout=request is StopRequest.TIMEOUT)
    if request is StopRequest.TIMEOUT or plan.outcome is CancelOutcome.CANCELLED:
        return plan
    if (outcome := _predict_chain_stop(run)) is None:
        return plan
    return replace(plan, outcome=outcome, stops_chain=True, pivot=None)


def plan_step_cancellation(run: RunState, step_ids: Iterable[str]) -> list[StepStop]:
    """Decide how these open steps are cancelled, and add the steps to which they were passing hosts."""
    stops: dict[str, StepStop] = {}
    for step_id in step_ids:
        step = run.get_step(step_id)
        stop = StepStop(
            step_id, awaits_started=spares_started(run, step) and run.get_live_jobs(step).started > 0
        )
        stops.setdefault(step_id, stop)
        flowing = [s.step_id for s in run.steps if s.is_open and s.is_flowing and step_id in s.needs]
        for dependent in [] if stop.awaits_started else plan_step_cancellation(run, flowing):
            stops.setdefault(dependent.step_id, dependent)
    return list(stops.values())


def plan_withdrawal(run: RunState) -> list[StepStop]:
    """Decide which steps a saga that cannot complete gives up.

    A step whose tasks have all started is left alone, and ends as it would have.
    """
    withdrawn = []
    for step in list_unwanted(run.steps):
        live = run.get_live_jobs(step)
        if live.retrying or live.unstarted or not (step.task and step.is_admitted):
            withdrawn.append(step.step_id)
    return plan_step_cancellation(run, withdrawn)


def list_unwanted(steps: Sequence[Step]) -> list[Step]:
    """Return the open ordinary steps of a saga that cannot complete, or else the undos that a pivot holds."""
    if not is_saga(steps) or can_complete(steps):
        return []
    ordinary = [step for step in steps if step.is_open and not step.is_clean_up and not step.is_cancelling]
    return ordinary or list_undos_to_hold(steps)


def is_stopping(run: RunState) -> bool:
    """Return whether advancing a run may stop steps, so that its `live_jobs` must be loaded."""
    return bool(run.pending_stop or list_unwanted(run.steps))


def list_stoppable(run: RunState) -> list[Step]:
    """Return the running steps whose `live_jobs` matter when a run is stopped."""
    has_saga = is_saga(run.steps)
    return [step for step in run.running if not step.is_clean_up and (has_saga or step.is_child)]


def spares_started(run: RunState, step: Step) -> bool:
    """Return whether cancelling a step lets its started jobs finish, so that their outcomes are known."""
    if not step.task:
        return step.is_child
    has_undo = any(other.undoes == step.step_id for other in run.steps)
    return has_undo or (is_saga(run.steps) and not step.is_clean_up)


def _measure_progress(run: StopState) -> _Progress:
    progress = _Progress(passed_pivots={s.step_id for s in run.steps if s.is_pivot and s.has_results})
    has_saga = is_saga(run.steps)
    for step in list_stoppable(run):
        step_id = step.step_id
        live = run.get_live_jobs(step)
        if step.task and (live.started or live.retrying):
            progress.started.add(step_id)
        if has_saga and step.is_admitted and not live.unstarted:
            progress.whole.add(step_id)
        for child in run.children[step_id] if step.is_child else ():
            _add_child(progress, step_id, child)
        if step.is_pivot and step_id in progress.started:
            progress.running_pivots.add(step_id)
    return progress


def _add_child(progress: _Progress, step_id: str, child: StopState) -> None:
    """Count a child that can be stopped like a task that has not started, and any other like one that has.

    A child that may repeat can always be stopped, even past a pivot, because its chain can. It completes its
    current run, and its step then becomes a pivot of the parent. The parent's undos are therefore held (see
    `list_unwanted`), and a run that owes an undo ends as failed.
    """
    own = _measure_progress(child)
    progress.awaits_failure |= own.awaits_failure or _is_failing(child)
    plan = _plan_for_run(child, own, is_timeout=False)
    if plan.outcome is CancelOutcome.CANCELLED or _predict_chain_stop(child) is not None:
        progress.whole.discard(step_id)
        return
    progress.started.add(step_id)
    if plan.pivot:
        progress.passed_pivots.add(step_id)
    elif own.running_pivots:
        progress.running_pivots.add(step_id)


def _is_failing(run: RunState) -> bool:
    """Return whether a run is only cleaning up after a failure, or may be after its next pass."""
    if can_complete(run.steps):
        decisive = [step for step in run.running if step.is_admitted and (step.is_pivot or step.is_child)]
        return any(run.live_jobs.get(step.step_id) == _NO_JOBS for step in decisive)
    return is_saga(run.steps) or not any(step.is_open and not step.is_clean_up for step in run.steps)


def _plan_for_run(run: RunState, progress: _Progress, *, is_timeout: bool) -> CancelPlan:
    """Like `plan_cancellation`, without regard to the runs that may follow in its chain."""
    if can_complete(run.steps) and (plan := _plan_if_late(run, progress)):
        return plan
    # A run that has not had its turn has nothing to clean up, and must not exceed its workflow's concurrency.
    ordinary = [s for s in run.steps if s.is_open and not (s.undoes if run.is_queued else s.is_clean_up)]
    # A saga that is already stopping lets these steps end as they would have.
    spared = set() if can_complete(run.steps) else progress.whole
    stopped = [step.step_id for step in ordinary if not step.is_cancelling and step.step_id not in spared]
    if is_timeout and not stopped:
        return _build_plan(CancelAction.IGNORE)
    if not (is_timeout or _outlives_stop(run)):
        return _build_plan(CancelAction.END_RUN)
    stops = plan_step_cancellation(run, stopped)
    ended = {stop.step_id for stop in stops if not stop.awaits_started}
    future = run.with_steps(_predict_step_end(step, progress, spared) for step in ordinary)
    return CancelPlan(
        CancelAction.STOP_STEPS,
        CancelOutcome.CANCELLED,
        stops,
        times_out=is_timeout,
        finishing=_sort_steps(run, progress.started - ended),
        clean_up=_predict_clean_up(replace(future, has_timed_out=run.has_timed_out or is_timeout)),
    )


def _plan_if_late(run: RunState, progress: _Progress) -> CancelPlan | None:
    """Return the plan for a run that can complete, if it is or may be too late to stop it."""
    if progress.passed_pivots:
        return replace(_build_plan(CancelAction.REFUSE), pivot=_sort_steps(run, progress.passed_pivots)[0])
    unreachable = unreachable_steps(run)
    left = [step for step in run.steps if step.is_open and not step.is_clean_up and step not in unreachable]
    has_clean_up = any(step.is_clean_up for step in run.steps)
    awaits_next_run = run.chain is not None and decide_run_end(run) is RunVerb.COMPLETE
    if not left and (has_clean_up or run.pending_stop or awaits_next_run):
        return replace(_build_plan(CancelAction.REFUSE), clean_up=_predict_clean_up(run))
    may_finish = is_saga(run.steps) and _may_finish_for_good(run, progress, left)
    # If what a request has waited for fails, the run fails, whether that was its own task or a child's.
    if progress.running_pivots or may_finish or (run.pending_stop and progress.awaits_failure):
        return replace(_build_plan(CancelAction.DEFER), finishing=_sort_steps(run, progress.started))
    return None


def _may_finish_for_good(run: RunState, progress: _Progress, left: Sequence[Step]) -> bool:
    """Return whether the started tasks may finish the run with an effect that has no undo."""
    if not left or any(step.step_id not in progress.whole for step in left):
        return False
    has_undo = {step.undoes for step in run.steps}
    # While a request is pending, the step without an undo may already have ended.
    return bool(run.pending_stop) or any(step.runs_code and step.step_id not in has_undo for step in left)


def _outlives_stop(run: RunState) -> bool:
    """Return whether a stopped run must stay open, for its clean-up or its children, or in order to fail."""
    has_clean_up = any(step.is_open and step.is_clean_up for step in run.steps)
    has_children = any(step.is_child for step in run.running)
    return has_clean_up or has_children or run.has_timed_out or is_saga(run.steps)


def _predict_chain_stop(run: RunState) -> CancelOutcome | None:
    """Return whether a next run will or may be cancelled, or None if this run will have none anyway."""
    if not (run.chain and run.chain.repeat_step):
        return None
    if run.chain.has_next_input:
        return CancelOutcome.CANCELLED
    return CancelOutcome.PENDING if run.get_step(run.chain.repeat_step).is_open else None


def _predict_step_end(step: Step, progress: _Progress, spared: set[str]) -> Step:
    """Return an ordinary step as it will be after a stop, if the work that has started succeeds."""
    step_id = step.step_id
    completes = step_id in spared and not step.is_cancelling
    return replace(
        step,
        status=StepStatus.COMPLETED if completes else StepStatus.CANCELLED,
        has_results=step.has_results or step_id in progress.started,
        is_pivot=step.is_pivot or step_id in progress.passed_pivots | progress.running_pivots,
    )


def _predict_clean_up(run: RunState) -> list[str]:
    clean_up: list[str] = []
    while due := run.running or ready_steps(run):
        clean_up += (step.step_id for step in due)
        run = run.with_steps(replace(step, status=StepStatus.COMPLETED, has_results=True) for step in due)
    return clean_up


def _build_plan(action: CancelAction) -> CancelPlan:
    return CancelPlan(action, _OUTCOMES.get(action, CancelOutcome.CANCELLED))


def _sort_steps(run: RunState, step_ids: set[str]) -> list[str]:
    return [step.step_id for step in run.steps if step.step_id in step_ids]
