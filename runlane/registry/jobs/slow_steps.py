# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The task steps for which a workflow sleeps, and how the lanes process finds those that have changed.

Most tasks are quick, so a workflow first *attends* to them: a local activity waits for the notification that
an item has ended. Any other step is *slow*. It has an open activity in Temporal, which holds no worker, and
the lanes process completes that activity when the step's tasks have succeeded. A failure or a part of a
fan-out wakes the workflow with a nudge instead. Either way, `advance_runs` then copies the outcomes.

An ended item stays in the index of `runlane.work.changes` until its outcome is copied, so a wake-up that is
lost is repeated.

Source: `docs/concepts/architecture.md`, "Life of a run".
"""

from collections.abc import Collection, Container, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, STEP_KEYS, lookup_sql
from runlane.db.tables.work import IS_UNSEEN_LATE_SUCCESS
from runlane.registry.jobs import task_jobs
from runlane.registry.jobs.task_jobs import (
    AWAITS_STOP,
    CAN_ENQUEUE,
    HAS_NEW_OUTCOME,
    IS_RUNNING,
    StepKey,
)
from runlane.registry.lifecycle.guards import COMPLETED, LIVE_JOB
from runlane.work.changes import UNSEEN_ITEMS
from runlane.work.states import WorkStatus, count_attempts_sql, is_snoozed_sql
from runlane_sdk._engine.step_graph import Step

MAX_ATTENDED_JOBS: Final = 32
"""A larger fan-out is slow, so that the workflow can receive a cancellation meanwhile."""

GROUP_SIZE: Final = 500
GROUP_DELAY: Final = timedelta(seconds=1)
"""A fan-out wakes its workflow when it has that many outcomes, or one that has waited this long."""
MAX_UNCOPIED: Final = 2 * GROUP_SIZE
"""A fan-out with this many outcomes gets no more items until its workflow has caught up."""
REPEAT_AFTER: Final = timedelta(seconds=10)

HANDED_OVER: Final = "slow "
"""Followed by a run's label, this is the notification on `TASK_STEPS_CHANNEL` that it has a slow step."""

LOOP: Final = parking.Loop("slow steps")

_UNIT: Final = "s.run_id || '/' || s.step_id"
_JOB: Final = lookup_sql("jobs", f"work_item_id = w.id AND {LIVE_JOB}")
_ITEM: Final = lookup_sql("work_items", "workspace_id = j.workspace_id AND id = j.work_item_id")

# A step is watched if it may need more items without any of its items changing.
_NEEDS_WATCH: Final = f"(s.admitted_at IS NULL OR {AWAITS_STOP} OR {CAN_ENQUEUE})"

_HAND_OVER: Final = f"""
UPDATE run_steps s SET is_slow = true, woken_at = NULL, is_watched = {_NEEDS_WATCH}
WHERE s.run_id = $1 AND {IS_RUNNING}
  AND (NOT s.is_slow OR s.woken_at IS NOT NULL OR NOT s.is_watched AND {_NEEDS_WATCH})
RETURNING pg_notify('{names.TASK_STEPS_CHANNEL}', '{HANDED_OVER}{names.RUN_PREFIX}' || s.run_id)
"""

# The random order keeps concurrent processes on different steps.
_CHANGED: Final = f"""
SELECT s.run_id, s.step_id, s.tool_id, s.task, s.jobs_total, s.fail_fast, s.tolerance, s.admitted_at,
  c.outcomes, c.has_failure, c.has_retry, c.has_start,
  (c.first_ended_at < statement_timestamp() - $group_delay::interval) IS TRUE AS is_overdue,
  s.woken_at IS NOT NULL AS is_woken, {parking.is_parked_sql(task_jobs.LOOP, _UNIT)} AS is_parked,
  (s.woken_at > statement_timestamp() - $repeat_after::interval) IS NOT TRUE AS may_wake,
  {CAN_ENQUEUE} AS can_enqueue, s.is_watched AND NOT {_NEEDS_WATCH} AS is_settled,
  c.outcomes > 0 AND s.admitted_at IS NOT NULL AND NOT EXISTS (
    SELECT FROM jobs j LEFT JOIN {_ITEM} w ON true
    WHERE j.run_id = s.run_id AND j.step_id = s.step_id AND j.{LIVE_JOB} AND w.ended_at IS NULL
    {AS_LOOKUP}) AS is_over
FROM (
  SELECT run_id, step_id, count(ended_at) AS outcomes, min(ended_at) AS first_ended_at,
    bool_or(ended_at IS NOT NULL AND NOT is_done) AS has_failure,
    bool_or(ended_at IS NULL AND is_retried) AS has_retry, bool_or(ended_at IS NULL AND is_new) AS has_start
  FROM (
    SELECT j.run_id, j.step_id, w.ended_at, w.status = '{WorkStatus.DONE}' AS is_done,
      w.failures > j.failures AS is_retried, {count_attempts_sql("w")} > j.attempt AS is_new
    FROM {UNSEEN_ITEMS} w, {_JOB} j
    UNION ALL
    SELECT s.run_id, s.step_id, NULL, false, false, false FROM run_steps s
    WHERE {IS_RUNNING} AND s.is_watched
  ) AS changes
  GROUP BY run_id, step_id
) c, {lookup_sql("run_steps", "run_id = c.run_id AND step_id = c.step_id")} s
WHERE {IS_RUNNING} AND s.is_slow AND {parking.is_due_sql(LOOP, _UNIT)}
  AND {parking.is_due_sql(task_jobs.LOOP, _UNIT)}
ORDER BY random()
"""

_UPDATE_WATCH: Final = f"""
UPDATE run_steps s SET is_watched = NOT s.is_watched FROM {STEP_KEYS}
WHERE s.run_id = k.run_id AND s.step_id = k.step_id AND s.is_watched <> {_NEEDS_WATCH}
"""

_MARK_WOKEN: Final = f"""
UPDATE run_steps s SET woken_at = clock_timestamp() FROM {STEP_KEYS}
WHERE s.run_id = k.run_id AND s.step_id = k.step_id
  AND (s.woken_at > statement_timestamp() - $repeat_after::interval) IS NOT TRUE
RETURNING s.workspace_id, s.run_id, s.step_id,
  round(extract(epoch FROM s.woken_at - s.opened_at), 3)::float8 AS duration_s, EXISTS (
    SELECT FROM jobs j WHERE j.run_id = s.run_id AND j.step_id = s.step_id AND j.status <> {COMPLETED}
      AND j.completed_at IS NOT NULL {AS_LOOKUP}) AS has_other_outcomes, (
    SELECT coalesce(sum(greatest(j.attempt, {count_attempts_sql("w")}, 1) - 1), 0)
    FROM jobs j LEFT JOIN {_ITEM} w ON j.{LIVE_JOB}
    WHERE j.run_id = s.run_id AND j.step_id = s.step_id) AS retries
"""

_COPIED_ITEMS: Final = f"""
SELECT w.*, {is_snoozed_sql("w")} AS is_snoozed, j.run_id, j.step_id,
  (SELECT warning IS NOT NULL FROM run_steps WHERE run_id = j.run_id AND step_id = j.step_id) AS has_warning
FROM {UNSEEN_ITEMS} w LEFT JOIN {_JOB} j ON true
WHERE j.id IS NULL OR NOT ({HAS_NEW_OUTCOME} OR {count_attempts_sql("w")} > j.attempt)
"""

# Each order makes the planner use a partial index.
_OVERVIEW: Final = f"""
SELECT EXISTS (
    SELECT FROM run_steps s WHERE {IS_RUNNING} AND s.is_slow ORDER BY run_id {AS_LOOKUP}) AS has_steps,
  EXISTS (SELECT FROM {UNSEEN_ITEMS} w) AS has_changed_items,
  EXISTS (
    SELECT FROM work_attempts WHERE {IS_UNSEEN_LATE_SUCCESS} ORDER BY succeeded_late_at {AS_LOOKUP}
  ) AS has_late_successes
"""


@dataclass(frozen=True, slots=True)
class Overview:
    has_steps: bool
    has_changed_items: bool
    has_late_successes: bool


@dataclass(frozen=True, slots=True)
class ChangedStep:
    """A slow step, and what the lanes process has to do for it."""

    row: Record
    needs_progress: bool
    """Its jobs lack the start or the retry of a task that has not ended."""
    needs_items: bool
    needs_wake_up: bool

    def __str__(self) -> str:
        return str(self.key)

    @property
    def key(self) -> StepKey:
        return StepKey.of(self.row)


def can_attend(running: Sequence[Step], slow_ids: Container[str]) -> bool:
    """Return whether a workflow should wait for these running steps itself.

    While it does, it receives no signals and no timers. So all steps must be tasks that may end soon.
    """
    return bool(running) and all(
        step.task
        and step.is_admitted
        and step.jobs_total <= MAX_ATTENDED_JOBS
        and step.step_id not in slow_ids
        for step in running
    )


async def hand_over(conn: Connection, run_id: UUID) -> None:
    """Make a locked run's running task steps slow, and note that their wake-ups have been answered."""
    await conn.execute(_HAND_OVER, run_id)


async def get_overview(conn: Connection) -> Overview:
    return await query.fetch_one(conn, _OVERVIEW, Overview)


async def find_changed(conn: Connection, *, with_starts: bool = True) -> list[ChangedStep]:
    """Return the steps that need anything. Without `with_starts`, a job is spared a write if it ends soon."""
    rows = await query.fetch_records(conn, _CHANGED, group_delay=GROUP_DELAY, repeat_after=REPEAT_AFTER)
    steps = []
    for row in rows:
        # Only the workflow can apply `fail_fast`, or try again what it has parked.
        is_stuck = (row["fail_fast"] and row["has_failure"]) or row["is_parked"]
        is_group_full = row["is_overdue"] or row["outcomes"] >= GROUP_SIZE
        step = ChangedStep(
            row,
            needs_progress=row["has_retry"] or (with_starts and row["has_start"]),
            needs_items=row["can_enqueue"] and row["outcomes"] < MAX_UNCOPIED and not is_stuck,
            needs_wake_up=row["may_wake"] and (row["is_over"] or is_group_full or is_stuck),
        )
        if step.needs_progress or step.needs_items or step.needs_wake_up or row["is_settled"]:
            steps.append(step)
    return steps


async def update_watch(conn: Connection, keys: Collection[StepKey]) -> None:
    if keys:
        await query.execute(conn, _UPDATE_WATCH, **query.arrays(keys, "run_ids", "step_ids"))


async def mark_woken(conn: Connection, keys: Collection[StepKey]) -> list[Record]:
    """Return those of the locked steps that have no wake-up on its way, which the caller must now queue."""
    if not keys:
        return []
    arrays = query.arrays(keys, "run_ids", "step_ids")
    return await query.fetch_records(conn, _MARK_WOKEN, repeat_after=REPEAT_AFTER, **arrays)


async def list_changed_items(conn: Connection) -> list[Record]:
    """Return the changed items that their jobs are not behind, with `is_snoozed` and `has_warning`."""
    return await conn.fetch(_COPIED_ITEMS)
