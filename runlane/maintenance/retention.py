# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Periodic deletion of old outbox partitions, audit events, finished jobs, raw results and other rows.

Unfinished work is never deleted, however old it is. Each run keeps a row; see `thin_runs`.
Source: job registry specification, "Retention".
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

import asyncpg
from sqlalchemy import ColumnElement, and_, delete, exists, or_, select

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit_log import AuditArchive, AuditEventRow
from runlane.bridge.bus.checkpoints import LANE_DEAD_AFTER
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.scanning import JobResultCleaned
from runlane.core import names
from runlane.core.names import RUN_PREFIX
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import job_attempts, job_results, jobs
from runlane.maintenance.model import Retention
from runlane.registry.scan_jobs.rotation import MAX_AGE_DAYS
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET

OUTBOX_DAYS: Final = 7
"""The database function that drops partitions enforces the same minimum age."""
STATISTICS_DAYS: Final = 800
DELETED_TARGET_DAYS: Final = 30

_OLD_PARTITIONS: Final = f"""
SELECT c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
WHERE i.inhparent = 'outbox_batches'::regclass AND c.relname ~ '^outbox_[0-9]{{8}}$'
  AND c.relname < 'outbox_' || to_char(clock_timestamp() - interval '{OUTBOX_DAYS} days', 'YYYYMMDD')
ORDER BY 1
"""

# The default partition holds events written before their day's partition existed, and is never dropped.
_PRUNE_DEFAULT_PARTITION: Final = f"""
WITH handled AS (
  SELECT least(published_seq, (SELECT min(last_seq) FROM lane_checkpoints
                               WHERE heartbeat_at > clock_timestamp() - $2::interval)) AS seq
  FROM bus_state
), gone AS (
  DELETE FROM outbox_default WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM outbox_default
    WHERE created_at < clock_timestamp() - interval '{OUTBOX_DAYS} days'
      AND last_seq <= (SELECT seq FROM handled)
    LIMIT $1))
  RETURNING last_seq
), noted AS (
  UPDATE bus_state SET pruned_seq = greatest(pruned_seq, (SELECT max(last_seq) FROM gone))
  WHERE EXISTS (SELECT FROM gone)
)
SELECT count(*) FROM gone
"""

_OLDEST_AUDIT_EVENTS: Final = """
SELECT audit_id, workspace_id, event_id, bus_seq, type, subject, actor_id, actor_type, outcome, severity,
       data, occurred_at, recorded_at, actor_issuers,
       recorded_at < clock_timestamp() - make_interval(days => $2) AS is_old
FROM audit_events ORDER BY audit_id LIMIT $1
"""


async def find_old_partitions(conn: Connection) -> list[str]:
    """Return the outbox partitions that are old enough to drop, oldest first."""
    return await query.fetch_values(conn, _OLD_PARTITIONS)


async def drop_partition(conn: Connection, partition: str) -> bool | None:
    """Try to drop an outbox partition.

    Returns True if it was dropped, False if a lane still needs it, and None if it is locked.
    """
    try:
        async with conn.transaction():
            return bool(await conn.fetchval("SELECT runlane_drop_outbox_partition($1)", partition))
    except asyncpg.LockNotAvailableError:
        return None


async def prune_default_partition(conn: Connection, limit: int) -> int:
    """Delete up to `limit` expired rows from the outbox's default partition, and return their number."""
    return int(await conn.fetchval(_PRUNE_DEFAULT_PARTITION, limit, LANE_DEAD_AFTER))


async def find_old_audit_events(conn: Connection, limit: int, days: int) -> list[AuditEventRow]:
    """Return up to `limit` audit events that are older than `days` days, in id order.

    The list ends before the first event that is too recent. It therefore skips no events, and the caller can
    delete them as one range of ids.
    """
    rows = await conn.fetch(_OLDEST_AUDIT_EVENTS, limit, days)
    old_count = next((index for index, row in enumerate(rows) if not row["is_old"]), len(rows))
    return [query.to_row(row, AuditEventRow) for row in rows[:old_count]]


async def delete_audit_events(conn: Connection, archive: AuditArchive, count: int) -> None:
    """Delete audit events after they have been copied to an archive file, and record the file's location.

    `count` is the number of events in the archive.

    Raises:
        asyncpg.PostgresError: The rows do not match the archive, or are too recent to delete.
    """
    arguments = archive.first_id, archive.last_id, count, archive.key, archive.sha256
    await conn.execute("SELECT runlane_drop_archived_audit($1, $2, $3, $4, $5)", *arguments)


_NEEDED_RUNS: Final = """
SELECT id FROM job_histories WHERE closed_at IS NULL
UNION ALL
SELECT unnest(s.resumes || coalesce(s.copied_from, s.run_id))
FROM job_histories h JOIN run_steps s ON s.run_id = h.id
WHERE cardinality(h.owed_undos) > 0 OR h.closed_at IS NULL AND h.rerun_of IS NOT NULL"""
"""The runs that keep their scan jobs at any age."""

# Ids sort by creation time, and a job finishes after it is created. The bound on the id therefore skips all
# younger jobs without an index on `completed_at`.
_OLD_JOBS: Final = f"""
SELECT id FROM jobs
WHERE id > $1 AND id < (SELECT uuidv7(make_interval(days => -$3::int)))
  AND completed_at < clock_timestamp() - make_interval(days => $3)
  AND toolset <> '{WORKFLOW_TOOLSET}' AND run_id NOT IN ({_NEEDED_RUNS})
ORDER BY id LIMIT $2
"""


async def find_old_jobs(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Find scan jobs that finished more than `days` days ago, oldest first.

    A run that is open or owes an undo still needs its own, and those that it has copied. The jobs of tasks,
    waits and approvals go all at once, in `compaction.prune_runs`.
    """
    return await query.fetch_values(conn, _OLD_JOBS, after, limit, days)


async def prune_jobs(conn: Connection, job_ids: Sequence[UUID], days: int) -> list[UUID]:
    """Delete the jobs in `job_ids` that finished more than `days` days ago, and return their ids.

    The jobs' attempts and error logs are deleted too.
    """
    old = delete(jobs).where(query.any_of(jobs.c.id, job_ids), jobs.c.completed_at < _cutoff(days))
    return await query.fetch_values(conn, old.returning(jobs.c.id))


@dataclass(frozen=True, slots=True)
class PruneRule:
    """A table to delete expired rows from, and the SQL condition (on alias `r`) that selects them."""

    table: str
    condition: str
    watermark_sql: str = ""  # Runs before the deletion, to record how far it reaches.
    page_size: int | None = None  # For rows that take many others with them.


def build_prune_rules(periods: Retention) -> tuple[PruneRule, ...]:
    """Return the rules for deleting expired rows from tables such as `commands` and `notifications`.

    Jobs, job results, audit events and the outbox are not included, because separate functions delete them.
    """

    def older(column: str, days: int) -> str:
        return f"r.{column} < clock_timestamp() - interval '{days} days'"

    # Rate-limited claims prune these rows themselves, but that stops once the last rate limit is deleted.
    unshared = """NOT EXISTS (SELECT FROM job_attempts a WHERE a.job_id = r.job_id AND a.attempt = r.attempt
        AND (a.ended_at IS NULL OR a.ended_at > clock_timestamp() - interval '1 day'))"""
    unused = "NOT EXISTS (SELECT FROM jobs j WHERE j.dispatch_id = r.id AND j.completed_at IS NULL)"
    compacted = (
        f"{older('closed_at', periods.routine_jobs_days)} AND r.run_id IN (SELECT run_id FROM run_outcomes)"
    )
    labelled = f"substr(r.label, {len(RUN_PREFIX) + 1})"
    is_of_run = f"r.label ^@ '{RUN_PREFIX}' AND pg_input_is_valid({labelled}, 'uuid')"
    # Callers' idempotency keys never expire, and a failed dependency stays a barrier.
    # The items of a run stay for as long as its jobs do.
    unneeded = f"""(r.key IS NULL OR r.key ^@ 'cron/' AND r.key ^@ r.label) AND NOT EXISTS (
        SELECT FROM work_item_edges e WHERE e.workspace_id = r.workspace_id AND e.dep_id = r.id)
        AND NOT EXISTS (
          SELECT FROM job_histories
          WHERE id = (SELECT {labelled}::uuid WHERE {is_of_run}) AND jobs_pruned_at IS NULL {AS_LOOKUP})"""
    # Each deployment of a site may rename its scripts. A host that is no longer crawled keeps its URLs.
    replaced = f"""EXISTS (SELECT FROM urls u WHERE u.last_seen > least(r.gone_at, r.stale_at)
        AND (u.workspace_id, u.asset_id) = (r.workspace_id, r.asset_id) {AS_LOOKUP})"""
    old_notification = older("updated_at", 30)
    # A stream subscriber whose position is below `pruned_seq` has missed notifications.
    watermark = f"""
    UPDATE notification_state SET pruned_seq = greatest(pruned_seq, gone.seq)
    FROM (SELECT max(r.seq) AS seq FROM notifications r WHERE {old_notification}) AS gone
    WHERE gone.seq > pruned_seq
    """
    return (
        PruneRule("commands", older("done_at", 7)),
        PruneRule("dispatches", f"({older('closed_at', periods.jobs_days)} OR {compacted}) AND {unused}"),
        PruneRule("deliveries", f"{older('ended_at', 30)} AND r.state <> 'pending'"),
        PruneRule("delivery_windows", older("started_at", 1)),
        PruneRule("operations", older("finished_at", periods.jobs_days)),
        PruneRule("run_operations", older("finished_at", periods.jobs_days)),
        PruneRule("pauses", older("resumed_at", periods.jobs_days)),
        PruneRule(
            "schedule_firings",
            f"{older('due_at', periods.jobs_days)} AND r.outcome <> 'buffered' "
            f"AND (NOT r.is_backfill OR {older('recorded_at', periods.jobs_days)})",
        ),
        PruneRule("service_checks", older("tried_at", max(periods.jobs_days, MAX_AGE_DAYS))),
        PruneRule("run_shards", older("closed_at", periods.jobs_days)),
        PruneRule("idempotency_keys", older("created_at", 1)),
        PruneRule("notifications", old_notification, watermark),
        PruneRule("daily_statistics", older("day", STATISTICS_DAYS)),
        PruneRule("notification_mutes", older("until", 1)),
        PruneRule("rate_shares", unshared),
        PruneRule("rate_waiters", older("checked_at", 1)),
        PruneRule("api_replicas", older("seen_at", 1)),
        PruneRule("parked_units", older("expires_at", 1)),
        PruneRule("gateway_replicas", older("seen_at", 1)),
        PruneRule("work_items", f"{older('ended_at', periods.jobs_days)} AND {unneeded}"),
        PruneRule("urls", f"{older('last_seen', periods.jobs_days)} AND {replaced}"),
        PruneRule("assets", older("deleted_at", DELETED_TARGET_DAYS), page_size=100),
    )


async def prune_rows(conn: Connection, rule: PruneRule, limit: int) -> int:
    """Delete up to `limit` expired rows, skipping locked ones, and return their number."""
    if rule.watermark_sql:
        await conn.execute(rule.watermark_sql)
    page = f"SELECT ctid FROM {rule.table} r WHERE {rule.condition} LIMIT $1 FOR UPDATE SKIP LOCKED"
    return await query.execute(conn, f"DELETE FROM {rule.table} WHERE ctid = ANY(ARRAY({page}))", limit)


async def find_orphaned_results(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Find stored job results that are more than `days` days old and no longer needed.

    A result is still needed while the job attempt that produced it is running. It is also needed if it could
    not be merged and a retry is still possible.
    """
    result = job_results.c
    statement = select(result.id).where(result.id > after, _is_orphaned(days))
    return await query.fetch_values(conn, statement.order_by(result.id).limit(limit))


async def delete_results(conn: Connection, result_ids: Sequence[UUID], days: int) -> list[str]:
    """Delete job results that are no longer needed, and emit a `job.result.cleaned` event for each.

    Returns each deleted result's key in object storage, or "" if the result was stored in the database. The
    caller must delete those objects after committing.
    """
    result = job_results.c
    orphans = delete(job_results).where(query.any_of(result.id, result_ids), _is_orphaned(days))
    statement = orphans.returning(result.id, result.workspace_id, result.run_id, result.object_key)
    rows = await query.fetch_records(conn, statement)
    await outbox.insert(
        conn, [_cleaned_event(row["workspace_id"], str(row["id"]), row["run_id"]) for row in rows]
    )
    return [row["object_key"] or "" for row in rows]


async def emit_objects_cleaned(conn: Connection, workspaces: Mapping[str, UUID]) -> None:
    """Emit a `job.result.cleaned` event for each job result that was deleted from object storage.

    `workspaces` maps each deleted object's key to its workspace id. Event ids are derived from the keys, so a
    repeated call produces the same ids.
    """
    await outbox.insert(conn, [_cleaned_event(owner, key, None) for key, owner in workspaces.items()])


def _cutoff(days: int) -> ColumnElement[datetime]:
    return query.clock_timestamp() - timedelta(days=days)


def _is_orphaned(days: int) -> query.Condition:
    result, attempt = job_results.c, job_attempts.c
    is_needed = exists().where(attempt.result_id == result.id, or_(attempt.ended_at.is_(None), result.kept))
    return and_(result.created_at < _cutoff(days), ~is_needed)


def _cleaned_event(workspace_id: UUID, result_ref: str, run_id: UUID | None) -> Envelope:
    return envelope(
        EVENT_CATALOG.job.result.cleaned,
        JobResultCleaned(result_ref=result_ref, run_id=run_id),
        workspace_id=workspace_id,
        subject=names.result_subject(result_ref),
    )
