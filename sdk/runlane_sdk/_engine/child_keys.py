"""Decides what a child with `reuse` does about the latest run that has its key.

Source: `docs/concepts/workflows.md`, "Children with a key".
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane_sdk._engine.linked_runs import ChildOutcome
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.run_keys import INPUT_DIFFERS
from runlane_sdk._engine.step_graph import StepStatus

ENDLESS_WAIT: Final = "run.deadlock"


class Compensation(StrEnum):
    """How far the undo of an ancestor has taken back the work of an ended run."""

    NONE = "none"
    RUNNING = "running"
    UNKNOWN = "unknown"  # the undo has failed or was interrupted, or retention has deleted its record
    DONE = "done"


class KeyUse(StrEnum):
    START = "start"  # nothing of the earlier run stands, so a new child starts
    REUSE = "reuse"  # the job takes the earlier run's result
    WAIT = "wait"  # an ancestor of the earlier run is compensating it


@dataclass(frozen=True, slots=True)
class UndoAttempt:
    """The undo of a child step, in the parent or in one of its reruns."""

    status: StepStatus
    has_started: bool
    is_settled: bool
    is_partial: bool
    is_forced: bool


def judge_compensation(undos: Sequence[UndoAttempt], *, is_completed: bool, is_reused: bool) -> Compensation:
    """Return what these undos, oldest first, have done to a child.

    `is_reused` says that another run has taken its result. Only an undo that a person forces then touches it.
    """
    if is_completed:  # A partial undo takes back only the children that have failed.
        undos = [undo for undo in undos if not undo.is_partial]
    if is_reused and not any(undo.is_forced for undo in undos):
        return Compensation.NONE
    if any(undo.is_settled or undo.status is StepStatus.COMPLETED for undo in undos):
        return Compensation.DONE
    if any(undo.status is StepStatus.RUNNING for undo in undos):
        return Compensation.RUNNING
    return Compensation.UNKNOWN if any(undo.has_started for undo in undos) else Compensation.NONE


@dataclass(frozen=True, slots=True)
class KeyedRun:
    """The latest run with a child's key, after it has ended."""

    id: UUID
    key: str
    has_same_input: bool
    failure: ChildOutcome | None
    """None if it has completed."""
    compensation: Compensation
    lacks_result: bool = False
    """Whether retention has deleted the result that the parent needs."""


def decide_key_use(run: KeyedRun) -> KeyUse:
    """Decide how a child uses a key that only runs once.

    Raises:
        ApiError: The earlier run's work stands or may stand, but the child cannot take its result.
    """
    subject = f"Run '{run.id}' already has the key {run.key!r}"
    failure = run.failure
    if failure and (failure.owed_undos or failure.is_past_pivot):
        detail = f"{subject}, and has stopped half-way. Resolve or rerun it, and then rerun this parent."
        raise build_conflict(detail, "run.not_undone")
    if run.compensation is Compensation.DONE or (failure and not failure.may_have_effect):
        return KeyUse.START
    if run.compensation is Compensation.RUNNING:
        return KeyUse.WAIT
    if run.compensation is Compensation.UNKNOWN:
        detail = (
            f"{subject}, and its parent may have compensated it. Resolve that parent's pending compensation, "
            "and then rerun this one. If that parent is past its retention period, use a new key."
        )
        raise build_conflict(detail, "run.not_undone")
    if failure:
        detail = (
            f"{subject}. It did not complete, but may have had an effect. Rerun it or its parent, and then "
            "rerun this parent."
        )
        raise build_conflict(detail, "run.not_undone")
    if not run.has_same_input:
        raise build_conflict(f"{subject}, with another input. Give this child a new key.", INPUT_DIFFERS)
    if run.lacks_result:
        raise build_conflict(
            f"{subject}, but its result has expired. Give this child a new key.", "run.pruned"
        )
    return KeyUse.REUSE


@dataclass(frozen=True, slots=True)
class Wait:
    """An open run waits for the end of another."""

    run_id: UUID
    other_id: UUID
    places: int | None = None
    """Set if it waits for its turn, so that it only needs fewer than this many of those others to remain."""


def is_endless(waits: Sequence[Wait], awaited_id: UUID, parent_id: UUID) -> bool:
    """Return whether a run cannot end before a parent does, given all that it waits for, directly or not."""
    stuck = {parent_id}
    while awaited_id not in stuck:
        blocking = [wait for wait in waits if wait.other_id in stuck and wait.run_id not in stuck]
        taken = Counter(wait.run_id for wait in blocking if wait.places)
        if not (found := {wait.run_id for wait in blocking if taken[wait.run_id] >= (wait.places or 0)}):
            return False
        stuck |= found
    return True


def describe_running_undo(run_id: UUID, key: str) -> str:
    return f"Run '{run_id}' has the key {key!r}, and its parent is compensating it. Start again after that."


def describe_endless_wait(awaited_id: UUID) -> str:
    return (
        f"It would have to wait for run '{awaited_id}', which cannot end before this parent does. Give the "
        "workflows different keys, and do not let them call each other."
    )


def describe_expired_wait() -> str:
    return "The child workflow timed out while it was waiting for another run with its key."
