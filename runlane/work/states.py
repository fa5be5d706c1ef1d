# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The work item state machine, its time limits and the SQL conditions derived from it.

Source: work queue specification, "Work Item Lifecycle".
"""

from datetime import timedelta
from enum import StrEnum
from typing import Final, Literal

from runlane.core.names import RUN_PREFIX
from runlane.core.state_machine import StateMachine, source_statuses_sql
from runlane_sdk.errors import Skip
from runlane_sdk.snoozes import SnoozeLimitReached


class WorkStatus(StrEnum):
    """The status stored in `work_items`."""

    PENDING = "pending"  # At least one dependency is not done.
    RUNNABLE = "runnable"  # Waiting for its `run_after` time and a worker.
    RUNNING = "running"  # Claimed under a lease.
    DONE = "done"
    FAILED = "failed"  # A permanent error, a timeout or no attempts left. Needs a manual retry.
    CANCELLED = "cancelled"


UnfinishedWorkStatus = Literal[WorkStatus.PENDING, WorkStatus.RUNNABLE, WorkStatus.RUNNING]


class WorkVerb(StrEnum):
    """An action that changes a work item's status."""

    READY = "ready"  # The last dependency is done.
    CLAIM = "claim"
    COMPLETE = "complete"  # Also allowed from runnable, if the worker finishes after losing its lease.
    FAIL = "fail"
    RELEASE = "release"  # The lease expired or was given up. Does not count as a failure.
    RETRY = "retry"  # A transient failure with attempts left, or a snooze.
    RESET = "reset"  # A manual retry.
    CANCEL = "cancel"


WORK_ITEMS: Final = StateMachine(
    name="work item",
    initial=WorkStatus.PENDING,
    terminal=frozenset({WorkStatus.DONE, WorkStatus.CANCELLED}),
    transitions={
        (WorkStatus.PENDING, WorkVerb.READY): WorkStatus.RUNNABLE,
        (WorkStatus.RUNNABLE, WorkVerb.CLAIM): WorkStatus.RUNNING,
        (WorkStatus.RUNNING, WorkVerb.COMPLETE): WorkStatus.DONE,
        (WorkStatus.RUNNABLE, WorkVerb.COMPLETE): WorkStatus.DONE,
        (WorkStatus.RUNNING, WorkVerb.FAIL): WorkStatus.FAILED,
        (WorkStatus.RUNNING, WorkVerb.RELEASE): WorkStatus.RUNNABLE,
        (WorkStatus.RUNNING, WorkVerb.RETRY): WorkStatus.RUNNABLE,
        (WorkStatus.FAILED, WorkVerb.RESET): WorkStatus.RUNNABLE,
        (WorkStatus.PENDING, WorkVerb.CANCEL): WorkStatus.CANCELLED,
        (WorkStatus.RUNNABLE, WorkVerb.CANCEL): WorkStatus.CANCELLED,
        (WorkStatus.RUNNING, WorkVerb.CANCEL): WorkStatus.CANCELLED,
    },
)

ENDED: Final = WORK_ITEMS.terminal | {WorkStatus.FAILED}
"""Statuses in which an item has an `ended_at` time and can be archived."""

GRACE: Final = timedelta(seconds=60)
"""Time between a lease's expiry and its recovery. Source: same section, "Expired Lease Recovery"."""

MAX_LOSSES: Final = 3
"""An item is quarantined after this many worker incarnations in a row have let its lease expire."""

QUARANTINED: Final = "quarantined"
"""Failure reason of an item that appears to crash its workers."""

SKIPPED: Final = Skip.default_code
"""The reason of an item that is cancelled because it, or an item that it waits for, raised `Skip`."""

SNOOZE_LIMIT: Final = SnoozeLimitReached.default_code
"""Failure reason of an item that snoozed again when its limit had passed."""

INTERRUPTED: Final = "interrupted"
"""Failure reason of an item that may run at most once, and whose worker stopped or died while it ran."""
INTERRUPTED_ERROR: Final = (
    "work.interrupted: The worker stopped or died during the only attempt (max_attempts=1). "
    "Check what the task has done before you retry it."
)


def allows_sql(verb: WorkVerb, alias: str = "work_items") -> str:
    """Build a SQL condition that is true if a work item's status allows the action `verb`, such as cancel."""
    return f"{alias}.status IN ({source_statuses_sql(WORK_ITEMS, verb)})"


def row_allows_sql(verb: WorkVerb) -> str:
    """Build a SQL condition that is true if a work item's status allows the action `verb`, such as cancel.

    Use this instead of `allows_sql` when looking up an item by id. The query must alias `work_items` as `w`.
    """
    # coalesce() keeps PostgreSQL from choosing a status index, which could scan the whole backlog.
    return f"coalesce(w.status IN ({source_statuses_sql(WORK_ITEMS, verb)}), false)"


def is_snoozed_sql(item: str) -> str:
    """Build the condition that the latest claim of the item with this alias ended with a snooze."""
    return f"({item}.snoozed_attempt IS NOT DISTINCT FROM {item}.attempt)"


def count_attempts_sql(item: str) -> str:
    """Build the number of attempts that an item has begun. The claim after a snooze continues an attempt.

    The column `attempt` counts every claim instead, because it is a fencing token.
    """
    return f"({item}.attempt - {item}.snoozes + {is_snoozed_sql(item)}::int)"


def has_no_predecessor_sql(item: str) -> str:
    """Build the condition that the item with this alias did not take its key from an unfinished one."""
    return f"""({item}.predecessor_id IS NULL OR coalesce((
  SELECT p.ended_at IS NOT NULL FROM work_items p
  WHERE p.workspace_id = {item}.workspace_id AND p.id = {item}.predecessor_id), true))"""


def is_held_sql(workspace: str) -> str:
    """Build the condition that a workspace has the pause after a restore, or may be about to get it."""
    paused = "SELECT workspace_id FROM pauses WHERE resumed_at IS NULL AND level = 'restore'"
    return f"({workspace} = ANY(ARRAY({paused})) OR (SELECT runlane_is_unchecked()))"


def find_pause_sql(item: str) -> str:
    """Build the pause that holds an item with the label of a run: `runs` for all, the label for one, or null.

    The pauses are read once per statement, and only for such labels.
    """
    active = "FROM pauses WHERE resumed_at IS NULL"
    runs = f"SELECT workspace_id || '{RUN_PREFIX}' || run_id {active} AND run_id IS NOT NULL"
    workspaces = f"SELECT workspace_id {active} AND toolset = 'workflow'"
    return f"""(CASE WHEN {item}.label LIKE '{RUN_PREFIX}________-____-____-____-____________' THEN CASE
  WHEN {item}.workspace_id = ANY(ARRAY({workspaces})) THEN 'runs'
  WHEN {item}.workspace_id || {item}.label = ANY(ARRAY({runs})) THEN {item}.label END END)"""


def is_step_item_sql(item: str) -> str:
    """Build the condition that the item with this alias runs a step of a run."""
    own = f"WHERE (workspace_id, item_id) = ({item}.workspace_id, {item}.id)"
    return f"""(coalesce(
  (SELECT provenance FROM work_item_details {own}),
  (SELECT details -> 'provenance' FROM work_item_archive {own})) ->> 'job' IS NOT NULL)"""


def runnable_sql(item: str) -> str:
    """Build the condition of the partial index work_items_runnable."""
    return f"{item}.ended_at IS NULL AND {item}.lease_expires_at IS NULL AND {item}.open_deps = 0"


def running_sql(item: str) -> str:
    """Build the condition of the partial index work_items_leases."""
    return f"{item}.lease_expires_at IS NOT NULL"
