"""Pure rules that explain to a user why a job has not started yet.

The possible causes, such as a pause or a lack of workers, are checked from the broadest to the narrowest. The
first one that applies is reported. If no other cause applies, the job is simply waiting for its turn.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final

from runlane.core import names
from runlane.core.read_models import read_model
from runlane.registry.lifecycle.states import MAX_FAILURES, StepStatus
from runlane.scanning.catalog import required_programs
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET

MAX_COUNTED_AHEAD: Final = 10_000
"""Jobs ahead in line are counted up to this number and then reported as "more than" it."""


class PendingReason(StrEnum):
    """The possible reasons why a job is waiting to start, in the order in which they are checked."""

    CANCELLED = "cancelled"  # a large cancellation of its run or step has not reached it yet
    MAINTENANCE = "maintenance"  # the whole platform is paused
    RESTORED = "restored"  # it has side effects, and the database was restored
    WORKSPACE_PAUSED = "workspace_paused"
    RUN_PAUSED = "run_paused"
    RUN_NOT_STARTED = "run_not_started"  # no workflow has adopted the run yet
    UPSTREAM = "upstream"  # a dependency of its step has not completed
    TARGET_DELETED = "target_deleted"
    TOOL_DISABLED = "tool_disabled"
    HOSTS_PAUSED = "hosts_paused"  # by a pause with a scope
    BLACKOUT = "blackout"
    BACK_OFF = "back_off"
    TOOLSET_PAUSED = "toolset_paused"
    RATE = "rate"  # a rate limit that covers it is fully allocated
    NO_WORKER = "no_worker"
    FAIR_SHARE = "fair_share"  # the workspace has used its share of the shared workers
    SUSPECT = "suspect"  # it may have crashed workers, and such jobs run one at a time
    QUEUED = "queued"  # its batch waits for a free slot
    IN_LINE = "in_line"


class PauseLevel(StrEnum):
    """The extent of a pause of scanning, such as one run or a whole workspace."""

    PLATFORM = "platform"
    WORKSPACE = "workspace"
    RUN = "run"
    TOOLSET = "toolset"
    RESTORE = "restore"  # everything in a workspace that has side effects


@dataclass(frozen=True, slots=True)
class ActivePause:
    """An active pause of scanning that keeps a job from starting."""

    level: PauseLevel
    since: datetime
    by: str | None = None
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class LimitUsage:
    """Current usage of a rate limit or of a fair share."""

    covers: str
    """The limited resource in words, such as `the workspace`."""
    used: int
    maximum: int

    @property
    def is_reached(self) -> bool:
        """Whether the limit prevents more jobs from starting."""
        return self.used >= self.maximum


@dataclass(frozen=True, slots=True)
class WorkerAvailability:
    """The scan workers' availability for one job, used to explain why the job has not started.

    `slots` is the total capacity of the workers that can run the job. The fields after it count the workers
    that cannot, by reason.
    """

    toolset: str
    network: str | None = None
    """The name of the target's internal network."""
    slots: int = 0
    """Total slots of the eligible workers."""
    draining: int = 0
    offline: int = 0
    not_polling: int = 0
    """Workers that stopped polling although jobs are waiting."""
    other_network: int = 0
    """Online workers in a different network from the target."""
    forbidden_shared: int = 0
    """Online shared workers, if the workspace has disabled their use."""
    barred_shared: int = 0
    """Online shared workers, if only the workspace's own workers may contact the address."""
    refused: int = 0


@dataclass(frozen=True, slots=True)
class QueuedBatch:
    """A batch of pending jobs that is waiting for a worker on a Temporal task queue."""

    task_queue: str
    since: datetime
    ahead: int = 0
    """Open batches ahead of this batch on the task queue."""


@dataclass(frozen=True, slots=True)
class PendingState:
    """Everything that determines when a pending job, or a group of equivalent jobs, can start."""

    as_of: datetime
    fleet: WorkerAvailability
    due_at: datetime
    failures: int = 0
    blackout: str | None = None
    """A description of the blackout window that postponed the jobs."""
    hosts_pause: str | None = None
    pauses: Sequence[ActivePause] = ()
    is_run_started: bool = True
    step_status: StepStatus = StepStatus.RUNNING
    open_needs: Sequence[str] = ()
    has_target: bool = True
    is_tool_enabled: bool = True
    rates: Sequence[LimitUsage] = ()
    """Applicable rate limits that are fully allocated."""
    shared: LimitUsage | None = None
    """Usage of the workspace's fair share, if only shared workers can run the jobs."""
    is_suspect: bool = False
    """The jobs are suspected of crashing workers, and must wait while another such job is dispatched."""
    queued: QueuedBatch | None = None
    ahead: int = 0
    """Due jobs ahead in the same step, counted up to `MAX_COUNTED_AHEAD + 1`."""


@read_model
class PendingCheck:
    """One condition that can keep a job from starting, and whether it currently does."""

    reason: PendingReason
    is_blocking: bool
    text: str


@read_model
class PendingExplanation:
    """The reason why a job has not started.

    `checks` lists the conditions for starting the job and whether each is met. `reason` names the first unmet
    condition.
    """

    reason: PendingReason
    text: str
    checks: Sequence[PendingCheck]


_PAUSES: Final = {
    PauseLevel.PLATFORM: (PendingReason.MAINTENANCE, "the platform"),
    PauseLevel.RESTORE: (PendingReason.RESTORED, "work with side effects"),
    PauseLevel.WORKSPACE: (PendingReason.WORKSPACE_PAUSED, "the workspace"),
    PauseLevel.RUN: (PendingReason.RUN_PAUSED, "the run"),
    PauseLevel.TOOLSET: (PendingReason.TOOLSET_PAUSED, "the toolset"),
}


def explain(state: PendingState) -> PendingExplanation:
    """Check every possible reason why jobs have not started, and report the first one that applies."""
    checks = tuple(_run_checks(state))
    first = next(check for check in checks if check.is_blocking)
    return PendingExplanation(first.reason, first.text, checks)


def describe_no_worker(toolset: str, network: str | None = None, *, workspace_only: bool = False) -> str:
    """Build the message that tells a user that no suitable scan worker is online.

    Set `workspace_only` if the job needs one of the workspace's own workers and only shared ones are online.
    """
    owner = " workspace-owned" if workspace_only else ""
    location = f" in the network {network}" if network else ""
    programs = " and ".join(program.name for program in required_programs(toolset))
    if toolset.startswith(names.COMMAND_TOOLSET_PREFIX):
        programs = "the connector in RUNLANE_CONNECTOR_DIR"
    remedy = f": install {programs} on a scan worker's host and restart the worker" if programs else ""
    return f"no live{owner} worker for the toolset {toolset}{location}{remedy}"


def describe_disabled_tool(tool_id: str) -> str:
    return f"the tool {tool_id} is disabled"


def format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M:%S} UTC"


def _run_checks(state: PendingState) -> Iterator[PendingCheck]:
    is_cancelled = state.step_status is StepStatus.CANCELLED
    yield _check(PendingReason.CANCELLED, is_cancelled, "its step is being cancelled", "not cancelled")
    for level in (PauseLevel.PLATFORM, PauseLevel.RESTORE, PauseLevel.WORKSPACE, PauseLevel.RUN):
        yield _check_pause(state, level)
    yield _check(
        PendingReason.RUN_NOT_STARTED,
        not state.is_run_started,
        "the run has not started",
        "the run has started",
    )
    is_waiting = state.step_status is StepStatus.WAITING
    needs = ", ".join(state.open_needs) or "its step to start"
    yield _check(PendingReason.UPSTREAM, is_waiting, f"waiting for {needs}", "all dependencies completed")
    yield _check(PendingReason.TARGET_DELETED, not state.has_target, "its target was deleted", "has a target")
    is_disabled = not state.is_tool_enabled
    yield _check(PendingReason.TOOL_DISABLED, is_disabled, "the tool is disabled", "the tool is enabled")
    yield PendingCheck(
        PendingReason.HOSTS_PAUSED, bool(state.hosts_pause), state.hosts_pause or "hosts not paused"
    )
    yield PendingCheck(PendingReason.BLACKOUT, state.blackout is not None, state.blackout or "no blackout")

    failure = f" after failure {state.failures} of {MAX_FAILURES}" if state.failures else ""
    backoff = f"backing off until {format_time(state.due_at)}{failure}"
    yield _check(PendingReason.BACK_OFF, state.due_at > state.as_of, backoff, "due now")
    yield _check_pause(state, PauseLevel.TOOLSET)
    yield _check_limits(PendingReason.RATE, state.rates, "per second allocated")
    yield _check_workers(state.fleet)
    yield _check_limits(PendingReason.FAIR_SHARE, [state.shared] if state.shared else [], "slots in use")
    suspect = "suspected of crashing workers; waiting for another suspect job to finish"
    yield _check(PendingReason.SUSPECT, state.is_suspect, suspect, "not waiting for isolation")

    yield _check_queue(state.queued)
    ahead = f"more than {MAX_COUNTED_AHEAD}" if state.ahead > MAX_COUNTED_AHEAD else state.ahead
    in_line = f"in line; jobs ahead in its step: {ahead}"
    yield _check(PendingReason.IN_LINE, state.queued is None, in_line, "not in line")


def _check(reason: PendingReason, is_blocking: bool, if_blocking: str, otherwise: str) -> PendingCheck:
    return PendingCheck(reason, is_blocking, if_blocking if is_blocking else otherwise)


def _check_pause(state: PendingState, level: PauseLevel) -> PendingCheck:
    reason, subject = _PAUSES[level]
    pauses = [pause for pause in state.pauses if pause.level is level]
    if not pauses:
        return PendingCheck(reason, is_blocking=False, text=f"{subject} is not paused")
    oldest = min(pauses, key=lambda pause: pause.since)
    author = f" by {oldest.by}" if oldest.by else ""
    comment = f": {oldest.reason}" if oldest.reason else ""
    text = f"{subject} was paused{author} at {format_time(oldest.since)}{comment}"
    return PendingCheck(reason, is_blocking=True, text=text)


def _check_limits(reason: PendingReason, limits: Sequence[LimitUsage], unit: str) -> PendingCheck:
    reached = [limit for limit in limits if limit.is_reached]
    usage = (f"{limit.used} of {limit.maximum} {unit} for {limit.covers}" for limit in reached or limits)
    return PendingCheck(reason, bool(reached), "; ".join(usage) or "no limit applies")


def _check_workers(fleet: WorkerAvailability) -> PendingCheck:
    if fleet.toolset == WORKFLOW_TOOLSET:
        return PendingCheck(PendingReason.NO_WORKER, is_blocking=False, text="needs no scan worker")
    ineligible = {
        "draining": fleet.draining,
        "outdated or with a wrong clock": fleet.refused,
        "offline": fleet.offline,
        "not polling": fleet.not_polling,
        "not in its network": fleet.other_network,
        "shared, which the workspace does not allow": fleet.forbidden_shared,
        "shared, which may not scan this address": fleet.barred_shared,
    }
    text = describe_no_worker(fleet.toolset, fleet.network, workspace_only=fleet.barred_shared > 0)
    if counts := ", ".join(f"{count} {label}" for label, count in ineligible.items() if count):
        text += f" ({counts})"
    return _check(PendingReason.NO_WORKER, not fleet.slots, text, f"{fleet.slots} slots on live workers")


def _check_queue(batch: QueuedBatch | None) -> PendingCheck:
    if batch is None:
        return PendingCheck(PendingReason.QUEUED, is_blocking=False, text="not dispatched")
    ahead = f"; batches ahead: {batch.ahead}" if batch.ahead else ""
    text = f"dispatched; waiting on {batch.task_queue} since {format_time(batch.since)}{ahead}"
    return PendingCheck(PendingReason.QUEUED, is_blocking=True, text=text)
