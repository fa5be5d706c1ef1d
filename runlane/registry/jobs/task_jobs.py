# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The jobs of task steps. Each is run by a work item, whose status and result it copies.

An item is inserted in the transaction that links it to its job, so a job never has two. Copying compares the
two tables and keeps no cursor, so it misses nothing. It happens outside the workflow, whose history therefore
does not grow with the number of jobs.

Source: `docs/adr/0043-run-tasks-as-steps.md`.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import jobs, run_steps, work_items
from runlane.registry.jobs import task_arguments
from runlane.registry.jobs.workflow_jobs import TASK_FAILED, JobEnding, copy_attempts, end_jobs, start_jobs
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.states import TASK_SKIPPED, JobStatus, StepStatus
from runlane.registry.policies.pauses import is_paused_sql
from runlane.work.enqueue import enqueue
from runlane.work.model import build_item
from runlane.work.queries import ITEM_WARNING
from runlane.work.states import SKIPPED, WorkStatus

MAX_WAITING: Final = 100
"""Items of one step that wait in the work queue. Its other jobs can still be paused."""

STOP_WAIT_S: Final = 7
"""A cancelled task has five seconds to clean up. Its run starts no other task until it has stopped."""

_IS_RUNNING: Final = f"s.task IS NOT NULL AND s.status = '{StepStatus.RUNNING}'"
_IN_STEP: Final = f"j.run_id = s.run_id AND j.step_id = s.step_id AND j.{LIVE_JOB}"

_CHANGED: Final = f"""
FROM jobs j, {lookup_sql("work_items", "workspace_id = j.workspace_id AND id = j.work_item_id")} w
WHERE {_IN_STEP} AND j.work_item_id IS NOT NULL
  AND (w.ended_at IS NOT NULL OR w.attempt > j.attempt OR w.failures > j.failures)"""

_FREE: Final = f"""CASE WHEN {is_paused_sql("s.workspace_id", "s.run_id", "'workflow'")} OR EXISTS (
    SELECT FROM jobs j WHERE j.run_id = s.run_id AND j.status = '{JobStatus.CANCELLED}'
      AND j.completed_at > statement_timestamp() - interval '{STOP_WAIT_S} s' AND j.step_id <> s.step_id
      AND (SELECT attempt > 0 FROM work_items WHERE workspace_id = j.workspace_id AND id = j.work_item_id))
  THEN 0 ELSE {MAX_WAITING} - (
    SELECT count(*) FROM jobs j WHERE {_IN_STEP} AND j.work_item_id IS NOT NULL AND j.status = {PENDING})
  END"""

_NOT_ENQUEUED: Final = f"""
FROM jobs j WHERE {_IN_STEP} AND j.dispatch_id IS NULL AND j.work_item_id IS NULL
ORDER BY j.priority, j.created_at, j.id"""

# Index: run_steps_tasks. The random order keeps a step that always fails from holding up the others.
_OPEN_STEPS: Final = f"""
SELECT s.run_id, s.step_id,
  EXISTS (SELECT {_CHANGED}) OR (SELECT {_FREE} > 0 {_NOT_ENQUEUED} LIMIT 1) IS TRUE AS has_work
FROM run_steps s WHERE {_IS_RUNNING} ORDER BY random()
"""

# The lock on the run keeps a cancellation from missing an item that is being enqueued.
_LOCK_STEP: Final = f"""
SELECT s.*, h.hops FROM run_steps s JOIN job_histories h ON h.id = s.run_id
WHERE s.run_id = $1 AND s.step_id = $2 AND {_IS_RUNNING}
FOR SHARE OF h SKIP LOCKED FOR NO KEY UPDATE OF s SKIP LOCKED
"""

_LOCK_CHANGED: Final = f"""
SELECT c.*, coalesce(d.result, a.details -> 'result')::text AS result,
  coalesce(d.last_error, a.details ->> 'last_error', c.reason) AS error
FROM run_steps s CROSS JOIN LATERAL (
  SELECT j.id, j.work_item_id, j.attempt > 0 AS is_started, w.status, w.attempt, w.failures, w.reason
  {_CHANGED} FOR UPDATE OF j SKIP LOCKED) c
LEFT JOIN
  {lookup_sql("work_item_details", "(workspace_id, item_id) = (s.workspace_id, c.work_item_id)")} d ON true
LEFT JOIN
  {lookup_sql("work_item_archive", "(workspace_id, item_id) = (s.workspace_id, c.work_item_id)")} a ON true
WHERE s.run_id = $1 AND s.step_id = $2
"""

_LOCK_NEXT: Final = f"""
SELECT n.* FROM run_steps s, LATERAL (SELECT {_FREE} AS free {AS_LOOKUP}) f, LATERAL (
  SELECT j.id, j.spec {_NOT_ENQUEUED} LIMIT greatest(f.free, 0) FOR UPDATE OF j SKIP LOCKED) n
WHERE s.run_id = $1 AND s.step_id = $2
"""

_COUNT_LIVE: Final = f"""
SELECT count(*) FROM (SELECT FROM jobs WHERE run_id = $1 AND step_id = $2 AND {LIVE_JOB} LIMIT $3) j
"""

_LINK: Final = """
UPDATE jobs SET work_item_id = u.item_id FROM unnest($1::uuid[], $2::uuid[]) AS u (id, item_id)
WHERE jobs.id = u.id AND jobs.id = ANY ($1)
"""

# An earlier job's item stands for the new job too, which thereby keeps its attempts and log.
_LINK_EARLIER: Final = f"""
UPDATE jobs j SET work_item_id = e.work_item_id
FROM jobs n, LATERAL (
  SELECT work_item_id, status, reason, result, attempt FROM jobs
  WHERE run_id = ANY ($2::uuid[]) AND step_id = n.step_id AND subject_id = n.subject_id
    AND (status = '{JobStatus.COMPLETED}' OR status = '{JobStatus.SKIPPED}' AND reason = '{TASK_SKIPPED}')
    AND spec -> 'element' IS NOT DISTINCT FROM n.spec -> 'element' LIMIT 1) e
WHERE n.id = ANY ($1::uuid[]) AND j.id = ANY ($1) AND j.id = n.id AND n.generation = 0
RETURNING j.id, e.reason, 'The task skipped it in an earlier run.', e.result::text, e.attempt
"""

_OLDEST_ITEM: Final = (
    select(jobs.c.work_item_id)
    .filter_by(run_id=run_steps.c.run_id, step_id=run_steps.c.step_id, completed_at=None)
    .where(jobs.c.work_item_id.is_not(None))
    .order_by(jobs.c.id)
    .limit(1)
    .correlate(run_steps)
    .scalar_subquery()
)
_WARNING: Final = (
    select(ITEM_WARNING)
    .where(work_items.c.workspace_id == run_steps.c.workspace_id, work_items.c.id == _OLDEST_ITEM)
    .correlate(run_steps)
    .scalar_subquery()
)
_WITH_NEW_WARNING: Final = select(run_steps.c.run_id, run_steps.c.step_id).where(
    run_steps.c.task.is_not(None),
    run_steps.c.status == query.inline(StepStatus.RUNNING),
    run_steps.c.warning.is_distinct_from(_WARNING),
)


async def find_steps(conn: Connection) -> list[tuple[UUID, str]] | None:
    """Return the run and step ids of the task steps that are out of date, or None if none is running."""
    if not (rows := await conn.fetch(_OPEN_STEPS)):
        return None
    return [(row["run_id"], row["step_id"]) for row in rows if row["has_work"]]


async def update_warnings(conn: Connection) -> None:
    """Store why running task steps cannot proceed, and nudge the workflows of those where it has changed.

    Each step has its own transaction. A locked one is left for the next call.
    """
    for run_id, step_id in await query.fetch_records(conn, _WITH_NEW_WARNING):
        async with conn.transaction():
            if await conn.fetchrow(_LOCK_STEP, run_id, step_id):
                store = update(run_steps).filter_by(run_id=run_id, step_id=step_id).values(warning=_WARNING)
                await query.execute(conn, store)
                await commands.nudge_nowait(conn, [names.run_workflow_id(run_id)])


async def advance_step(conn: Connection, run_id: UUID, step_id: str) -> dict[UUID, list[UUID]] | None:
    """Copy the outcomes of a step's items to their jobs, and enqueue items for its next jobs. Idempotent.

    The workflow is nudged when the last job has ended.

    Returns:
        By workspace, the jobs whose items an operator has cancelled. The caller cancels them. None if the
        step is locked or has ended.
    """
    if not (step := await conn.fetchrow(_LOCK_STEP, run_id, step_id)):
        return None
    changed = await conn.fetch(_LOCK_CHANGED, run_id, step_id)
    endings = {row["id"]: ending for row in changed if (ending := _find_ending(row))}
    retried = {row["id"] for row in changed if row["attempt"] > 1 or row["failures"]}
    started = {row["id"] for row in changed if row["attempt"] and not row["is_started"]}
    await start_jobs(conn, list(started - (endings.keys() - retried)))  # `end_jobs` starts the others.
    await copy_attempts(conn, list(retried))
    await end_jobs(conn, list(endings.values()))
    if due := await conn.fetch(_LOCK_NEXT, run_id, step_id):
        await _enqueue(conn, step, due)
    cancelled = [
        row["id"] for row in changed if row["status"] == WorkStatus.CANCELLED and row["reason"] != SKIPPED
    ]
    if await conn.fetchval(_COUNT_LIVE, run_id, step_id, len(cancelled) + 1) <= len(cancelled):
        await commands.nudge_nowait(conn, [names.run_workflow_id(run_id)])
    return {step["workspace_id"]: cancelled} if cancelled else {}


def _find_ending(item: Record) -> JobEnding | None:
    if item["status"] == WorkStatus.DONE:
        return JobEnding(item["id"], None, "", item["result"], item["attempt"])
    if item["status"] != WorkStatus.FAILED and item["reason"] != SKIPPED:
        return None
    reason = TASK_FAILED if item["status"] == WorkStatus.FAILED else TASK_SKIPPED
    return JobEnding(item["id"], reason, item["error"] or "", None, item["attempt"])


async def _enqueue(conn: Connection, step: Record, due: Sequence[Record]) -> None:
    """Enqueue an item for each job, or end the job if its outcome is already known."""
    arguments, label = await task_arguments.load(conn, step), names.run_subject(step["run_id"])
    earlier = (
        await conn.fetch(_LINK_EARLIER, [job["id"] for job in due], step["resumes"])
        if step["resumes"]
        else []
    )
    items, endings = {}, {row["id"]: JobEnding(*row) for row in earlier}
    for job_id, spec in due:
        if "reason" in spec:
            endings[job_id] = JobEnding(job_id, spec["reason"], spec["error"])
        if job_id in endings:
            continue
        try:
            kind, payload, provenance = arguments.build(spec)
        except Invalid as error:  # A deploy has changed the task, or the subject does not fit its annotation.
            endings[job_id] = JobEnding(job_id, TASK_FAILED, f"{error.code}: {error.describe()}")
        else:
            items[job_id] = build_item(
                kind,
                payload,
                label=label,
                provenance={"job": str(job_id), "hops": step["hops"], **provenance},
            )
    await end_jobs(conn, list(endings.values()))
    if items:
        results = await enqueue(conn, step["workspace_id"], list(items.values()))
        await conn.execute(_LINK, list(items), [each.id for each in results])
