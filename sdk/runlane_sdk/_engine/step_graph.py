"""A run's steps as a graph, and what follows from their statuses alone, such as which undos are owed.

A *saga* is a run with an undo step or a pivot.

Source: `docs/concepts/workflows.md`.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from typing import Final
from uuid import UUID


class StepStatus(StrEnum):
    """The status of a step."""

    WAITING = "waiting"  # a dependency has not ended
    RUNNING = "running"  # its jobs are being admitted or executed
    COMPLETED = "completed"  # all jobs ended, with failures within the tolerance
    FAILED = "failed"  # too many of its jobs failed
    SKIPPED = "skipped"  # a dependency did not complete, `if` or `undoes` did not apply, or it raised Skip
    CANCELLED = "cancelled"  # it, its run or too many of its jobs were cancelled, or its saga stopped


class RunVerb(StrEnum):
    """An action that changes a run's status."""

    START = "start"
    COMPLETE = "complete"
    FAIL = "fail"
    CANCEL = "cancel"


UNSUCCESSFUL: Final = frozenset({StepStatus.FAILED, StepStatus.CANCELLED})

WORKFLOW_TOOLSET: Final = "workflow"
"""The toolset and the category of each `WorkflowTool`."""
TASK_PREFIX: Final = "task:"
VALIDATION_STEP: Final = "validate-input"
"""The step that the SDK adds before all others, if none of those can run the input's validators."""
INVENTORY_SUBJECTS: Final = ("host", "service", "finding")
"""The values of `for_each` that do not name a step."""

SKIPPED_AFTER_EFFECT: Final = (
    "The task raised Skip, but an earlier attempt may have had its effect. If so, return its result."
)
"""The error of a job for which `refuses_skip` holds."""


class WorkflowTool(StrEnum):
    """The tools of the steps that need no scan worker."""

    TASK = "task"
    WAIT = "wait"
    APPROVAL = "approval"
    RECEIVE = "receive"
    CHILD = "child"
    RETEST = "retest"


WORKFLOW_TOOLS: Final = frozenset(WorkflowTool)


class Condition(StrEnum):
    """When a step runs. Its *upstream* steps are those that it needs, directly or not."""

    SUCCESS = "success"  # the steps that it needs have completed, and none upstream failed or was cancelled
    ANY = "any"  # a join: like `success`, but all except one of the steps that it needs may be skipped
    FAILURE = "failure"  # all upstream steps have ended, and one has failed
    ALWAYS = "always"  # all upstream steps have ended
    UNDO = "undo"  # the one step that it needs may have had an effect, and the run cannot complete


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a run, as a node in the graph of dependencies between steps."""

    step_id: str
    tool_id: str
    status: StepStatus
    needs: tuple[str, ...] = ()
    tolerance: str | None = None
    is_admitted: bool = False
    jobs_total: int = 0
    condition: Condition = Condition.SUCCESS
    task: str | None = None
    is_flowing: bool = False
    """Whether earlier steps are still passing hosts on to it."""
    is_cancelling: bool = False
    """Whether it was cancelled, and only waits for the jobs that had started."""
    has_results: bool = False
    """Whether a job has completed that it does not keep from an earlier run, or whether it was sent a value.

    Loaded only in a saga. For a pivot, earlier runs count too, here and in `has_unknown_outcome`.
    """
    copied_from: UUID | None = None
    """The earlier run that executed the step, if this run does not repeat it."""
    for_each: str | None = None
    has_unknown_outcome: bool = False
    """Whether a job that did not complete may have had its effect. Loaded only in a saga."""
    has_failed_jobs: bool = False
    """Whether a job of its task or child has failed or was cancelled. Loaded only with a tolerance."""
    handles_unknown: bool = False
    """Whether it is an undo that may run for a job whose outcome is unknown."""
    is_settled: bool = False
    """Whether a person has settled this owed undo, or has recorded the unknown outcome of this pivot."""
    is_premature: bool = False
    """Whether it is an undo with a job that began before a late success of the task that it reverses."""
    is_resumed: bool = False
    """Whether it keeps the finished jobs of an earlier run. An undo does so when a person runs it."""
    is_pivot: bool = False
    """Whether it is a point of no return. A child step becomes one when a child passes its own pivot."""
    is_partial: bool = False
    """Whether it is an undo that takes back only its step's leftovers, in a run that completes."""
    unless: str | None = None
    """The step whose end calls this one off."""
    undoes_unread: bool = False
    """Whether it is an undo that has taken over values which its chain has not read."""
    is_contested: bool = False
    """Whether it is an undo that has left a child alone, because another run has reused its result."""
    is_unanswered: bool = False
    """Whether it is a child step that has failed only because children were refused, or waited in vain."""
    has_refused_children: bool = False
    """Whether its children have ended, and each that has failed was not given an approval."""
    duration_s: float | None = field(default=None, compare=False)
    """The time from its start to its end, for display. No rule depends on it."""

    @property
    def has_tolerated_failures(self) -> bool:
        return self.has_failed_jobs and self.status is StepStatus.COMPLETED

    @property
    def is_stopped_at_work(self) -> bool:
        """For a failed or cancelled step, whether it had begun to do work, as opposed to waiting."""
        if self.tool_id == WorkflowTool.WAIT:  # A timer fails only if it was given no valid time.
            return self.status is StepStatus.FAILED
        has_begun = self.status is StepStatus.FAILED or self.jobs_total > 0
        return has_begun and (self.runs_code or self.is_scan) and not self.is_unanswered

    @property
    def is_open(self) -> bool:
        return self.status in (StepStatus.WAITING, StepStatus.RUNNING)

    @property
    def is_clean_up(self) -> bool:
        """Whether it has `if: failure`, `if: always` or `undoes`. Any other step is *ordinary*."""
        return self.condition not in (Condition.SUCCESS, Condition.ANY)

    @property
    def is_approval(self) -> bool:
        return self.tool_id == WorkflowTool.APPROVAL

    @property
    def is_refused(self) -> bool:
        return self.status is StepStatus.FAILED and (self.is_approval or self.has_refused_children)

    @property
    def is_receive(self) -> bool:
        return self.tool_id == WorkflowTool.RECEIVE

    @property
    def is_child(self) -> bool:
        return self.tool_id == WorkflowTool.CHILD

    @property
    def runs_code(self) -> bool:
        """Whether it is a task or a child workflow, whose jobs can have effects and return results."""
        return bool(self.task) or self.is_child

    @property
    def undoes(self) -> str | None:
        return self.needs[0] if self.condition is Condition.UNDO else None

    @property
    def has_effect(self) -> bool:
        """Whether it has had an effect, or may have."""
        if self.is_receive or self.is_pivot:
            return self.has_results or self.has_unknown_outcome
        # With a tolerance, kept jobs or a reused child, a step can complete without any work of its own.
        is_own = self.tolerance is None and not (self.is_resumed or self.is_child)
        is_whole = self.status is StepStatus.COMPLETED and is_own
        return is_whole or self.has_results or self.has_unknown_outcome

    @property
    def is_done(self) -> bool:
        """Whether it has had its whole effect. A value counts as soon as it has arrived."""
        return self.status is StepStatus.COMPLETED or (self.is_receive and self.has_results)

    @property
    def has_leftovers(self) -> bool:
        """Whether it has a tolerated job with an unknown outcome, or a value that no step has used."""
        is_unused = self.is_receive and self.has_results and self.status is StepStatus.SKIPPED
        return is_unused or self.has_unknown_outcome

    @property
    def is_scan(self) -> bool:
        return self.tool_id not in WORKFLOW_TOOLS

    @property
    def passes_hosts_on(self) -> bool:
        """Whether later steps may start before it ends. Without a tolerance, its last job could fail it."""
        return self.is_scan and self.tolerance is not None

    @property
    def run(self) -> str:
        """The tool, or `task:NAME`."""
        return f"{TASK_PREFIX}{self.task}" if self.task else self.tool_id

    def is_older_than(self, other: "Step") -> bool:
        """Return whether its outcome comes from an earlier run than that of `other`.

        A payment that was copied below an approval, for example, stands even if that is refused this time.
        """
        return bool(self.copied_from and (not other.copied_from or self.copied_from < other.copied_from))


@dataclass(frozen=True, slots=True)
class StepCounts:
    """A step's job counts. `live` jobs are pending or in progress."""

    total: int = 0
    live: int = 0
    failed: int = 0
    cancelled: int = 0
    """Cancelled jobs, except the scan jobs that an exclusion cancelled."""
    declined: int = 0
    """Jobs that were skipped because their task raised `Skip`, they had no element or were called off."""
    is_intolerable: bool = False
    """Whether `for_each` got no list, or a child has left work for a person. No tolerance covers these."""


def find_upstream(needs: Mapping[str, Sequence[str]], step_id: str) -> set[str]:
    """Return the steps that a step needs, directly or not. `needs` has the direct ones of every step."""
    found: set[str] = set()
    latest = {step_id}
    while latest := {need for each in latest for need in needs[each]} - found:
        found |= latest
    return found


def order_by_needs(needs: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the step ids in their order, except that each comes after those that it needs.

    A step's `position` is not enough, because `jsonb` does not keep the order of a saved definition's steps.
    """
    left = dict(needs)
    ordered = []
    while left:
        ready = next(step_id for step_id, needed in left.items() if left.keys().isdisjoint(needed))
        ordered.append(ready)
        del left[ready]
    return ordered


def map_upstream(steps: Sequence[Step], of: Sequence[Step]) -> dict[str, set[str]]:
    above = _map_all_upstream(tuple((step.step_id, tuple(step.needs)) for step in steps))
    return {step.step_id: set(above[step.step_id]) for step in of}


@lru_cache(64)
def _map_all_upstream(edges: tuple[tuple[str, tuple[str, ...]], ...]) -> dict[str, set[str]]:
    """Cached, because every decision needs it, and all runs of a workflow have the same edges."""
    needs = dict(edges)
    return {step_id: find_upstream(needs, step_id) for step_id in needs}


def is_saga(steps: Sequence[Step]) -> bool:
    return any(step.undoes or step.is_pivot for step in steps)


def is_called_off(step: Step, steps: Iterable[Step]) -> bool:
    """Return whether the step in its `unless` has ended, in whichever way."""
    return any(each.step_id == step.unless and not each.is_open for each in steps)


def is_past_pivot(steps: Sequence[Step]) -> bool:
    """Return whether a pivot has taken effect or may have, in this run or in one that it repeats."""
    return any(step.is_pivot and step.has_effect for step in steps)


def list_undone(steps: Sequence[Step], *, partly: bool = False) -> set[str]:
    """Return the steps that were undone whole or, with `partly`, those whose leftovers were."""
    finished = (step for step in steps if step.status is StepStatus.COMPLETED or step.is_settled)
    return {step.undoes for step in finished if step.undoes and step.is_partial == partly}


def can_complete(steps: Sequence[Step]) -> bool:
    steps = [step for step in steps if not step.is_partial]
    if list_undone(steps) or any(step.undoes and step.is_resumed for step in steps):
        return False
    return not any(step.status in UNSUCCESSFUL or step.is_cancelling for step in steps)


def list_reactions(steps: Sequence[Step]) -> set[str]:
    """Return the clean-up tasks that ran after a failure or a cancellation. A rerun decides on them anew."""
    clean_up = [step for step in steps if step.runs_code and step.is_clean_up and not step.undoes]
    above = map_upstream(steps, clean_up)
    failures = [step for step in steps if step.status in UNSUCCESSFUL]
    return {
        step.step_id
        for step in clean_up
        if any(each.step_id in above[step.step_id] and not step.is_older_than(each) for each in failures)
    }


def _list_protected(steps: Sequence[Step]) -> list[Step]:
    """Return the undos that a pivot keeps from running: those of done steps, until a person runs them."""
    done = {step.step_id for step in steps if step.is_done and step.has_effect}
    return [step for step in steps if step.undoes in done and not (step.is_resumed or step.is_partial)]


def list_undos_to_hold(steps: Sequence[Step]) -> list[Step]:
    """Return the undos to cancel instead of starting them, once a run has stopped past a pivot."""
    if can_complete(steps) or not is_past_pivot(steps) or any(s.is_open and not s.undoes for s in steps):
        return []
    return [step for step in _list_protected(steps) if step.status is StepStatus.WAITING]


def list_incomplete(steps: Sequence[Step]) -> set[str]:
    """Return the steps with tolerated failures, and the fan-outs that lacked the elements of those jobs."""
    others = [step for step in steps if not step.undoes]
    found = {step.step_id for step in others if step.has_tolerated_failures}
    while added := {step.step_id for step in others if step.for_each in found} - found:
        found |= added
    return found


@dataclass(frozen=True, slots=True)
class LooseEnds:
    """What an ended run leaves to a person, as lists of step ids."""

    owed_undos: list[str]
    """The undos that failed, were cancelled or came too early, although their steps may have an effect."""
    held_undos: list[str]
    """The owed undos that a pivot has held back. A rerun that completes the run cancels these debts."""
    unknown_pivots: list[str]
    """The pivots that may or may not have taken effect. Within a tolerance, the run still completes.

    A child step is never among them. Its pivot is listed, and settled, in the child that has run it.
    """

    def hold_undos(self) -> "LooseEnds":
        return LooseEnds(self.owed_undos, self.owed_undos, self.unknown_pivots)

    def limit_to(self, step_ids: Collection[str]) -> "LooseEnds":
        lists = (self.owed_undos, self.held_undos, self.unknown_pivots)
        return LooseEnds(*([step_id for step_id in each if step_id in step_ids] for each in lists))


def find_loose_ends(steps: Sequence[Step]) -> LooseEnds:
    standing = {step.step_id for step in steps if step.has_effect}
    standing.update(step.needs[0] for step in steps if step.undoes_unread)
    unfinished = (step for step in steps if step.status in UNSUCCESSFUL or step.is_premature)
    owed = [step.step_id for step in unfinished if step.undoes in standing and not step.is_settled]
    held = []
    # A person who has recorded that the pivot had no effect still chooses between going on and compensating.
    if any(step.is_pivot and (step.has_effect or step.is_settled) for step in steps):
        reactions = list_reactions(steps)
        held = [s.step_id for s in _list_protected(steps) if s.step_id in owed and s.undoes not in reactions]
    unknown = [s.step_id for s in steps if s.is_pivot and s.has_unknown_outcome and not s.is_child]
    return LooseEnds(owed, held, unknown)


def refuses_skip(*, may_have_effect: bool, is_pivot: bool, has_undo: bool) -> bool:
    """Return whether a job whose task has raised `Skip` fails instead, so that no effect is forgotten.

    Args:
        may_have_effect: Whether an earlier attempt of the task may have had an effect.
    """
    return may_have_effect and (is_pivot or has_undo)


def tolerated_failures(tolerance: str | None, total: int) -> int:
    """Return how many of `total` jobs may fail. Percentages round down: "10%" of 19 jobs is one."""
    if not tolerance:
        return 0
    if tolerance.endswith("%"):
        return math.floor(total * float(tolerance[:-1]) / 100)
    return int(tolerance)


def decide_step_end(step: Step, counts: StepCounts) -> StepStatus | None:
    """Return the status with which a running step ends, or None if it is not over yet.

    A step is over when all its jobs have been created and have ended. A step without jobs completes. If all
    its jobs were cancelled, the step is cancelled too, so that the steps that depend on it do not start.
    If they all declined to run, it is skipped, with the same effect. An undo with nothing to do completes,
    so that a rerun repeats its step.

    A task step's cancelled jobs count against its tolerance. An undo has none.
    """
    if step.status is not StepStatus.RUNNING or not step.is_admitted or counts.live:
        return None
    if counts.is_intolerable:
        return StepStatus.FAILED
    if step.is_cancelling or (counts.cancelled and counts.cancelled == counts.total):
        return StepStatus.CANCELLED
    if counts.declined and counts.declined == counts.total and step.condition is not Condition.UNDO:
        return StepStatus.SKIPPED
    if exceeds_tolerance(step, counts):
        return StepStatus.CANCELLED if counts.cancelled and not counts.failed else StepStatus.FAILED
    return StepStatus.COMPLETED


def exceeds_tolerance(step: Step, counts: StepCounts) -> bool:
    """Return whether so many jobs of a step have ended badly that it can no longer complete."""
    tolerance = None if step.condition is Condition.UNDO else step.tolerance
    if tolerance and tolerance.endswith("%") and not step.is_admitted:  # The total may yet grow.
        return False
    cancelled = 0 if step.is_scan else counts.cancelled
    return counts.failed + cancelled > tolerated_failures(tolerance, counts.total)
