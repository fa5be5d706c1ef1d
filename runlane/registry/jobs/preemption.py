# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Interruption of running jobs when a blackout window begins.

This applies to windows with the `cancel` policy. The worker kills the job's process, and the job is requeued
for the end of the window without using up a retry. Results already submitted are kept. Other jobs in the same
process are interrupted too, but may restart immediately.

Lock order: windows, then runs, then jobs by id.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.scanning import JobReleased
from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.tables import blackout_windows, workspaces
from runlane.registry.fleet.presence import notify_workers
from runlane.registry.lifecycle.guards import job_allows_sql
from runlane.registry.lifecycle.states import JOBS, JobVerb
from runlane.registry.policies.blackout_windows import BlackoutPolicy
from runlane.registry.policies.blackouts import OpenWindow, covers_sql, list_open_windows
from runlane.scanning.tools import ProcessMode
from runlane.scanning.tools.outcomes import Outcome

CAUSE: Final = "blackout"
"""The `cause` attribute of the events of preempted jobs."""

CHUNK_SIZE: Final = 1_000
"""Jobs preempted per transaction."""

# Starts from open runs and dispatches, so the cost depends only on the work in flight.
_RUNNING: Final = f"""
SELECT j.id, j.run_id, CASE WHEN t.shape = '{ProcessMode.PER_BATCH}' THEN d.id END AS shared_batch_id
FROM job_histories h
JOIN dispatches d ON d.run_id = h.id AND d.closed_at IS NULL
JOIN jobs j ON j.dispatch_id = d.id AND j.completed_at IS NULL AND {job_allows_sql(JobVerb.RELEASE, "j")}
JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt AND a.staged_at IS NULL
JOIN tools t ON t.id = j.tool_id
WHERE h.workspace_id = $1 AND h.closed_at IS NULL AND {covers_sql("j")}
LIMIT $4
"""

_JOBS_IN_BATCHES: Final = f"""
SELECT j.id FROM jobs j
WHERE j.dispatch_id = ANY($1::uuid[]) AND j.completed_at IS NULL AND {job_allows_sql(JobVerb.RELEASE, "j")}
"""

_RELEASE: Final = f"""
WITH held AS (
  SELECT j.id, j.attempt, j.worker_id, u.due_at FROM jobs j
  JOIN unnest($2::uuid[], $3::timestamptz[]) AS u (id, due_at) ON u.id = j.id
  JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt AND a.staged_at IS NULL
  WHERE j.workspace_id = $1 AND {job_allows_sql(JobVerb.RELEASE, "j")}
  ORDER BY j.id
  FOR UPDATE OF j, a
), ended AS (
  UPDATE job_attempts SET ended_at = clock_timestamp(), outcome = '{Outcome.RELEASED}'
  FROM held
  WHERE job_attempts.job_id = held.id AND job_attempts.attempt = held.attempt
)
UPDATE jobs
SET status = '{JOBS.target_status(JobVerb.RELEASE)}', due_at = coalesce(held.due_at, clock_timestamp()),
  dispatch_id = NULL, worker_id = NULL, picked_at = NULL
FROM held
WHERE jobs.id = held.id
RETURNING jobs.id, jobs.workspace_id, jobs.run_id, jobs.step_id, jobs.tool_id, jobs.attempt,
          jobs.free_attempts, held.worker_id
"""


async def find_workspaces(conn: Connection) -> list[UUID]:
    """Return the workspaces that may have to interrupt running jobs now because of a blackout window."""
    window = blackout_windows.c
    statement = (
        select(window.workspace_id)
        .join_from(blackout_windows, workspaces, workspaces.c.id == window.workspace_id)
        .where(workspaces.c.deleted_at.is_(None), window.policy == BlackoutPolicy.CANCEL)
        .where(window.starts_at.is_(None) | query.clock_timestamp().between(window.starts_at, window.ends_at))
    )
    return await query.fetch_values(conn, statement.distinct())


async def preempt_jobs(conn: Connection, workspace_id: UUID) -> int:
    """Interrupt and requeue up to `CHUNK_SIZE` running jobs because a blackout window has begun.

    Interrupting a job kills its process, so any other jobs in that process are requeued too. Safe to retry
    and to run concurrently.

    Returns:
        The total number of jobs requeued. If it is at least `CHUNK_SIZE`, call again, as more may remain.
    """
    # Uses the indexes job_histories_open_by_workspace, dispatches_open and jobs_dispatched.
    released = 0
    for window in await list_open_windows(conn, workspace_id, lock=True):
        if window.policy is BlackoutPolicy.CANCEL and released < CHUNK_SIZE:
            released += await _preempt_window(conn, workspace_id, window, CHUNK_SIZE - released)
    return released


async def _preempt_window(conn: Connection, workspace_id: UUID, window: OpenWindow, limit: int) -> int:
    rows = await conn.fetch(_RUNNING, workspace_id, *window.coverage, limit)
    if not rows:
        return 0
    due: dict[UUID, datetime | None] = {row["id"]: window.until for row in rows}
    if dispatch_ids := sorted({row["shared_batch_id"] for row in rows if row["shared_batch_id"]}):
        for row in await conn.fetch(_JOBS_IN_BATCHES, dispatch_ids):
            due.setdefault(row["id"], None)
    await commands.nudge_runs(conn, sorted({row["run_id"] for row in rows}))
    jobs = await conn.fetch(_RELEASE, workspace_id, list(due), list(due.values()))
    await outbox.insert(conn, _build_events(jobs))
    await notify_workers(conn, jobs)
    return len(jobs)


def _build_events(rows: Sequence[Record]) -> list[Envelope]:
    return [
        envelope(
            EVENT_CATALOG.job.released,
            JobReleased(
                job_id=row["id"],
                run_id=row["run_id"],
                step_id=row["step_id"],
                tool_id=row["tool_id"],
                attempt=row["attempt"],
                outcome=Outcome.RELEASED,
                free_attempts=row["free_attempts"],
            ),
            workspace_id=row["workspace_id"],
            subject=names.job_subject(row["id"]),
            ordinal=row["attempt"],
            cause=CAUSE,
        )
        for row in rows
    ]
