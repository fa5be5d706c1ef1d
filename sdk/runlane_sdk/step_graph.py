"""Pure rules for a run's step graph, which the server and the test runner share.

They decide which steps start, are skipped or are withdrawn, what a cancellation spares, which undos are owed,
and how steps and runs end. A *saga* is a run with an undo step.

Source: `docs/adr/0048-rerun-and-undo-on-the-whole-graph.md` and `docs/adr/0054-fail-workflows-safely.md`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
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


class StepVerb(StrEnum):
    """An action that changes a step's status."""

    OPEN = "open"
    COMPLETE = "complete"
    FAIL = "fail"
    SKIP = "skip"
    DECLINE = "decline"  # every job's task raised Skip, or had no element
    CANCEL = "cancel"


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
INVENTORY_SUBJECTS: Final = ("host", "service", "finding")
"""The values of `for_each` that do not name a step."""

SKIPPED_AFTER_EFFECT: Final = (
    "The task raised Skip, but an earlier attempt may have had its effect. If so, return its result."
)
"""In a step with an undo, such a job fails. Otherwise the run could complete with half of its effects."""


class WorkflowTool(StrEnum):
    """The tools of the steps that need no scan worker."""

    TASK = "task"
    WAIT = "wait"
    APPROVAL = "approval"
    RECEIVE = "receive"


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
    """Whether a job has completed that it does not keep from an earlier run. Loaded only in a saga."""
    copied_from: UUID | None = None
    """The earlier run that executed the step, if this run does not repeat it."""
    is_overdue: bool = False
    """Whether its run has timed out. Being cancelled then counts as failing."""
    for_each: str | None = None
    has_unknown_outcome: bool = False
    """Whether a job that did not complete may have had its effect. Loaded only in a saga."""
    has_tolerated_failures: bool = False
    """Whether it is a task step that has completed, although some of its jobs failed or were cancelled."""
    handles_unknown: bool = False
    """Whether it is an undo that may run for a job whose outcome is unknown."""
    is_settled: bool = False
    """Whether it is an undo that was owed until a person settled it."""
    is_resumed: bool = False
    """Whether it keeps the finished jobs of an earlier run."""

    @property
    def has_failed(self) -> bool:
        return self.status is StepStatus.FAILED or (self.is_overdue and self.status is StepStatus.CANCELLED)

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
    def undoes(self) -> str | None:
        return self.needs[0] if self.condition is Condition.UNDO else None

    @property
    def has_effect(self) -> bool:
        """Whether there may be something to undo."""
        # With a tolerance or with kept jobs, a step can complete although no task of its own did.
        is_whole = self.status is StepStatus.COMPLETED and self.tolerance is None and not self.is_resumed
        return is_whole or self.has_results or self.has_unknown_outcome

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


@dataclass(frozen=True, slots=True)
class StepCounts:
    """A step's job counts. `live` jobs are pending or in progress."""

    total: int = 0
    live: int = 0
    failed: int = 0
    cancelled: int = 0
    """Cancelled jobs, except the scan jobs that an exclusion cancelled."""
    declined: int = 0
    """Jobs that were skipped because their task raised `Skip`, or because they had no element."""
    has_no_list: bool = False
    """Whether `for_each` got no list, which no tolerance covers."""


def find_upstream(needs: Mapping[str, Sequence[str]], step_id: str) -> set[str]:
    """Return the steps that a step needs, directly or not. `needs` has the direct ones of every step."""
    found: set[str] = set()
    latest = {step_id}
    while latest := {need for each in latest for need in needs[each]} - found:
        found |= latest
    return found


def map_upstream(steps: Sequence[Step], of: Sequence[Step]) -> dict[str, set[str]]:
    needs = {step.step_id: step.needs for step in steps}
    return {step.step_id: find_upstream(needs, step.step_id) for step in of}


def is_saga(steps: Sequence[Step]) -> bool:
    return any(step.undoes for step in steps)


def list_undone(steps: Sequence[Step]) -> set[str]:
    return {s.undoes for s in steps if s.undoes and (s.status is StepStatus.COMPLETED or s.is_settled)}


def can_complete(steps: Sequence[Step]) -> bool:
    if list_undone(steps) or any(step.undoes and step.is_resumed for step in steps):
        return False
    return not any(step.status in UNSUCCESSFUL or step.is_cancelling for step in steps)


def list_incomplete(steps: Sequence[Step]) -> set[str]:
    """Return the steps with tolerated failures, and the fan-outs that lacked the elements of those jobs."""
    others = [step for step in steps if not step.undoes]
    found = {step.step_id for step in others if step.has_tolerated_failures}
    while added := {step.step_id for step in others if step.for_each in found} - found:
        found |= added
    return found


class _Starts:
    """Decides whether each waiting step starts now or never."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps = {step.step_id: step for step in steps}
        self._above = map_upstream(steps, steps)
        self._can_complete = can_complete(steps)
        self._is_stopping = is_saga(steps) and not self._can_complete
        self._unapproved: set[str] = set()
        """The skipped approvals, and the steps below them down to a join that another branch has reached."""

    def decide(self) -> dict[str, bool]:
        """Omit the steps that have to wait, and those that are to be withdrawn."""
        starts = {}
        upstream_first = sorted(self._steps.values(), key=lambda step: len(self._above[step.step_id]))
        for step in upstream_first:
            if step.status is StepStatus.WAITING and not step.undoes:
                if self._is_unreachable(step):
                    starts[step.step_id] = False
                    self._steps[step.step_id] = replace(step, status=StepStatus.SKIPPED)
                elif self._has_upstream_ended(step) and (step.is_clean_up or not self._is_stopping):
                    starts[step.step_id] = True
            if self._lacks_approval(self._steps[step.step_id]):
                self._unapproved.add(step.step_id)
        return starts | self._decide_undos()

    def _upstream(self, step: Step) -> list[Step]:
        return [self._steps[each] for each in self._above[step.step_id]]

    def _has_upstream_ended(self, step: Step) -> bool:
        return not any(each.is_open for each in self._upstream(step))

    def _is_unreachable(self, step: Step) -> bool:
        upstream = self._upstream(step)
        if step.condition is Condition.ALWAYS:
            return False
        if step.condition is Condition.FAILURE:
            return self._has_upstream_ended(step) and not any(each.has_failed for each in upstream)
        if any(each.status in UNSUCCESSFUL for each in upstream):
            return True
        if step.condition is Condition.ANY:
            return not self._has_branch(step) or any(map(self._is_skipped_by_failure, upstream))
        return not all(map(self._is_passable, step.needs))

    def _is_passable(self, step_id: str) -> bool:
        return self._steps[step_id].status is not StepStatus.SKIPPED and step_id not in self._unapproved

    def _has_branch(self, join: Step) -> bool:
        return any(map(self._is_passable, join.needs))

    def _lacks_approval(self, step: Step) -> bool:
        is_skipped = step.status is StepStatus.SKIPPED
        if step.is_approval and is_skipped:
            return True
        if step.condition is Condition.ANY and not is_skipped and self._has_branch(step):
            return False
        return not self._unapproved.isdisjoint(step.needs)

    def _is_skipped_by_failure(self, step: Step) -> bool:
        """Return whether an approval was skipped by a fan-out that lacked the elements of failed jobs.

        Nobody has decided that these elements need no approval, so this is no branch that was not taken.
        """
        if not (step.is_approval and step.status is StepStatus.SKIPPED):
            return False
        incomplete = list_incomplete(list(self._steps.values()))
        return any(s.status is StepStatus.SKIPPED and s.step_id in incomplete for s in self._upstream(step))

    def _decide_undos(self) -> dict[str, bool]:
        steps = self._steps.values()
        if any(step.is_open for step in steps if not step.undoes):
            return {}  # Until then, the run may yet fail, and a step may yet use what would be undone.
        undos = {step.undoes: step for step in steps if step.undoes and step.is_open}
        due = {key for key in undos if self._steps[key].has_effect and not self._can_complete}
        starts = {}
        for key, undo in undos.items():
            must_wait = key in due and any(key in self._above[other] for other in due)
            if undo.status is StepStatus.WAITING and not must_wait:
                starts[undo.step_id] = key in due
        return starts


def ready_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the waiting steps whose `Condition` holds, in the order they were defined."""
    starts = _Starts(steps).decide()
    return [step for step in steps if starts.get(step.step_id)]


def unreachable_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the waiting steps whose `Condition` can no longer hold."""
    starts = _Starts(steps).decide()
    return [step for step in steps if starts.get(step.step_id) is False]


def withdrawn_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the open ordinary steps of a saga that cannot complete. Only their started tasks may finish."""
    if not is_saga(steps) or can_complete(steps):
        return []
    return [step for step in steps if step.is_open and not step.is_clean_up and not step.is_cancelling]


def owed_undos(steps: Sequence[Step]) -> list[str]:
    """Return the undo steps that failed or were cancelled, although their steps may have had an effect."""
    standing = {step.step_id for step in steps if step.has_effect} - list_undone(steps)
    return [step.step_id for step in steps if step.undoes in standing and step.status in UNSUCCESSFUL]


@dataclass(frozen=True, slots=True)
class CancelPlan:
    """What cancelling a run does to its steps."""

    cancelled: list[str]
    clean_up: list[str]
    """The clean-up steps that run to their end, in order, provided that nothing more fails."""
    is_too_late: bool
    """Whether the run can complete all the same, because only clean-up steps are left."""


def plan_cancellation(steps: Sequence[Step]) -> CancelPlan:
    """Decide which steps a cancellation of the run stops, and which it spares."""
    stopped = [step for step in steps if step.is_open and not step.is_clean_up]
    future = {step.step_id: step for step in steps} | {
        s.step_id: replace(s, status=StepStatus.CANCELLED, has_results=s.status is StepStatus.RUNNING)
        for s in stopped
    }
    clean_up: list[str] = []
    while due := [s for s in future.values() if s.status is StepStatus.RUNNING] or ready_steps(
        list(future.values())
    ):
        clean_up += (step.step_id for step in due)
        future |= {step.step_id: replace(step, status=StepStatus.COMPLETED) for step in due}
    cancelled = [step.step_id for step in stopped if not step.is_cancelling]
    is_too_late = not stopped and can_complete(steps) and any(step.is_clean_up for step in steps)
    return CancelPlan(cancelled, clean_up, is_too_late)


def tolerated_failures(tolerance: str | None, total: int) -> int:
    """Return how many of `total` jobs may fail. Percentages round down: "10%" of 19 jobs is one."""
    if not tolerance:
        return 0
    if tolerance.endswith("%"):
        return math.floor(total * float(tolerance[:-1]) / 100)
    return int(tolerance)


def decide_step_end(step: Step, counts: StepCounts) -> StepVerb | None:
    """Decide whether a running step completes, fails or is cancelled. Return None if it is not over yet.

    A step is over when all its jobs have been created and have ended. A step without jobs completes. If all
    its jobs were cancelled, the step is cancelled too, so that the steps that depend on it do not start.
    If they all declined to run, it is skipped, with the same effect. An undo with nothing to do completes,
    so that a rerun repeats its step.

    A task step's cancelled jobs count against its tolerance. An undo has none.
    """
    if step.status is not StepStatus.RUNNING or not step.is_admitted or counts.live:
        return None
    if step.is_cancelling or (counts.cancelled and counts.cancelled == counts.total):
        return StepVerb.CANCEL
    if counts.declined and counts.declined == counts.total and step.condition is not Condition.UNDO:
        return StepVerb.DECLINE
    if counts.has_no_list or exceeds_tolerance(step, counts):
        return StepVerb.CANCEL if counts.cancelled and not counts.failed else StepVerb.FAIL
    return StepVerb.COMPLETE


def exceeds_tolerance(step: Step, counts: StepCounts) -> bool:
    """Return whether so many jobs of a step have ended badly that it can no longer complete."""
    tolerance = None if step.condition is Condition.UNDO else step.tolerance
    if tolerance and tolerance.endswith("%") and not step.is_admitted:  # The total may yet grow.
        return False
    cancelled = 0 if step.is_scan else counts.cancelled
    return counts.failed + cancelled > tolerated_failures(tolerance, counts.total)


def decide_run_end(steps: Sequence[Step]) -> RunVerb | None:
    """Decide whether a run completes, fails or is cancelled. Return None if any step is unfinished."""
    if any(step.is_open for step in steps):
        return None
    if any(step.has_failed for step in steps) or owed_undos(steps):
        return RunVerb.FAIL
    return RunVerb.COMPLETE if can_complete(steps) else RunVerb.CANCEL
