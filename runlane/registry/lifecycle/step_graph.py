"""Pure rules for a run's step graph.

They decide which steps start, are skipped or are withdrawn, what a cancellation spares, which undos are owed,
what a rerun repeats, how steps and runs end, and batch sizes. A *saga* is a run with an undo step.

Source: `docs/adr/0048-rerun-and-undo-on-the-whole-graph.md` and `docs/adr/0054-fail-workflows-safely.md`.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
        return self.status not in STEPS.terminal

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


def _map_upstream(steps: Sequence[Step], of: Sequence[Step]) -> dict[str, set[str]]:
    needs = {step.step_id: step.needs for step in steps}
    return {step.step_id: find_upstream(needs, step.step_id) for step in of}


def _is_saga(steps: Sequence[Step]) -> bool:
    return any(step.undoes for step in steps)


def _list_undone(steps: Sequence[Step]) -> set[str]:
    return {s.undoes for s in steps if s.undoes and (s.status is StepStatus.COMPLETED or s.is_settled)}


def _can_complete(steps: Sequence[Step]) -> bool:
    if _list_undone(steps) or any(step.undoes and step.is_resumed for step in steps):
        return False
    return not any(step.status in _UNSUCCESSFUL or step.is_cancelling for step in steps)


class _Starts:
    """Decides whether each waiting step starts now or never."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps = {step.step_id: step for step in steps}
        self._above = _map_upstream(steps, steps)
        self._can_complete = _can_complete(steps)
        self._is_stopping = _is_saga(steps) and not self._can_complete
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
        if any(each.status in _UNSUCCESSFUL for each in upstream):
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
        incomplete = _list_incomplete(list(self._steps.values()))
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
    if not _is_saga(steps) or _can_complete(steps):
        return []
    return [step for step in steps if step.is_open and not step.is_clean_up and not step.is_cancelling]


def owed_undos(steps: Sequence[Step]) -> list[str]:
    """Return the undo steps that failed or were cancelled, although their steps may have had an effect."""
    standing = {step.step_id for step in steps if step.has_effect} - _list_undone(steps)
    return [step.step_id for step in steps if step.undoes in standing and step.status in _UNSUCCESSFUL]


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


@dataclass(frozen=True, slots=True)
class RerunPlan:
    """What a rerun does with the steps of an ended run. It copies the outcomes of those not `repeated`."""

    repeated: set[str]
    resumed: set[str] = field(default_factory=set)
    """The repeated steps that keep the jobs which had completed or raised `Skip`, and were not undone."""
    renewed: set[str] = field(default_factory=set)
    """The repeated steps that get new idempotency keys, because they are to have their effect again."""
    forced: str | None = None
    """An undo that runs for the unknown outcomes too, although it does not declare that it handles them."""


def plan_rerun(steps: Sequence[Step], from_step: str | None = None, *, failed: bool = False) -> RerunPlan:
    """Decide what a rerun of an ended run repeats.

    It begins at `from_step` and, with `failed`, at the failed and cancelled steps. With neither, it repeats
    all. It adds the steps below those, the unfinished and undone steps that they need, and the approvals
    above them. `failed` also repeats the jobs that failed within a tolerance, but no finished work below
    them. While an undo is owed, a rerun repeats only that, so that no effect is doubled.

    Raises:
        Conflict: `run.not_undone`; `step.undo` if `from_step` is an undo that is not owed; `run.not_failed`.
    """
    by_id = {step.step_id: step for step in steps}
    if owed_undos(steps):
        return _plan_owed_undos(steps, from_step, failed=failed)
    if not (from_step or failed):
        return RerunPlan(set(by_id), renewed=_find_renewed(steps, by_id, ()))
    if from_step and by_id[from_step].undoes:
        detail = f"Step '{from_step}' has nothing left to undo. Rerun from the step that it undoes."
        raise Conflict(detail, code="step.undo")
    # A saga that copied a failure would stop at once.
    repeated = _find_repeated(steps, from_step, failed=failed or _is_saga(steps))
    incomplete = _list_incomplete(steps) - repeated if failed else set()
    repeated |= incomplete | _find_left_out(steps, incomplete)
    if not repeated:
        detail = "No step of the run failed or was cancelled. Rerun all of it, or from a step."
        raise Conflict(detail, code="run.not_failed")
    resumed = incomplete | _find_resumed(steps, repeated, incomplete, from_step)
    repeated = _add_clean_up(steps, _add_approvals(steps, repeated))
    return RerunPlan(repeated, resumed, _find_renewed(steps, repeated, resumed))


def _plan_owed_undos(steps: Sequence[Step], from_step: str | None, *, failed: bool) -> RerunPlan:
    by_id = {step.step_id: step for step in steps}
    owed = {key: by_id[by_id[key].needs[0]] for key in owed_undos(steps)}
    unhandled = {
        key for key, step in owed.items() if step.has_unknown_outcome and not by_id[key].handles_unknown
    }
    can_retry = any(key not in unhandled or step.has_results for key, step in owed.items())
    if from_step in owed or (from_step is None and failed and can_retry):
        return RerunPlan(set(owed), resumed=set(owed), forced=from_step if from_step in unhandled else None)
    key = next(iter(owed))
    detail = (
        f"The undo step '{key}' is owed, and comes first. Check what step '{owed[key].step_id}' has done. "
        f"Then run the undo with `runlane run rerun --from {key}`, or use `runlane run step settle`."
    )
    raise Conflict(detail, code="run.not_undone")


def _find_repeated(steps: Sequence[Step], from_step: str | None, *, failed: bool) -> set[str]:
    by_id = {step.step_id: step for step in steps}
    above = _map_upstream(steps, steps)
    unfinished = {step.step_id for step in steps if step.status in _UNSUCCESSFUL} | _list_undone(steps)
    added = {from_step} if from_step else set()
    if failed:
        added |= unfinished
    roots: set[str] = set()
    repeated: set[str] = set()
    while added:
        roots |= added
        repeated |= added | {
            step.step_id
            for step in steps
            for root in above[step.step_id] & added
            if not step.undoes and (root == from_step or not _is_older(step, by_id[root]))
        }
        needed = {each for key in repeated if not by_id[key].is_clean_up for each in above[key]}
        added = (unfinished & needed) - roots
    return repeated


def _list_incomplete(steps: Sequence[Step]) -> set[str]:
    """Return the steps with tolerated failures, and the fan-outs that lacked the elements of those jobs."""
    others = [step for step in steps if not step.undoes]
    found = {step.step_id for step in others if step.has_tolerated_failures}
    while added := {step.step_id for step in others if step.for_each in found} - found:
        found |= added
    return found


def _find_left_out(steps: Sequence[Step], incomplete: set[str]) -> set[str]:
    """Return the steps that were skipped below a fan-out which a lack of elements may have skipped."""
    skipped = _map_upstream(steps, [s for s in steps if s.status is StepStatus.SKIPPED and not s.undoes])
    return {key for key, above in skipped.items() if above & incomplete & skipped.keys()}


def _find_resumed(
    steps: Sequence[Step], repeated: set[str], incomplete: set[str], from_step: str | None
) -> set[str]:
    """Return the unfinished task steps whose finished jobs stand, because their input stays the same."""
    tasks = [step for step in steps if step.task and step.step_id in repeated and not step.undoes]
    above = _map_upstream(steps, tasks)
    executed = {s.step_id for s in steps if s.step_id in repeated and (s.task or s.is_scan)}
    has_undo = {step.undoes for step in steps}
    resumed = set()
    for step in tasks:
        key = step.step_id
        if from_step in {key, *above[key]}:
            continue
        changed = executed & above[key]
        is_unfinished = step.status is not StepStatus.COMPLETED and key not in has_undo
        if step.is_clean_up:  # It follows whatever is executed above it.
            stands = (is_unfinished or step.is_resumed) and not changed
        else:
            stands = step.is_resumed or (is_unfinished and changed <= incomplete)
        if stands:
            resumed.add(key)
    return resumed


def _find_renewed(steps: Sequence[Step], repeated: Collection[str], resumed: Collection[str]) -> set[str]:
    """Return the repeated steps that were undone, or whose effect belongs to a completed run.

    With a completed run's key, a task would have no new effect, and its undo would take back the old one.
    """
    has_completed = _can_complete(steps)
    has_undo = {step.undoes for step in steps}
    renewed = _list_undone(steps)
    for step in steps:
        is_kept = step.is_resumed or (step.copied_from and step.has_effect)
        if step.step_id not in resumed and (has_completed or (is_kept and step.step_id in has_undo)):
            renewed.add(step.step_id)
    renewed |= {step.step_id for step in steps if step.undoes in renewed}
    return renewed.intersection(repeated)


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


def _add_clean_up(steps: Sequence[Step], repeated: set[str]) -> set[str]:
    """Add the unused `if: failure` steps below the repeated ones, which may fail this time, and the undos."""
    unused = [s for s in steps if s.condition is Condition.FAILURE and s.status is StepStatus.SKIPPED]
    found = repeated | {key for key, above in _map_upstream(steps, unused).items() if above & repeated}
    return found | {step.step_id for step in steps if step.undoes in found}


def plan_job_rerun(steps: Sequence[Step], step_id: str, *, follow: bool) -> dict[str, StepStatus]:
    """Return the statuses of the steps that a new run for one scan job does not repeat.

    It repeats the job's step and the approvals above it. With `follow`, it also repeats the scan steps below,
    up to the next task, wait, approval or join. The steps above stand, and all others are skipped.
    """
    by_id = {step.step_id: step for step in steps}
    above = _map_upstream(steps, steps)
    repeated = {step_id}
    if follow:
        scans = {step.step_id for step in steps if step.is_scan and step.condition is not Condition.ANY}
        passable = {step_id, *above[step_id], *scans}
        repeated |= {key for key in scans if step_id in above[key] and above[key] <= passable}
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
