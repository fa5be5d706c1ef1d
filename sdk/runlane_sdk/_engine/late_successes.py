"""Decides what a run reopens when an attempt that was given up reports a success.

Source: `docs/concepts/workflows.md`, "Late successes".
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from uuid import UUID

from runlane_sdk._engine.run_state import RunState
from runlane_sdk._engine.step_graph import LooseEnds, Step


@dataclass(frozen=True, slots=True)
class LateEffect:
    """A job whose effect has come late: that of the task, or an ancestor's job for the child with it."""

    job_id: UUID
    run_id: UUID
    step_id: str
    seed: UUID
    identity: str
    is_pivot: bool = False
    is_undo: bool = False
    is_live: bool = False
    has_undo: bool = False


@dataclass(frozen=True, slots=True)
class KeyOutcomes:
    """How the jobs with one idempotency key have ended, in all reruns."""

    has_completed: bool
    is_unknown: bool


@dataclass(frozen=True, slots=True)
class Reopening:
    """What one run has to decide again about a late effect."""

    pivot: str | None
    """The pivot whose job has an unknown outcome again."""
    undo: Step | None
    """The undo that loses its settlement, and whose jobs are premature if they began before the success."""

    @property
    def step_ids(self) -> list[str]:
        return [step_id for step_id in (self.pivot, self.undo and self.undo.step_id) if step_id]


def list_affected(effects: Sequence[LateEffect]) -> list[LateEffect]:
    """Select the jobs to look at from the task's job and those of its run's ancestors, nearest first.

    An ordinary task concerns only the nearest step with an undo. A pivot concerns all ancestors.
    """
    # While the job is unfinished, nothing has been decided about it, and its undo is yet to begin.
    if not effects or effects[0].is_live or effects[0].is_undo:
        return []
    if effects[0].is_pivot:
        return [each for each in effects if each.has_undo or each.is_pivot]
    return [replace(each, is_pivot=False) for each in effects if each.has_undo][:1]


def plan_reopening(effect: LateEffect, outcomes: KeyOutcomes, steps: Sequence[Step]) -> Reopening:
    """Decide about one of `list_affected`. `steps` are those of the last rerun that has the job's key."""
    is_open_pivot = effect.is_pivot and not (effect.is_live or outcomes.has_completed)
    pivot = effect.step_id if is_open_pivot else None
    undo = next((step for step in steps if step.undoes == effect.step_id), None)
    if undo and (is_open_pivot or outcomes.is_unknown or (outcomes.has_completed and not undo.is_partial)):
        return Reopening(pivot, undo)
    return Reopening(pivot, None)


def reopen_loose_ends(run: RunState, reopening: Reopening, stored: LooseEnds, *, is_open: bool) -> LooseEnds:
    """Return what a run leaves to a person, given its state after the reopening and its `stored` lists.

    An open run derives its lists when it ends. Until then they change only if it has a successor.
    """
    if run.retained_steps is None:
        return stored if is_open else run.loose_ends
    loose = replace(run, retained_steps=[*run.retained_steps, *reopening.step_ids]).loose_ends
    if not is_open:
        return loose
    owed = list(dict.fromkeys([*stored.owed_undos, *loose.owed_undos]))
    return LooseEnds(owed, stored.held_undos, loose.unknown_pivots)


def describe_new_debts(effect: LateEffect, before: LooseEnds, after: LooseEnds) -> str | None:
    """Return the reason of the alert, or None if the run leaves nothing more to a person than before."""
    reasons = []
    if pivots := [each for each in after.unknown_pivots if each not in before.unknown_pivots]:
        reasons.append(f"Record the outcome of this pivot again: {', '.join(pivots)}.")
    if undos := [each for each in after.owed_undos if each not in before.owed_undos]:
        reasons.append(f"Its effect may stand, so run or settle this undo: {', '.join(undos)}.")
    if not reasons:
        return None
    return " ".join([f"A task of step {effect.step_id} succeeded after it was given up.", *reasons])
