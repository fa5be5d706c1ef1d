# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What leaves the event tables: days of the outbox that everybody has handled, audit events once archived.

What is pruned by age: jobs in a final state, and rows that only served what is over.

Live work is never pruned, however old. Runs are kept: findings refer to them.
Source: Job registry, Retention.

Staged results that nobody needs any more: left by a process that died between two of its acts.

A result that an open attempt refers to is live work. One that a merge kept is kept while its attempt is.
Source: Job registry, Retention (staged results).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

import asyncpg

from runlane.bus import outbox
from runlane.bus.outbox import LANE_DEAD_AFTER
from runlane.core import names
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.scanning import JobResultCleaned
from runlane.maintenance.model import Retention

OUTBOX_DAYS: Final = 7
"""The functions of the schema refuse younger days."""

_DAYS: Final = f"""
SELECT c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
WHERE i.inhparent = 'outbox'::regclass AND c.relname ~ '^outbox_[0-9]{{8}}$'
  AND c.relname < 'outbox_' || to_char(clock_timestamp() - interval '{OUTBOX_DAYS} days', 'YYYYMMDD')
ORDER BY 1
"""

# Events that came before their day's partition are in this one, which is never dropped.
_STRAYS: Final = f"""
WITH handled AS (
  SELECT least(published_seq, (SELECT min(last_seq) FROM lane_checkpoints
                               WHERE heartbeat_at > clock_timestamp() - $2::interval)) AS seq
  FROM bus_state
), gone AS (
  DELETE FROM outbox_default WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM outbox_default
    WHERE created_at < clock_timestamp() - interval '{OUTBOX_DAYS} days'
      AND bus_seq <= (SELECT seq FROM handled)
    LIMIT $1))
  RETURNING bus_seq
), noted AS (
  UPDATE bus_state SET pruned_seq = greatest(pruned_seq, (SELECT max(bus_seq) FROM gone))
  WHERE EXISTS (SELECT FROM gone)
)
SELECT count(*) FROM gone
"""

_AUDIT: Final = """
SELECT audit_id, workspace_id, event_id, bus_seq, type, subject, actor_id, actor_type, outcome, severity,
       data, occurred_at, recorded_at, recorded_at < clock_timestamp() - make_interval(days => $2) AS is_old
FROM audit_events ORDER BY audit_id LIMIT $1
"""


@dataclass(frozen=True, slots=True)
class Archived:
    """Audit events from `first_id` to `last_id`, and the object that has them."""

    first_id: int
    last_id: int
    events: int
    key: str
    sha256: bytes


async def old_days(conn: Connection) -> list[str]:
    """Partitions of the outbox that are old enough to go, oldest first."""
    return [row["relname"] for row in await conn.fetch(_DAYS)]


async def drop_day(conn: Connection, partition: str) -> bool | None:
    """Drops a partition that everybody has handled; False: somebody has not, None: it is busy."""
    try:
        async with conn.transaction():
            return bool(await conn.fetchval("SELECT runlane_drop_outbox_partition($1)", partition))
    except asyncpg.LockNotAvailableError:
        return None


async def drop_strays(conn: Connection, limit: int) -> int:
    """Deletes up to `limit` old events that are in no day's partition; returns how many."""
    return int(await conn.fetchval(_STRAYS, limit, LANE_DEAD_AFTER))


async def oldest_audit(conn: Connection, limit: int, days: int) -> Sequence[Record]:
    """The oldest audit events that are so many days old, in order, without a gap. Index: the primary key."""
    rows = await conn.fetch(_AUDIT, limit, days)
    young = next((at for at, row in enumerate(rows) if not row["is_old"]), len(rows))
    return rows[:young]


async def drop_audit(conn: Connection, archived: Archived) -> None:
    """Deletes archived audit events and notes where they are.

    Raises:
        asyncpg.PostgresError: they are not exactly those of the archive, or too young.
    """
    await conn.execute(
        "SELECT runlane_drop_archived_audit($1, $2, $3, $4, $5)",
        archived.first_id,
        archived.last_id,
        archived.events,
        archived.key,
        archived.sha256,
    )


# Ids are drawn in order of time, and a job ends after it was made: no index on `completed_at` is needed, and
# what is younger is not read.
_OLD_JOBS: Final = """
SELECT id FROM jobs
WHERE id > $1 AND id < (SELECT uuidv7(make_interval(days => -$3::int)))
  AND completed_at < clock_timestamp() - make_interval(days => $3)
ORDER BY id LIMIT $2
"""

_PRUNE_JOBS: Final = """
DELETE FROM jobs WHERE id = ANY($1::uuid[]) AND completed_at < clock_timestamp() - make_interval(days => $2)
RETURNING id, run_id
"""

_EMPTY_RUNS: Final = """
UPDATE job_histories h SET jobs_pruned_at = clock_timestamp()
WHERE h.id = ANY($1::uuid[]) AND h.closed_at IS NOT NULL AND h.jobs_pruned_at IS NULL
  AND NOT EXISTS (SELECT FROM jobs j WHERE j.run_id = h.id)
"""


@dataclass(frozen=True, slots=True)
class Rule:
    """Rows of a table that go some days after they have served."""

    table: str
    condition: str
    days: int
    note: str = ""
    """Written down before: how far what goes reaches."""

    @property
    def statement(self) -> str:
        """Deletes a page of them, passing over what others hold."""
        return f"""
        DELETE FROM {self.table} WHERE ctid = ANY(ARRAY(
          SELECT ctid FROM {self.table} r WHERE {self.condition} LIMIT $1 FOR UPDATE SKIP LOCKED))
        """


def rules(keep: Retention) -> tuple[Rule, ...]:
    """Everything that grows and has no sweep of its own."""

    def older(column: str, days: int) -> str:
        return f"r.{column} < clock_timestamp() - interval '{days} days'"

    # Claims under a rate prune what counts no more; none comes after the last rate was removed.
    unshared = """NOT EXISTS (SELECT FROM job_attempts a WHERE a.job_id = r.job_id AND a.attempt = r.attempt
        AND (a.ended_at IS NULL OR a.ended_at > clock_timestamp() - interval '1 day'))"""
    unused = "NOT EXISTS (SELECT FROM jobs j WHERE j.dispatch_id = r.id AND j.completed_at IS NULL)"
    return (
        Rule("commands", older("done_at", keep.commands_days), keep.commands_days),
        Rule("dispatches", f"{older('closed_at', keep.jobs_days)} AND {unused}", keep.jobs_days),
        Rule(
            "deliveries",
            f"{older('ended_at', keep.deliveries_days)} AND r.state <> 'pending'",
            keep.deliveries_days,
        ),
        Rule("delivery_windows", older("started_at", 1), 1),
        Rule("operations", older("finished_at", keep.jobs_days), keep.jobs_days),
        Rule("pauses", older("resumed_at", keep.jobs_days), keep.jobs_days),
        Rule(
            "schedule_firings",
            f"{older('due_at', keep.jobs_days)} AND r.outcome <> 'buffered'",
            keep.jobs_days,
        ),
        Rule("run_shards", older("closed_at", keep.jobs_days), keep.jobs_days),
        Rule("idempotency_keys", older("created_at", keep.idempotency_days), keep.idempotency_days),
        Rule(
            "notifications",
            older("updated_at", keep.notifications_days),
            keep.notifications_days,
            _note_notifications(older("updated_at", keep.notifications_days)),
        ),
        Rule("daily_statistics", older("day", keep.statistics_days), keep.statistics_days),
        Rule("notification_mutes", older("until", 1), 1),
        Rule("rate_shares", unshared, 1),
        Rule("rate_waiters", older("checked_at", 1), 1),
        Rule("api_replicas", older("seen_at", 1), 1),
        Rule("gateway_replicas", older("seen_at", 1), 1),
    )


def _note_notifications(condition: str) -> str:
    """Readers of the stream who have not come so far have missed something."""
    return f"""
    UPDATE notification_state SET pruned_seq = greatest(pruned_seq, gone.seq)
    FROM (SELECT max(r.seq) AS seq FROM notifications r WHERE {condition}) AS gone
    WHERE gone.seq > pruned_seq
    """


async def find_old_jobs(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Jobs that ended so many days ago, oldest first. Index: the primary key."""
    return [row["id"] for row in await conn.fetch(_OLD_JOBS, after, limit, days)]


async def prune_jobs(conn: Connection, job_ids: Sequence[UUID], days: int) -> list[UUID]:
    """Deletes old jobs with their attempts and error logs; a run without jobs leaves the list of runs."""
    rows = await conn.fetch(_PRUNE_JOBS, job_ids, days)
    await conn.execute(_EMPTY_RUNS, sorted({row["run_id"] for row in rows}))
    return [row["id"] for row in rows]


async def prune_rows(conn: Connection, rule: Rule, limit: int) -> int:
    """Deletes up to `limit` rows by a rule, in a transaction of its own; returns how many."""
    if rule.note:
        await conn.execute(rule.note)
    status = await conn.execute(rule.statement, limit)
    return int(status.rpartition(" ")[2])


_ORPHAN: Final = """
r.created_at < clock_timestamp() - make_interval(days => $2)
AND NOT EXISTS (SELECT FROM job_attempts a WHERE a.result_id = r.id AND (a.ended_at IS NULL OR r.kept))
"""

_FIND: Final = f"SELECT r.id FROM job_results r WHERE r.id > $1 AND {_ORPHAN} ORDER BY r.id LIMIT $3"

_REMOVE: Final = f"""
DELETE FROM job_results r WHERE r.id = ANY($1::uuid[]) AND {_ORPHAN}
RETURNING r.id, r.workspace_id, r.run_id, r.object_key
"""


async def find_orphans(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Staged results of so many days ago that no open attempt and no kept failure needs."""
    return [row["id"] for row in await conn.fetch(_FIND, after, days, limit)]


async def remove(conn: Connection, result_ids: Sequence[UUID], days: int) -> list[str]:
    """Deletes orphans and says so; returns one text for each, the key of its object or nothing.

    Objects are deleted after the commit: what is left by a crash in between is an orphan of the bucket.
    """
    rows = await conn.fetch(_REMOVE, result_ids, days)
    await outbox.insert(conn, [_cleaned(row["workspace_id"], str(row["id"]), row["run_id"]) for row in rows])
    return [row["object_key"] or "" for row in rows]


async def announce(conn: Connection, workspaces: Mapping[str, UUID]) -> None:
    """Says of objects (key → workspace) that they are removed; repeated, it says the same again."""
    await outbox.insert(conn, [_cleaned(owner, key, None) for key, owner in workspaces.items()])


async def days_ago(conn: Connection, days: int) -> datetime:
    """The moment so many days ago, by the clock of the database."""
    moment: datetime = await conn.fetchval("SELECT clock_timestamp() - make_interval(days => $1)", days)
    return moment


def _cleaned(workspace_id: UUID, result_ref: str, run_id: UUID | None) -> Envelope:
    return envelope(
        EVENT_CATALOG.job.result.cleaned,
        JobResultCleaned(result_ref=result_ref, run_id=run_id),
        workspace_id=workspace_id,
        subject=names.result_subject(result_ref),
    )
