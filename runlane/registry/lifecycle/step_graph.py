"""Pure rules for a run's step graph.

They decide which steps start or are skipped, what a cancellation spares, what a rerun repeats, how steps and
runs end, and batch sizes. Source: `docs/adr/0048-rerun-and-undo-on-the-whole-graph.md`.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.core.errors import Conflict
from runlane.registry.lifecycle.states import STEPS, RunVerb, StepStatus, StepVerb

LARGE_STEP: Final = 5_000
"""Steps with more jobs use the tool's large batch size, favoring throughput over time to first result."""

BATCHES_PER_SLOT: Final = 4
"""The target number of batches per worker slot, so that slots finish at about the same time."""

_TIMEOUT_MARGIN: Final = timedelta(minutes=10)

_UNSUCCESSFUL: Final = frozenset({StepStatus.FAILED, StepStatus.CANCELLED})

WORKFLOW_TOOLSET: Final = "workflow"
"""The toolset and the category of each `WorkflowTool`."""
TASK_PREFIX: Final = "task:"
INVENTORY_SUBJECTS: Final = ("host", "service", "finding")
"""The values of `for_each` that do not name a step."""


class WorkflowTool(StrEnum):
    """The tools of the steps that need no scan worker."""

    TASK = "task"
    WAIT = "wait"
    APPROVAL = "approval"


WORKFLOW_TOOLS: Final = frozenset(WorkflowTool)


class Condition(StrEnum):
    """When a step runs. Its *upstream* steps are those that it needs, directly or not."""

    SUCCESS = "success"  # the steps that it needs have completed, and none upstream failed or was cancelled
    FAILURE = "failure"  # all upstream steps have ended, and one has failed
    ALWAYS = "always"  # all upstream steps have ended
    UNDO = "undo"  # the one step that it needs has had an effect, and the run cannot complete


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
    """Whether one of its jobs has completed. Loaded only in a run with an undo step."""
    copied_from: UUID | None = None
    """The earlier run that executed the step, if this run does not repeat it."""
    is_overdue: bool = False
    """Whether its run has timed out. Being cancelled then counts as failing."""

    @property
    def has_failed(self) -> bool:
        return self.status is StepStatus.FAILED or (self.is_overdue and self.status is StepStatus.CANCELLED)

    @property
    def is_open(self) -> bool:
        return self.status not in STEPS.terminal

    @property
    def is_clean_up(self) -> bool:
        """Whether it has `if` or `undoes`."""
        return self.condition is not Condition.SUCCESS

    @property
    def is_approval(self) -> bool:
        return self.tool_id == WorkflowTool.APPROVAL

    @property
    def undoes(self) -> str | None:
        return self.needs[0] if self.condition is Condition.UNDO else None

    @property
    def has_effect(self) -> bool:
        """Whether there is something to undo. With a tolerance, a step can complete although no job did."""
        return self.has_results or (self.status is StepStatus.COMPLETED and self.tolerance is None)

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
    """Cancelled jobs, except those that a scan exclusion cancelled."""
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


def _map_upstream(steps: Sequence[Step], of: Sequence[Step]) -> dict[str, set[str]]:
    needs = {step.step_id: step.needs for step in steps}
    return {step.step_id: find_upstream(needs, step.step_id) for step in of}


def _list_undone(steps: Sequence[Step]) -> set[str]:
    return {step.undoes for step in steps if step.undoes and step.status is StepStatus.COMPLETED}


def _can_complete(steps: Sequence[Step]) -> bool:
    return not (_list_undone(steps) or any(s.status in _UNSUCCESSFUL or s.is_cancelling for s in steps))


def _decide_starts(steps: Sequence[Step]) -> dict[str, bool]:
    """Return whether each waiting step starts now or never. Those that still have to wait are omitted."""
    by_id, status = {s.step_id: s for s in steps}, {s.step_id: s.status for s in steps}
    above = _map_upstream(steps, [s for s in steps if s.is_open])
    waiting = sorted(
        (s for s in steps if s.status is StepStatus.WAITING), key=lambda s: len(above[s.step_id])
    )
    starts = {}
    for step in (s for s in waiting if not s.undoes):  # Upstream steps come first.
        upstream = {status[each] for each in above[step.step_id]}
        required = (*step.needs, *(each for each in above[step.step_id] if by_id[each].is_approval))
        is_stopped = upstream & _UNSUCCESSFUL or any(status[each] is StepStatus.SKIPPED for each in required)
        if step.condition is Condition.SUCCESS and is_stopped:
            starts[step.step_id] = False
        elif upstream <= STEPS.terminal:
            has_failure = any(by_id[each].has_failed for each in above[step.step_id])
            starts[step.step_id] = step.condition is not Condition.FAILURE or has_failure
        if starts.get(step.step_id) is False:
            status[step.step_id] = StepStatus.SKIPPED
    if any(status[s.step_id] not in STEPS.terminal for s in steps if not s.undoes):
        return starts  # Until then, the run may yet fail, and a step may yet use what would be undone.
    undos = {s.step_id: by_id[s.undoes] for s in steps if s.undoes and s.is_open}
    due = {} if _can_complete(steps) else {key: target for key, target in undos.items() if target.has_effect}
    for key in (s.step_id for s in waiting if s.undoes):
        if key not in due or not any(due[key].step_id in above[other] for other in due.keys() - {key}):
            starts[key] = key in due
    return starts


def ready_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the waiting steps whose `Condition` holds, in the order they were defined."""
    starts = _decide_starts(steps)
    return [step for step in steps if starts.get(step.step_id)]


def unreachable_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the waiting steps whose `Condition` can no longer hold."""
    starts = _decide_starts(steps)
    return [step for step in steps if starts.get(step.step_id) is False]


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
    is_too_late = not stopped and _can_complete(steps) and any(step.is_clean_up for step in steps)
    return CancelPlan(cancelled, clean_up, is_too_late)


def plan_rerun(steps: Sequence[Step], from_step: str | None = None, *, failed: bool = False) -> set[str]:
    """Return the steps that a rerun of an ended run repeats. It copies the outcomes of the others.

    It begins at `from_step` and, with `failed`, at the failed and cancelled steps. With neither, it repeats
    all. It adds the steps below those, the unfinished and undone steps that they need, and the approvals
    above them. While an undo is unfinished, it repeats only that, so that no effect is doubled.

    Raises:
        Conflict: `run.not_undone`; `step.undo` if `from_step` is an undo that is not due; `run.not_failed`.
    """
    by_id, above = {step.step_id: step for step in steps}, _map_upstream(steps, steps)
    if not (from_step or failed):
        return set(by_id)
    unfinished, undone = {s.step_id for s in steps if s.status in _UNSUCCESSFUL}, _list_undone(steps)
    if due := {s.step_id for s in steps if s.undoes and by_id[s.undoes].has_effect} & unfinished:
        if from_step not in (None, *due):
            detail = (
                f"The undo step '{min(due)}' did not complete. Finish it first, by a rerun with --failed."
            )
            raise Conflict(detail, code="run.not_undone")
        return due
    if from_step and by_id[from_step].undoes:
        detail = f"Step '{from_step}' has nothing left to undo. Rerun from the step that it undoes."
        raise Conflict(detail, code="step.undo")
    roots, repeated = set[str](), set[str]()
    added = {*([from_step] if from_step else ()), *(unfinished | undone if failed else ())}
    if not added:
        detail = "No step of the run failed or was cancelled. Rerun all of it, or from a step."
        raise Conflict(detail, code="run.not_failed")
    while added:
        roots |= added
        repeated |= added | {
            step.step_id
            for step in steps
            for root in above[step.step_id] & added
            if root == from_step or not _is_older(step, by_id[root])
        }
        needed = {each for key in repeated if not by_id[key].is_clean_up for each in above[key]}
        added = ((unfinished | undone) & needed | (undone if unfinished <= repeated else set())) - roots
    return _add_approvals(steps, repeated)


def find_resumed(steps: Sequence[Step], repeated: Collection[str], from_step: str | None) -> set[str]:
    """Return the steps of a partial rerun that keep the jobs which had completed or raised `Skip`.

    These are the unfinished task steps whose input stays the same. A step starts afresh if it has been
    undone, or if it or a step above it was chosen as `from_step`.
    """
    candidates = [
        s for s in steps if s.task and s.step_id in repeated and s.status is not StepStatus.COMPLETED
    ]
    above, has_undo = _map_upstream(steps, candidates), {step.undoes for step in steps}
    changed = {from_step} | {s.step_id for s in steps if s.step_id in repeated and (s.task or s.is_scan)}
    return {
        key for key, ids in above.items() if key not in {from_step, *has_undo} and changed.isdisjoint(ids)
    }


def _is_older(step: Step, other: Step) -> bool:
    """Return whether a step's outcome comes from an earlier run than that of `other`.

    A payment that was copied below an approval, for example, stands even if that is refused this time.
    """
    return bool(step.copied_from and (not other.copied_from or step.copied_from < other.copied_from))


def _add_approvals(steps: Sequence[Step], repeated: Collection[str]) -> set[str]:
    """Add the approvals that were given above the repeated steps, because each holds for one run."""
    above = _map_upstream(steps, [step for step in steps if step.step_id in repeated and not step.undoes])
    given = {step.step_id for step in steps if step.is_approval and step.status is StepStatus.COMPLETED}
    return {*repeated, *(given & set().union(*above.values()))}


def plan_job_rerun(steps: Sequence[Step], step_id: str, *, follow: bool) -> dict[str, StepStatus]:
    """Return the statuses of the steps that a new run for one scan job does not repeat.

    It repeats the job's step and the approvals above it. With `follow`, it also repeats the scan steps below,
    up to the next task, wait or approval. The steps above stand, and all others are skipped.
    """
    by_id, above = {step.step_id: step for step in steps}, _map_upstream(steps, steps)
    repeated = {step_id} | {
        key
        for key in (by_id if follow else ())
        if step_id in above[key] and all(by_id[each].is_scan for each in {key, *above[key]} - above[step_id])
    }
    needed = {each for key in repeated for each in above[key]}
    # A running step has already passed the job's host on.
    passed = {key for key in needed if by_id[key].status in (StepStatus.COMPLETED, StepStatus.RUNNING)}
    left = by_id.keys() - _add_approvals(steps, repeated)
    return {key: StepStatus.COMPLETED if key in passed else StepStatus.SKIPPED for key in left}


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
    """
    if step.status is not StepStatus.RUNNING or not step.is_admitted or counts.live:
        return None
    if step.is_cancelling or (counts.cancelled and counts.cancelled == counts.total):
        return StepVerb.CANCEL
    if counts.declined and counts.declined == counts.total and step.condition is not Condition.UNDO:
        return StepVerb.DECLINE
    if counts.has_no_list or counts.failed > tolerated_failures(step.tolerance, counts.total):
        return StepVerb.FAIL
    return StepVerb.COMPLETE


def decide_run_end(steps: Sequence[Step]) -> RunVerb | None:
    """Decide whether a run completes, fails or is cancelled. Return None if any step is unfinished."""
    if any(step.is_open for step in steps):
        return None
    if any(step.has_failed for step in steps):
        return RunVerb.FAIL
    return RunVerb.COMPLETE if _can_complete(steps) else RunVerb.CANCEL


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The maximum number of a tool's jobs per batch, for ordinary steps and for steps with many jobs."""

    max_batch: int
    large_max_batch: int

    def max_size(self, step_jobs: int) -> int:
        """Return the maximum batch size for a step with `step_jobs` jobs."""
        return self.large_max_batch if step_jobs > LARGE_STEP else self.max_batch


def min_batch_size(step_jobs: int, live_slots: int, parallelism: int) -> int:
    """Return the smallest useful batch size for a step with `step_jobs` jobs.

    A small step is spread over the worker slots one job at a time. In a larger step, jobs have to share
    batches. A batch runs `parallelism` jobs at once, so one with fewer would not finish sooner, although it
    occupies a slot and has the same fixed cost.
    """
    return parallelism if step_jobs > BATCHES_PER_SLOT * max(1, live_slots) else 1


def batch_size(due: int, live_slots: int, max_size: int, min_size: int = 1) -> int:
    """Return how many jobs to put in each batch, so that the jobs spread evenly over the workers.

    `due` is the number of jobs that are ready to start. `live_slots` is the number of batches that the
    workers can run at once. The aim is `BATCHES_PER_SLOT * live_slots` batches. The size is at least
    `min_size`, but never more than `max_size`.
    """
    even = math.ceil(due / (BATCHES_PER_SLOT * max(1, live_slots)))
    return max(1, min(max(even, min_size), max_size))


def start_to_close(size: int, *, timeout_s: float, parallelism: int) -> timedelta:
    """Return the Temporal start-to-close timeout for a batch of `size` jobs.

    It allows `timeout_s` for each job, with `parallelism` jobs running at a time, plus a margin. The margin
    lets the tool's own timeout expire first, which gives partial output instead of a lost batch.
    """
    rounds = math.ceil(size / max(1, parallelism))
    return timedelta(seconds=rounds * timeout_s) + _TIMEOUT_MARGIN
