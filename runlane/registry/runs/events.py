# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What is told of the runs of a project, beside what is told of every run.

How the scan of each target of a run ended: told once the run is closed, a portion of targets at a time.

A target of which any job failed, or was skipped since one before it failed, was not scanned as it should be;
one with a cancelled job was stopped by a person, which other events say. What belongs to a run carries its
cause, so that nobody is told target by target.
"""

from typing import Final
from uuid import UUID

from runlane.bus import outbox
from runlane.core import names
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.automation import ProjectRun
from runlane.events.payloads.inventory import TargetScanPayload
from runlane.registry.lifecycle.events import CAUSE_RUN, CAUSE_SCOPE
from runlane.registry.lifecycle.guards import COMPLETED, FAILED, is_rerun
from runlane.registry.lifecycle.states import JOBS, OUT_OF_SCOPE, JobVerb, RunVerb

_PROJECT: Final = """
SELECT p.id, p.name, h.workspace_id, h.hops
FROM job_histories h JOIN projects p ON p.id = h.project_id
WHERE h.id = $1
"""


async def emit_project_run_event(
    conn: Connection, run_id: UUID, verb: RunVerb, reason: str | None = None
) -> None:
    """Tells that a run began or ended, in the transaction of that, if it is of a project.

    One that a person has cancelled has failed, as far as its project is concerned.
    """
    row = await conn.fetchrow(_PROJECT, run_id)
    if row is None:
        return
    leaves = EVENT_CATALOG.project.run
    leaf = {RunVerb.START: leaves.started, RunVerb.COMPLETE: leaves.completed}.get(verb, leaves.failed)
    told = envelope(
        leaf,
        ProjectRun(project_id=row["id"], name=row["name"], run_id=run_id, reason=reason),
        workspace_id=row["workspace_id"],
        subject=names.project_subject(row["id"]),
        ordinal=str(run_id),
        hops=row["hops"],
    )
    await outbox.insert(conn, [told])


TARGETS_PER_CHUNK: Final = 2_000
"""Targets of one portion: each reads the jobs of the run once."""

_NOTE: Final = """
INSERT INTO pending_scan_events (workspace_id, run_id) SELECT workspace_id, id FROM job_histories
  WHERE id = $1
ON CONFLICT DO NOTHING
"""

_TAKE: Final = """
SELECT u.workspace_id, u.run_id, u.after_id, h.hops
FROM pending_scan_events u JOIN job_histories h ON h.id = u.run_id
ORDER BY u.due_at LIMIT 1 FOR UPDATE OF u SKIP LOCKED
"""

_SKIPPED: Final = f"'{JOBS.target_status(JobVerb.SKIP)}'"
_CANCELLED: Final = f"'{JOBS.target_status(JobVerb.CANCEL)}'"

_JOB_COUNTS_BY_TARGET: Final = f"""
SELECT r.target_id, count(j.id)::int AS jobs,
       count(*) FILTER (WHERE j.status = {COMPLETED})::int AS completed,
       count(*) FILTER (WHERE j.status = {FAILED})::int AS failed,
       count(*) FILTER (WHERE j.status = {_SKIPPED}
                              AND j.reason IS DISTINCT FROM '{OUT_OF_SCOPE}')::int AS skipped,
       count(*) FILTER (WHERE j.status = {_CANCELLED}
                              AND j.cause IS DISTINCT FROM '{CAUSE_SCOPE}')::int AS cancelled
FROM (
  SELECT target_id FROM run_targets WHERE run_id = $1 AND target_id > $2 ORDER BY target_id LIMIT $3
) AS r
LEFT JOIN jobs j ON j.run_id = $1 AND j.completed_at IS NOT NULL AND j.target_id = r.target_id
  AND (j.status IN ({COMPLETED}, {_SKIPPED}) OR NOT {is_rerun("j")})
GROUP BY r.target_id
ORDER BY r.target_id
"""

_GO_ON: Final = "UPDATE pending_scan_events SET after_id = $2, due_at = clock_timestamp() WHERE run_id = $1"

_END: Final = "DELETE FROM pending_scan_events WHERE run_id = $1"


async def queue_scan_events(conn: Connection, run_id: UUID) -> None:
    """Has the targets of a run told of, in the transaction in which it is closed. Harmless to repeat."""
    await conn.execute(_NOTE, run_id)


async def emit_scan_events(conn: Connection) -> bool:
    """Tells of a portion of the targets of the run that waits for longest; False: none waits.

    Repeated after a rollback it tells the same. Indexes: pending_scan_events_due,
    jobs_ended and primary keys.
    """
    run = await conn.fetchrow(_TAKE)
    if run is None:
        return False
    rows = await conn.fetch(_JOB_COUNTS_BY_TARGET, run["run_id"], run["after_id"], TARGETS_PER_CHUNK)
    told = [_scanned(run, row) for row in rows if row["completed"] + row["failed"] and not row["cancelled"]]
    await outbox.insert(conn, told)
    if len(rows) < TARGETS_PER_CHUNK:
        await conn.execute(_END, run["run_id"])
    else:
        await conn.execute(_GO_ON, run["run_id"], rows[-1]["target_id"])
    return True


def _scanned(run: Record, row: Record) -> Envelope:
    leaves = EVENT_CATALOG.target.scan
    why = _why(row)
    return envelope(
        leaves.failed if why else leaves.completed,
        TargetScanPayload(target_id=row["target_id"], run_id=run["run_id"], reason=why),
        workspace_id=run["workspace_id"],
        subject=names.target_subject(row["target_id"]),
        ordinal=str(run["run_id"]),
        cause=CAUSE_RUN,
        hops=run["hops"],
    )


def _why(row: Record) -> str | None:
    """Why the scan of a target is not what it should be; None: it is."""
    said = [f"{row[how]} {how}" for how in ("failed", "skipped") if row[how]]
    return f"of {row['jobs']} jobs {' and '.join(said)}" if said else None
