"""Pure rules for a run's step graph: which steps can start, how steps and runs end, and batch sizes."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Final

from runlane.registry.lifecycle.states import STEPS, RunVerb, StepStatus, StepVerb

LARGE_STEP: Final = 5_000
"""Steps with more jobs use the tool's large batch size, favoring throughput over time to first result."""

BATCHES_PER_SLOT: Final = 4
"""The target number of batches per worker slot, so that slots finish at about the same time."""

_TIMEOUT_MARGIN: Final = timedelta(minutes=10)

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


def _decide_starts(steps: Sequence[Step]) -> dict[str, bool]:
    """Return whether each waiting step starts now or never. Those that still have to wait are omitted."""
    status, needs = {s.step_id: s.status for s in steps}, {s.step_id: s.needs for s in steps}
    waiting = [(s, find_upstream(needs, s.step_id)) for s in steps if s.status is StepStatus.WAITING]
    starts = {}
    for step, above in sorted(waiting, key=lambda each: len(each[1])):  # Upstream steps come first.
        direct, upstream = ({status[each] for each in ids} for ids in (step.needs, above))
        is_stopped = StepStatus.SKIPPED in direct or upstream & {StepStatus.FAILED, StepStatus.CANCELLED}
        if step.condition is Condition.SUCCESS and is_stopped:
            starts[step.step_id] = False
        elif upstream <= STEPS.terminal:
            starts[step.step_id] = step.condition is not Condition.FAILURE or StepStatus.FAILED in upstream
        if starts.get(step.step_id) is False:
            status[step.step_id] = StepStatus.SKIPPED
    return starts


def ready_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the waiting steps whose `Condition` holds, in the order they were defined."""
    starts = _decide_starts(steps)
    return [step for step in steps if starts.get(step.step_id)]


def unreachable_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the waiting steps whose `Condition` can no longer hold."""
    starts = _decide_starts(steps)
    return [step for step in steps if starts.get(step.step_id) is False]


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
    If they all declined to run, it is skipped, with the same effect.
    """
    if step.status is not StepStatus.RUNNING or not step.is_admitted or counts.live:
        return None
    if counts.cancelled and counts.cancelled == counts.total:
        return StepVerb.CANCEL
    if counts.declined and counts.declined == counts.total:
        return StepVerb.DECLINE
    if counts.has_no_list or counts.failed > tolerated_failures(step.tolerance, counts.total):
        return StepVerb.FAIL
    return StepVerb.COMPLETE


def decide_run_end(steps: Sequence[Step]) -> RunVerb | None:
    """Decide whether a run completes, fails or is cancelled. Return None if any step is unfinished."""
    if any(step.status not in STEPS.terminal for step in steps):
        return None
    statuses = {step.status for step in steps}
    if StepStatus.FAILED in statuses:
        return RunVerb.FAIL
    return RunVerb.CANCEL if StepStatus.CANCELLED in statuses else RunVerb.COMPLETE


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
