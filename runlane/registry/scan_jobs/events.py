# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Events that report the start and end of a scan run, per project and per target.

The project events are `project.run.*`. The target events are `target.scan.*`, and a background task emits
them in chunks. They have `cause` set to `run`, so that users do not get one notification per target.

A target's scan is reported as failed if one of the target's jobs failed, or was skipped because an earlier
step failed. If a user cancelled one of the target's jobs, no end event is emitted for the target.
"""

from functools import cache
from typing import Final
from uuid import UUID

from sqlalchemy import bindparam, delete, func, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, TEMPLATE_ID, EventTemplate, TemplatedEvent, envelope
from runlane.bridge.events.payloads.automation import ProjectRun
from runlane.bridge.events.payloads.inventory import TargetScanPayload
from runlane.core import names
from runlane.db import locks, parking, query
from runlane.db.connection import Connection, Record
from runlane.db.tables import job_histories, pending_scan_events, projects
from runlane.registry.lifecycle.events import CAUSE_EXCLUSION, CAUSE_RUN
from runlane.registry.lifecycle.guards import COMPLETED, FAILED, is_rerun
from runlane.registry.lifecycle.states import JOBS, OUT_OF_SCOPE, JobVerb, RunVerb
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET

TARGETS_PER_CHUNK: Final = 2_000
"""The usual number of targets per transaction."""

JOBS_PER_CHUNK_TARGET: Final = 10
MAX_TARGETS_PER_CHUNK: Final = 10_000
"""Each chunk of end events reads all of the run's finished jobs, so a run with many jobs gets larger chunks:
one target for every `JOBS_PER_CHUNK_TARGET` jobs, up to this limit."""

_LOOP: Final = parking.Loop("scan events")

_LOCK_NEXT_RUN: Final = f"""
SELECT u.workspace_id, u.run_id, u.is_start, u.after_id, h.hops,
       NOT u.is_start AND h.status = {FAILED} AS has_failed,
       (SELECT coalesce(sum(s.jobs_total), 0) FROM run_steps s WHERE s.run_id = u.run_id)::bigint AS jobs
FROM pending_scan_events u JOIN job_histories h ON h.id = u.run_id
WHERE (u.is_start OR NOT EXISTS (SELECT FROM pending_scan_events s WHERE s.run_id = u.run_id AND s.is_start))
  AND {parking.is_due_sql(_LOOP, "u.run_id")}
ORDER BY u.due_at LIMIT 1 FOR UPDATE OF u SKIP LOCKED
"""

_SKIPPED: Final = f"'{JOBS.target_status(JobVerb.SKIP)}'"
_CANCELLED: Final = f"'{JOBS.target_status(JobVerb.CANCEL)}'"

_NEXT_TARGETS: Final = """
SELECT target_id FROM run_targets WHERE run_id = $1 AND target_id > $2 ORDER BY target_id LIMIT $3
"""

# There is no join with the targets: statistics rarely know a new run, and a nested loop would be quadratic.
_JOB_COUNTS_BY_TARGET: Final = f"""
SELECT j.target_id, count(*)::int AS jobs,
       count(*) FILTER (WHERE j.status = {COMPLETED})::int AS completed,
       count(*) FILTER (WHERE j.status = {FAILED})::int AS failed,
       count(*) FILTER (WHERE j.status = {_SKIPPED}
                              AND j.reason IS DISTINCT FROM '{OUT_OF_SCOPE}')::int AS skipped,
       count(*) FILTER (WHERE j.status = {_CANCELLED}
                              AND j.cause IS DISTINCT FROM '{CAUSE_EXCLUSION}')::int AS cancelled
FROM jobs j
WHERE j.run_id = $1 AND j.completed_at IS NOT NULL AND j.target_id BETWEEN $2 AND $3
  AND j.toolset <> '{WORKFLOW_TOOLSET}'
  AND (j.status IN ({COMPLETED}, {_SKIPPED}) OR NOT {is_rerun("j")})
GROUP BY j.target_id
"""

_RUN_PROJECT: Final = (
    select(projects.c.id, projects.c.name, job_histories.c.workspace_id, job_histories.c.hops)
    .join_from(job_histories, projects, projects.c.id == job_histories.c.project_id)
    .where(job_histories.c.id == bindparam("run_id"))
)


async def emit_project_run_event(
    conn: Connection, run_id: UUID, verb: RunVerb, reason: str | None = None
) -> None:
    """Emit the `project.run.*` event for a run's start or end, if the run belongs to a project.

    A cancelled run is reported as failed.
    """
    leaves = EVENT_CATALOG.project.run
    for project_id, name, workspace_id, hops in await query.fetch_records(conn, _RUN_PROJECT, run_id=run_id):
        event = envelope(
            {RunVerb.START: leaves.started, RunVerb.COMPLETE: leaves.completed}.get(verb, leaves.failed),
            ProjectRun(project_id=project_id, name=name, run_id=run_id, reason=reason),
            workspace_id=workspace_id,
            subject=names.run_subject(run_id),  # Only the run is locked, so only its events are ordered.
            hops=hops,
        )
        await outbox.insert(conn, [event])


async def queue_scan_events(
    conn: Connection, workspace_id: UUID, run_id: UUID, *, is_start: bool = False
) -> None:
    """Request the `target.scan.*` events for each target of a run that is starting or ending. Idempotent.

    Call this in the transaction that changes the run. `emit_scan_events` emits the events later.
    """
    statement = insert(pending_scan_events).values(
        workspace_id=workspace_id, run_id=run_id, is_start=is_start
    )
    await query.execute(conn, statement.on_conflict_do_nothing())
    await query.execute(conn, select(func.pg_notify(names.SCAN_EVENTS_CHANNEL, "")))


async def emit_scan_events(conn: Connection) -> bool:
    """Emit the next chunk of `target.scan.*` events, which report that a target's scan started or ended.

    The events must first be requested with `queue_scan_events`. The oldest request is served first. A retry
    after a rollback emits the same events.

    Returns False if no request is waiting, or if another process is already emitting these events.
    """
    # Uses the indexes pending_scan_events_due and jobs_ended.
    # Runs share targets, so concurrent emitters could commit one target's events out of order.
    if not await locks.try_lock(conn, locks.SCAN_EVENTS):
        return False
    run = await conn.fetchrow(_LOCK_NEXT_RUN)
    if run is None:
        return False
    async with parking.isolate(conn, _LOOP, run["run_id"]):
        await _emit_chunk(conn, run)
    return True


async def _emit_chunk(conn: Connection, run: Record) -> None:
    scaled = 0 if run["is_start"] else min(run["jobs"] // JOBS_PER_CHUNK_TARGET, MAX_TARGETS_PER_CHUNK)
    limit = max(TARGETS_PER_CHUNK, scaled)
    rows = await conn.fetch(_NEXT_TARGETS, run["run_id"], run["after_id"], limit)
    scanned = rows if run["is_start"] or not rows else await _count_jobs(conn, run["run_id"], rows)
    await outbox.insert(conn, _build_scan_events(run, scanned))
    key = {"run_id": run["run_id"], "is_start": run["is_start"]}
    if len(rows) < limit:
        await query.execute(conn, delete(pending_scan_events).filter_by(**key))
    else:
        cursor = {"after_id": rows[-1]["target_id"], "due_at": query.clock_timestamp()}
        await query.execute(conn, update(pending_scan_events).filter_by(**key).values(cursor))


async def _count_jobs(conn: Connection, run_id: UUID, targets: list[Record]) -> list[Record]:
    """Count a run's completed and failed jobs for each of `targets`, which must be sorted by id.

    A target is omitted if it has a cancelled job, or if none of its jobs completed or failed.
    """
    ids = [target["target_id"] for target in targets]
    counts = {
        row["target_id"]: row for row in await conn.fetch(_JOB_COUNTS_BY_TARGET, run_id, ids[0], ids[-1])
    }
    rows = (counts[target_id] for target_id in ids if target_id in counts)
    return [row for row in rows if row["completed"] + row["failed"] and not row["cancelled"]]


def _build_scan_events(run: Record, targets: list[Record]) -> list[TemplatedEvent]:
    leaves = EVENT_CATALOG.target.scan

    @cache
    def build_template(reason: str | None) -> EventTemplate:
        ended = leaves.failed if reason else leaves.completed
        example = envelope(
            leaves.started if run["is_start"] else ended,
            TargetScanPayload(
                target_id=TEMPLATE_ID, run_id=run["run_id"], reason=reason, has_run_failed=run["has_failed"]
            ),
            workspace_id=run["workspace_id"],
            subject=names.target_subject(TEMPLATE_ID),
            cause=CAUSE_RUN,
            hops=run["hops"],
        )
        return EventTemplate(example, ("target_id",), str(run["run_id"]))

    return [TemplatedEvent(build_template(_describe_failures(row)), (row["target_id"],)) for row in targets]


def _describe_failures(counts: Record) -> str | None:
    if not (counts.get("failed") or counts.get("skipped")):
        return None
    failures = [f"{counts[status]} {status}" for status in ("failed", "skipped") if counts[status]]
    return f"{' and '.join(failures)} out of {counts['jobs']} jobs"
