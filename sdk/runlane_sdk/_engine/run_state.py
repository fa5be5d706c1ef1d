"""The one value from which every decision about a run is made.

An engine, which is the server or the test fixture, loads a `RunState` while the run is locked. It passes that
to `plan_advance`, or a `StopState` to `plan_cancellation`, and applies the plan as it is. The value holds no
jobs, only their numbers, so its size does not depend on that of a fan-out.

Source: `docs/concepts/workflows.md`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import Self

from runlane_sdk._engine.step_graph import (
    VALIDATION_STEP,
    LooseEnds,
    RunVerb,
    Step,
    StepCounts,
    StepStatus,
    can_complete,
    find_loose_ends,
)


class StopRequest(StrEnum):
    """A request to stop a run."""

    CANCEL = "cancel"
    TIMEOUT = "timeout"  # like a cancellation, but the run fails, and its chain is not affected
    FORCE = "force"  # ends the run and its children at once, without clean-up
    HAND_OVER = "hand_over"  # likewise, so that a rerun on another release goes on with their work


@dataclass(frozen=True, slots=True)
class LiveJobs:
    """A running step's jobs that have not ended, by how far they have got."""

    started: int = 0
    """The tasks and children that are running, or that have ended without their jobs showing it yet."""
    retrying: int = 0
    """The tasks that wait for another attempt, after one that may have had an effect."""
    unstarted: int = 0
    """All other jobs. Those of waits, approvals and scans always count here, because they can be stopped."""


@dataclass(frozen=True, slots=True)
class ChainState:
    """What decides whether a run of a repeating workflow is followed by another."""

    repeat_step: str | None
    """The step that returns the next input, or None if this version of the workflow no longer repeats."""
    has_next_input: bool = False
    is_cancelled: bool = False
    """Whether it was cancelled when that was, or might have been, too late for this run."""
    is_expired: bool = False
    """Whether it is a child, and the timeout of its parent's step has passed."""
    is_paused: bool = False
    has_waited: bool = False
    """Whether this run has waited for a signal, an approval or at least `MIN_WAIT`."""
    burst_length: int = 1
    """How many runs have followed each other without a wait, up to this one."""
    max_burst: int = 1
    unread_steps: Sequence[str] = ()
    """The `receive` steps for which values are waiting."""
    stranded_steps: Sequence[str] = ()
    """Those of them with a value that would not start a new chain if this one completed."""
    forced_undos: Sequence[str] = ()
    """The undos that a person has chosen to run."""


@dataclass(frozen=True, slots=True)
class RunState:
    """All that a decision about a run needs to know.

    Two fields are costly, because loading them locks or searches many rows. Their descriptions say when an
    engine must load them. A request to stop needs more: see `StopState`.
    """

    steps: Sequence[Step]
    """In the order of the definition."""
    counts: Mapping[str, StepCounts] = field(default_factory=dict)
    """For each running step that has all its jobs, once these have all ended."""
    pending_stop: StopRequest | None = None
    """An earlier request, which waits for started tasks to decide whether it is too late."""
    has_timed_out: bool = False
    """Whether a timeout has cancelled steps. Those then count as failed."""
    chain: ChainState | None = None
    has_batches: bool = False
    """Whether scan workers may still hold batches of it, so that it cannot end."""
    live_jobs: Mapping[str, LiveJobs] = field(default_factory=dict)
    """For the running steps of `list_stoppable`. Loaded before anything is stopped. See `is_stopping`."""
    lacks_exposures: bool = False
    """Whether hosts that it has scanned still wait to be matched. Loaded if `reads_exposures` says so."""
    retained_steps: Sequence[str] | None = None
    """If a rerun has taken over its loose ends, the steps that a late success has since left to a person."""
    is_queued: bool = False
    """Whether it waits for its turn under its workflow's `concurrency`. Until then, only undos can start."""

    @property
    def needs_turn(self) -> bool:
        """Whether it has any work besides undos. A queued run without such work leaves the queue."""
        return any(step.is_open and not step.undoes for step in self.steps)

    @property
    def has_just_validated(self) -> bool:
        """Whether its input has been validated, and no later step has started. Its `per` may have changed."""
        return VALIDATION_STEP in self.counts

    @property
    def loose_ends(self) -> LooseEnds:
        loose = find_loose_ends(self.steps)
        return loose if self.retained_steps is None else loose.limit_to(self.retained_steps)

    def get_step(self, step_id: str) -> Step:
        return next(step for step in self.steps if step.step_id == step_id)

    def get_live_jobs(self, step: Step) -> LiveJobs:
        """Return a step's unfinished jobs. A running step whose jobs were not loaded must not look idle."""
        if step.status is not StepStatus.RUNNING:
            return LiveJobs()
        if step.step_id not in self.live_jobs:
            raise LookupError(f"The live jobs of step {step.step_id!r} were not loaded.")
        return self.live_jobs[step.step_id]

    @property
    def running(self) -> list[Step]:
        return [step for step in self.steps if step.status is StepStatus.RUNNING]

    @property
    def has_open_steps(self) -> bool:
        return any(step.is_open for step in self.steps)

    def with_steps(self, changed: Iterable[Step]) -> Self:
        """Return a copy that has these versions of its steps."""
        by_id = {step.step_id: step for step in changed}
        return replace(self, steps=[by_id.get(step.step_id, step) for step in self.steps])


@dataclass(frozen=True, slots=True)
class StopState(RunState):
    """All that a request to stop needs to know, whether it is new or pending.

    Neither field has a default, because a run without them would look as if nothing had started.
    """

    live_jobs: Mapping[str, LiveJobs] = field(kw_only=True)
    """For the running steps of `list_stoppable`."""
    children: Mapping[str, Sequence["StopState"]] = field(kw_only=True)
    """The child runs for which each of those steps is waiting."""

    @classmethod
    def of(
        cls, run: RunState, live_jobs: Mapping[str, LiveJobs], children: Mapping[str, Sequence["StopState"]]
    ) -> Self:
        values = {each.name: getattr(run, each.name) for each in fields(RunState) if each.name != "live_jobs"}
        return cls(**values, live_jobs=live_jobs, children=children)


def has_failed(step: Step, *, has_timed_out: bool) -> bool:
    """Return whether a step counts as failed. After a timeout of its run, a cancelled one does."""
    return step.status is StepStatus.FAILED or (has_timed_out and step.status is StepStatus.CANCELLED)


def decide_run_end(run: RunState) -> RunVerb | None:
    """Decide whether a run completes, fails or is cancelled. Return None if any step is unfinished."""
    if run.has_open_steps:
        return None
    steps = [step for step in run.steps if not step.is_partial]
    is_owing = bool(find_loose_ends(steps).owed_undos)
    if is_owing or any(has_failed(step, has_timed_out=run.has_timed_out) for step in steps):
        return RunVerb.FAIL
    if can_complete(steps):
        return RunVerb.COMPLETE
    is_half_done = any(step.is_pivot and step.has_unknown_outcome for step in steps)
    return RunVerb.FAIL if is_half_done else RunVerb.CANCEL
