"""Decides how a run moves forward: which steps end, are skipped, stop or start, and how the run ends.

An engine repeats three things until a plan says that it is the last:

1. It brings jobs up to date with their tasks, and with the timers and children of `list_waits`.
2. It loads the `RunState`, which must be a `StopState` while a request to stop is pending.
3. It applies `plan_advance`, and creates the jobs of the steps that have started.

Source: `docs/concepts/workflows.md`, "Advancing a run".
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from runlane_sdk._engine.cancellation import (
    CancelAction,
    CancelPlan,
    StepStop,
    is_stopping,
    plan_cancellation,
    plan_withdrawal,
)
from runlane_sdk._engine.run_state import ChainState, RunState, StopState, decide_run_end
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import (
    LooseEnds,
    RunVerb,
    Step,
    StepStatus,
    decide_step_end,
)
from runlane_sdk._engine.unread_values import list_value_undos, spares_restarts


class NextRun(StrEnum):
    """What becomes of the next run of a chain, when a run has returned its input and can complete."""

    START = "start"  # if that is refused, the current run stays open
    CANCEL = "cancel"  # it is stored as cancelled, so that a rerun can still take up its input
    TIME_OUT = "time_out"  # likewise, and it counts as timed out
    HOLD = "hold"  # the current run stays open until its pause ends
    PAUSE = "pause"  # likewise, after the chain has been paused for exceeding its `burst`


@dataclass(frozen=True, slots=True)
class RunEnd:
    verb: RunVerb
    loose_ends: LooseEnds
    next_run: NextRun | None = None


@dataclass(frozen=True, slots=True)
class ValueUndo:
    """An undo that takes over the unread values of its `receive` step, so that no run can read them."""

    undo_id: str
    step_id: str
    spares_restarts: bool
    """Whether the values that are to start a new chain stay in the queue."""


@dataclass(frozen=True, slots=True)
class AdvancePlan:
    """The changes to make to a run, in the order of these fields. A plan that stops steps starts none."""

    after: RunState
    """The run with the changes of `ended`, `skipped` and `started`."""
    is_last: bool
    """Whether the run now has to wait, unless a job ends. Otherwise the engine loads it again."""
    ended: Sequence[Step] = ()
    """The steps whose jobs have all ended, each with its new status."""
    skipped: Sequence[Step] = ()
    cancellation: CancelPlan | None = None
    """The decision about the pending request to stop."""
    withdrawn: Sequence[StepStop] = ()
    value_undos: Sequence[ValueUndo] = ()
    started: Sequence[Step] = ()
    unadmitted: Sequence[Step] = ()
    """The steps that were already running, and still lack jobs."""
    end: RunEnd | None = None


def plan_advance(run: RunState) -> AdvancePlan:
    """Decide every change to a run that follows from its state."""
    ended = _end_steps(run)
    run = replace(run.with_steps(ended), counts={})
    skipped: list[Step] = []
    while unreachable := unreachable_steps(run):
        skipped += (replace(step, status=StepStatus.SKIPPED) for step in unreachable)
        run = run.with_steps(skipped)
    plan = AdvancePlan(run, is_last=False, ended=ended, skipped=skipped)
    if (ended or skipped) and _needs_new_facts(run):
        return plan
    if run.pending_stop:
        if not isinstance(run, StopState):
            raise TypeError("A run with a pending request to stop must be loaded as a StopState.")
        cancellation = plan_cancellation(run, run.pending_stop)
        if cancellation.action is not CancelAction.DEFER:
            return replace(plan, cancellation=cancellation)
    if withdrawn := plan_withdrawal(run):
        return replace(plan, withdrawn=withdrawn)
    ready = [] if run.lacks_exposures else ready_steps(run)
    taking = list_value_undos(run)
    started = [
        replace(step, status=StepStatus.RUNNING, undoes_unread=step.undoes_unread or step.step_id in taking)
        for step in ready
    ]
    return replace(
        plan,
        after=run.with_steps(started),
        is_last=all(step.task for step in started),  # Any other step may be over as soon as it has started.
        value_undos=[
            ValueUndo(step.step_id, step.needs[0], spares_restarts(run, step.step_id))
            for step in started
            if step.step_id in taking
        ],
        started=started,
        unadmitted=[step for step in run.running if not (step.is_admitted or step.is_flowing)],
        end=_end_run(run),
    )


def list_waits(run: RunState) -> list[Step]:
    """Return the running steps that wait for a time, a person, a value or children, in the order to check.

    Those with `unless` come last, and only when no step is about to end. If a reply and the time for its
    reminder are both due, no reminder is then sent.
    """
    waits = [
        step
        for step in run.running
        if step.is_admitted and not (step.task or step.is_scan or step.step_id in run.counts)
    ]
    last = [] if run.counts else [step for step in waits if step.unless]
    return [step for step in waits if not step.unless] + last


def reads_exposures(run: RunState) -> bool:
    """Return whether a run that scans is about to start a task or to end, so that it needs `lacks_exposures`.

    Tasks and the report of an ended run must see the exposures of the scans before them.
    """
    if not any(step.is_scan for step in run.steps):
        return False
    return any(step.runs_code for step in ready_steps(run)) or not (run.has_open_steps or run.has_batches)


def _end_steps(run: RunState) -> list[Step]:
    return [
        replace(step, status=status)
        for step in run.steps
        if step.step_id in run.counts and (status := decide_step_end(step, run.counts[step.step_id]))
    ]


def _needs_new_facts(run: RunState) -> bool:
    """Return whether what comes next depends on facts that the end of a step changes, or makes necessary."""
    may_call_off = any(step.unless for step in run.running)
    may_repeat = run.chain is not None and not run.has_open_steps
    return may_call_off or may_repeat or run.is_queued or is_stopping(run) or reads_exposures(run)


def _end_run(run: RunState) -> RunEnd | None:
    if run.has_batches or run.lacks_exposures or not (verb := decide_run_end(run)):
        return None
    next_run = _decide_next_run(run.chain) if run.chain and verb is RunVerb.COMPLETE else None
    return RunEnd(verb, run.loose_ends, next_run)


def _decide_next_run(chain: ChainState) -> NextRun | None:
    if not chain.has_next_input:
        return None
    if chain.is_cancelled:
        return NextRun.CANCEL
    if chain.is_expired:
        return NextRun.TIME_OUT
    if chain.is_paused:
        return NextRun.HOLD
    is_runaway = not chain.has_waited and chain.burst_length >= chain.max_burst
    return NextRun.PAUSE if is_runaway else NextRun.START
