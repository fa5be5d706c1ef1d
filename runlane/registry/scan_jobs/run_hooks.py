# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What a scan does when its run starts, changes its owner, is cancelled or ends.

The engine in `runs` calls these functions inside its own transactions. The order of the calls is the lock
order, which is why a cancellation has several hooks.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG
from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.containment import containing_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.status_guards import status_in
from runlane.db.tables import dispatches, job_attempts, jobs
from runlane.inventory.findings import silence
from runlane.registry.fleet.presence import notify_workers, send_control_message
from runlane.registry.lifecycle.events import RunRow, run_event
from runlane.registry.lifecycle.guards import IN_PROGRESS
from runlane.registry.lifecycle.states import JobStatus, RunStatus, RunVerb
from runlane.registry.scan_jobs import shards
from runlane.registry.scan_jobs.events import emit_project_run_event, queue_scan_events
from runlane.registry.scan_jobs.finalization import list_slow_batches
from runlane.registry.scan_jobs.optional_steps import remove_step, remove_unavailable_steps

# Call number 0 marks the dispatch of a re-merge, which has no activity that would end it.
_ABANDONED_DISPATCHES = f"""
SELECT DISTINCT j.dispatch_id
FROM jobs j
JOIN dispatches d ON d.id = j.dispatch_id AND d.workflow_id = $2
JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
JOIN workers w ON w.id = j.worker_id
WHERE j.run_id = $1 AND j.completed_at IS NULL AND j.status = {IN_PROGRESS}
  AND (d.call_number = 0 OR w.status IN ('offline', 'revoked') OR w.deleted_at IS NOT NULL
       OR w.incarnation IS DISTINCT FROM a.incarnation)
"""

_EMPTY_DISPATCHES = """
SELECT d.id FROM dispatches d
WHERE d.run_id = $1 AND d.workflow_id = $2 AND d.closed_at IS NULL
  AND NOT EXISTS (SELECT 1 FROM jobs j WHERE j.dispatch_id = d.id AND j.completed_at IS NULL)
"""

# The time bound keeps other runs of the same hosts from holding this one open.
_PENDING_MATCHES: Final = f"""
SELECT p.id FROM pending_matches p, {lookup_sql("assets", "id = p.asset_id")} a
WHERE p.workspace_id = (SELECT workspace_id FROM job_histories WHERE id = $1) AND p.is_urgent
  AND p.due_at <= (SELECT max(closed_at) FROM run_steps WHERE run_id = $1) AND EXISTS (
    SELECT FROM {containing_sql("a")} t, run_targets r
    WHERE r.run_id = $1 AND r.target_id = t.id {AS_LOOKUP})
ORDER BY p.due_at LIMIT $2
"""


async def on_start(conn: Connection, run: RunRow) -> None:
    """Emit the project's event for a run that has just been marked as running."""
    if run.project_id:
        await emit_project_run_event(conn, run.id, RunVerb.START)


async def on_adopt(conn: Connection, workspace_id: UUID, run_id: UUID, kind: str) -> None:
    """Remove a new scan's optional steps that no worker can run, and queue its targets' start events."""
    if kind != names.TASKS_KIND:
        await remove_unavailable_steps(conn, workspace_id, run_id)
        await queue_scan_events(conn, workspace_id, run_id, is_start=True)


async def on_take_over(conn: Connection, run_id: UUID) -> list[UUID]:
    """End the previous owner's batches and shards, and return the batches that workers have claimed."""
    is_live = (jobs.c.run_id == run_id, jobs.c.completed_at.is_(None))
    unclaimed = (*is_live, status_in(jobs, JobStatus.PENDING), jobs.c.dispatch_id.is_not(None))
    await query.execute(conn, update(jobs).where(*unclaimed).values(dispatch_id=None))
    open_dispatches = update(dispatches).filter_by(run_id=run_id, closed_at=None)
    await query.execute(conn, open_dispatches.values(closed_at=query.clock_timestamp()))
    await shards.close_shards(conn, run_id)
    dispatched = (*is_live, status_in(jobs, JobStatus.IN_PROGRESS), jobs.c.dispatch_id.is_not(None))
    orphans = select(jobs.c.dispatch_id).distinct().where(*dispatched)
    return await query.fetch_values(conn, orphans)


async def on_rerun(conn: Connection, workspace_id: UUID, rerun_id: UUID, left_out: Iterable[str]) -> None:
    """Remove from a rerun the optional steps that its original left out."""
    for step_id in left_out:
        await remove_step(conn, workspace_id, rerun_id, step_id)


async def before_cancel(conn: Connection, run_id: UUID) -> None:
    """End the shards of a run that is about to be marked as cancelled."""
    await shards.close_shards(conn, run_id)


async def on_cancel(conn: Connection, run_id: UUID) -> None:
    """Emit the project's event for a run that has just been marked as cancelled."""
    await emit_project_run_event(conn, run_id, RunVerb.CANCEL, "cancelled")


async def after_cancel(conn: Connection, run_id: UUID) -> None:
    """Tell all scan workers to stop the jobs of a cancelled run, once the transaction commits."""
    await send_control_message(conn, {"kind": "cancel_run", "run": str(run_id)})


async def on_cancel_jobs(conn: Connection, rows: Sequence[Record]) -> None:
    """End the open attempts of cancelled jobs. A row has a `worker_id` if a scan worker runs its job."""
    if running := [row["id"] for row in rows if row["worker_id"]]:
        await query.execute(
            conn,
            update(job_attempts)
            .where(query.any_of(job_attempts.c.job_id, running), job_attempts.c.ended_at.is_(None))
            .values(ended_at=query.clock_timestamp(), outcome=Outcome.CANCELLED),
        )


async def after_cancel_jobs(conn: Connection, rows: Sequence[Record]) -> None:
    """Tell the scan workers that run these cancelled jobs to stop them, once the transaction commits."""
    await notify_workers(conn, rows)


async def on_close(conn: Connection, run: RunRow, verb: RunVerb) -> None:
    """Report the end of a run to its project and its targets, and record which targets did not answer."""
    if run.project_id:
        reason = "cancelled" if run.status is RunStatus.CANCELLED else None
        await emit_project_run_event(conn, run.id, verb, reason)
    if run.kind in (names.IMPORT_KIND, names.TASKS_KIND):
        return
    await queue_scan_events(conn, run.workspace_id, run.id)
    if silent := await silence.settle_tries(conn, run.workspace_id, run.id):
        described = replace(run, failure=silence.describe_silence(silent))
        await outbox.insert(conn, [run_event(EVENT_CATALOG.scan.unanswered, described)])


async def find_pending_matches(conn: Connection, run_id: UUID, limit: int) -> list[UUID]:
    """Return the urgent matches of a run's hosts that were due when its latest step ended."""
    return await query.fetch_values(conn, _PENDING_MATCHES, run_id, limit)


async def find_late_batches(
    conn: Connection, run_id: UUID, workflow_id: str
) -> tuple[list[UUID], list[UUID]]:
    """Return a workflow's orphaned batches and its slow batches. See `runs.service.RunBatches`."""
    orphans = await query.fetch_values(conn, _ABANDONED_DISPATCHES, run_id, workflow_id)
    orphans += await query.fetch_values(conn, _EMPTY_DISPATCHES, run_id, workflow_id)
    slow = await list_slow_batches(conn, run_id, workflow_id)
    return orphans, [batch for batch in slow if batch not in orphans]
