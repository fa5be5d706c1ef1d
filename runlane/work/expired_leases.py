# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Recovery of the items whose leases have expired.

An item becomes runnable again once its lease has been expired for longer than `GRACE`. A slow worker can
still complete the item until it is claimed again.

If an item's lease expires on `MAX_LOSSES` worker processes in a row, the item is probably crashing them, so
it is marked as failed. For an item that was claimed in advance, an expiry counts only if the worker had
recorded starting it (see `runlane.work.leases.record_start`). An item that may run at most once fails at
the first expiry after its start.

Source: work queue specification, "Lease-Based Claiming".
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import Envelope
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.work import events
from runlane.work.announcements import NOTIFY_WORKERS
from runlane.work.model import AttemptOutcome
from runlane.work.states import (
    GRACE,
    INTERRUPTED,
    INTERRUPTED_ERROR,
    MAX_LOSSES,
    QUARANTINED,
    WorkStatus,
    WorkVerb,
    row_allows_sql,
    running_sql,
)

MAX_RECOVERED: Final = 1_000

CLAIM_LOOP: Final = parking.Loop("work claims")
"""Parks the items that can be neither claimed nor recovered."""

_IS_NOT_PARKED: Final = parking.is_due_sql(CLAIM_LOOP, "w.id")

# `running_sql` looks redundant, but without it the planner assumes on an idle queue that a third of all items
# have expired. Index: work_items_leases.
_IS_EXPIRED: Final = f"{running_sql('w')} AND lease_expires_at < statement_timestamp() - $grace::interval"

_QUARANTINE_ERROR: Final = f"Quarantined because {MAX_LOSSES} workers in a row died while running this item."

# Locking returns an item's newest version, which may belong to a claim that committed after this statement's
# snapshot. That claim's attempt is invisible and would stay open, so the subquery in `lost` leaves the item
# for later. In `classified`, the consecutive losses are the latest attempts that are known to have started.
_RECOVER: Final = f"""
WITH lost AS MATERIALIZED (
  SELECT workspace_id, id, attempt, losses, lease_expires_at, is_unrepeatable FROM work_items w
  WHERE {_IS_EXPIRED} AND {_IS_NOT_PARKED} AND (id = ANY($only::uuid[])) IS NOT FALSE
    AND (SELECT true FROM work_attempts a
         WHERE a.workspace_id = w.workspace_id AND a.item_id = w.id AND a.attempt = w.attempt)
  ORDER BY lease_expires_at LIMIT $limit::bigint FOR NO KEY UPDATE SKIP LOCKED
), expired AS (
  UPDATE work_attempts a
  SET ended_at = clock_timestamp(), outcome = '{AttemptOutcome.EXPIRED}',
      lease_until = greatest(l.lease_expires_at, a.claimed_at)
  FROM lost l WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.attempt = l.attempt
    AND a.ended_at IS NULL
  RETURNING a.item_id, a.may_be_unstarted
), counted AS MATERIALIZED (
  SELECT l.*, l.id NOT IN (SELECT item_id FROM expired WHERE may_be_unstarted) AS has_started FROM lost l
), classified AS MATERIALIZED (
  SELECT l.*, CASE WHEN l.is_unrepeatable THEN '{INTERRUPTED}'
    WHEN l.has_started AND l.losses + 1 >= {MAX_LOSSES} AND (
      SELECT count(DISTINCT latest.worker) FROM (
        SELECT a.worker FROM work_attempts a
        WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.may_be_unstarted IS NOT TRUE
        ORDER BY a.attempt DESC LIMIT l.losses + 1
      ) AS latest
    ) >= {MAX_LOSSES} THEN '{QUARANTINED}' END AS reason
  FROM counted l
), recovered AS (
  UPDATE work_items w
  SET status = CASE WHEN j.reason IS NULL THEN '{WorkStatus.RUNNABLE}' ELSE '{WorkStatus.FAILED}' END,
      reason = j.reason, ended_at = CASE WHEN j.reason IS NOT NULL THEN clock_timestamp() END,
      losses = w.losses + j.has_started::int, lease_expires_at = NULL
  FROM classified j
  WHERE w.workspace_id = j.workspace_id AND w.id = j.id AND {row_allows_sql(WorkVerb.RELEASE)}
  RETURNING w.*
), letters AS (
  INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
  SELECT workspace_id, id, epoch, attempt, kind, reason,
    CASE WHEN is_unrepeatable THEN '{INTERRUPTED_ERROR}' ELSE '{_QUARANTINE_ERROR}' END
  FROM recovered WHERE status = '{WorkStatus.FAILED}'
  RETURNING workspace_id, item_id, error
), errors AS (
  UPDATE work_item_details d SET last_error = l.error
  FROM letters l WHERE d.workspace_id = l.workspace_id AND d.item_id = l.item_id
), unparked AS (
  {parking.unpark_sql(CLAIM_LOOP, "SELECT id::text FROM lost")}
)
SELECT * FROM recovered ORDER BY run_after, id
"""

_LIST_EXPIRED: Final = f"""
SELECT id FROM work_items w WHERE {_IS_EXPIRED} AND {_IS_NOT_PARKED}
ORDER BY lease_expires_at LIMIT $limit::bigint
"""

_TIME_UNTIL_RECOVERY: Final = f"""
SELECT min(w.lease_expires_at) + $grace::interval - statement_timestamp()
FROM work_items w WHERE {running_sql("w")} AND {_IS_NOT_PARKED}
"""


async def recover_expired(conn: Connection, only: Sequence[UUID] | None = None) -> None:
    """Requeue or fail up to `MAX_RECOVERED` items of any kind, in the caller's transaction."""
    if rows := await query.fetch_records(conn, _RECOVER, grace=GRACE, limit=MAX_RECOVERED, only=only):
        await outbox.insert(conn, [_build_event(row) for row in rows])
        await conn.execute(NOTIFY_WORKERS)


async def list_expired(conn: Connection) -> list[UUID]:
    """Return the items that `recover_expired` would take."""
    return await query.fetch_values(conn, _LIST_EXPIRED, grace=GRACE, limit=MAX_RECOVERED)


async def time_until_recovery(conn: Connection) -> timedelta | None:
    """Return the time until the first lease can be recovered, which may be negative, or None if none runs."""
    delay: timedelta | None = await query.fetch_value(conn, _TIME_UNTIL_RECOVERY, grace=GRACE)
    return delay


def _build_event(row: Record) -> Envelope:
    if row["status"] == WorkStatus.FAILED:
        return events.item_failed(row, row["reason"], f"work.{row['reason']}")
    return events.item_released(row, AttemptOutcome.EXPIRED)
