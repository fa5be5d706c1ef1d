# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Priority changes for runs, steps and jobs. All of them are idempotent.

Jobs are queued for workers in batches, and a queued batch keeps its old priority. A job that no worker has
claimed yet is therefore removed from its batch and queued again. A running job continues, and gets the new
priority only if it is retried.
"""

from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from sqlalchemy import update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, run_steps
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING, job_allows_sql
from runlane.registry.lifecycle.states import JobVerb, Priority
from runlane.registry.runs.lookups import is_step, lock_run, lock_step, read_job


@dataclass(frozen=True, slots=True)
class PriorityChange:
    """The result of changing the priority of a run, step or job.

    `jobs` is the number of jobs whose priority changed. `moved` is how many of those jobs had not started
    yet.
    """

    run_id: UUID
    jobs: int
    moved: int


def _update_jobs_sql(condition: str) -> str:
    return f"""
WITH found AS (
  SELECT id, status AS was FROM jobs WHERE {condition} AND priority <> $rank ORDER BY id FOR UPDATE
), changed AS (
  UPDATE jobs
  SET priority = $rank, dispatch_id = CASE WHEN jobs.status = {PENDING} THEN NULL ELSE jobs.dispatch_id END
  FROM found
  WHERE jobs.id = found.id
  RETURNING jobs.status
)
SELECT count(*) AS jobs, count(*) FILTER (WHERE status = {PENDING}) AS moved FROM changed
"""


_UPDATE_RUN_JOBS: Final = _update_jobs_sql(f"run_id = $run_id AND {LIVE_JOB}")
_UPDATE_STEP_JOBS: Final = _update_jobs_sql(f"run_id = $run_id AND step_id = $step_id AND {LIVE_JOB}")
# Only unfinished jobs can be cancelled, so that guard selects them.
_UPDATE_JOB: Final = _update_jobs_sql(f"id = $job_id AND {job_allows_sql(JobVerb.CANCEL)}")


async def set_run_priority(
    conn: Connection, workspace_id: UUID, run_id: UUID, priority: Priority, audit: AuditContext
) -> PriorityChange:
    """Set the priority of a run and its unfinished jobs.

    This also clears any priority that was set on an unfinished step, so that the step inherits the run's.

    Raises:
        NotFound: `run.not_found`.
        Conflict: `run.closed` if the run has ended.
    """
    run = await lock_run(conn, workspace_id, run_id)
    run.require_open()
    if is_changed := run.priority != priority.rank:
        await query.execute(conn, update(job_histories).filter_by(id=run_id).values(priority=priority.rank))
    clear = update(run_steps).filter_by(run_id=run_id, closed_at=None).values(priority=None)
    cleared = await query.execute(conn, clear.where(run_steps.c.priority.is_not(None)))
    ((jobs, moved),) = await query.fetch_records(conn, _UPDATE_RUN_JOBS, rank=priority.rank, run_id=run_id)
    if is_changed or cleared or jobs:
        entry = AuditEntry(AuditAction.RUN_PRIORITY, workspace_id, names.run_subject(run_id), jobs=jobs)
        await _nudge_and_audit(conn, run_id, priority, audit, entry)
    return PriorityChange(run_id, jobs, moved)


async def set_step_priority(
    conn: Connection, ref: StepIdentity, priority: Priority, audit: AuditContext
) -> PriorityChange:
    """Set the priority of a step's pending, running and future jobs.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `run.closed` if the run has ended; `step.closed` if the step has ended.
    """
    run = await lock_run(conn, ref.workspace_id, ref.run_id)
    run.require_open()
    step = await lock_step(conn, run, ref.step_id)
    step.require_open()
    if is_changed := step.priority != priority.rank:
        statement = update(run_steps).where(is_step(run.id, ref.step_id)).values(priority=priority.rank)
        await query.execute(conn, statement)
    ((jobs, moved),) = await query.fetch_records(
        conn, _UPDATE_STEP_JOBS, rank=priority.rank, run_id=run.id, step_id=ref.step_id
    )
    if is_changed or jobs:
        entry = AuditEntry(
            AuditAction.STEP_PRIORITY, ref.workspace_id, ref.subject, step_id=ref.step_id, jobs=jobs
        )
        await _nudge_and_audit(conn, run.id, priority, audit, entry)
    return PriorityChange(run.id, jobs, moved)


async def set_job_priority(
    conn: Connection, workspace_id: UUID, job_id: UUID, priority: Priority, audit: AuditContext
) -> PriorityChange:
    """Set the priority of a pending or running job.

    Raises:
        NotFound: `job.not_found`.
        Conflict: `job.final` if the job has ended.
    """
    job = await read_job(conn, workspace_id, job_id)
    job.require_live()
    await lock_run(conn, workspace_id, job.run_id)
    ((jobs, moved),) = await query.fetch_records(conn, _UPDATE_JOB, rank=priority.rank, job_id=job_id)
    if jobs:
        entry = AuditEntry(AuditAction.JOB_PRIORITY, workspace_id, names.job_subject(job_id), job_id=job_id)
        await _nudge_and_audit(conn, job.run_id, priority, audit, entry)
    else:  # The job may have ended while we waited for its lock.
        (await read_job(conn, workspace_id, job_id)).require_live()
    return PriorityChange(job.run_id, jobs, moved)


async def _nudge_and_audit(
    conn: Connection, run_id: UUID, priority: Priority, audit: AuditContext, entry: AuditEntry
) -> None:
    await commands.nudge_runs(conn, [run_id])
    await record_audit(conn, audit, replace(entry, ordinal=None, run_id=run_id, value=priority))
