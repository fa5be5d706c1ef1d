"""Taking back what its worker keeps too long: the lease has run out, and the time of grace as well.

The token stays that of the last claim, so that a worker that was only slow may still finish. An item that
ends one life of a worker after the other is taken out of their way.
"""

from collections.abc import Sequence
from typing import Final

from runlane.db import outbox
from runlane.db.guards import RUNNING_WORK, found_work_may
from runlane.db.pool import Connection, Record
from runlane.db.work import events
from runlane.db.work.enqueueing import NOTIFY
from runlane.db.work.rows import AttemptOutcome
from runlane.events import Envelope
from runlane.work.states import MAX_LOSSES, QUARANTINED, WorkStatus, WorkVerb

IS_SUSPECT: Final = f"w.losses >= {MAX_LOSSES - 1}"
"""Whether the next loss may quarantine the item `w`."""

_ERROR: Final = f"{MAX_LOSSES} lives of workers in a row ended while they had this item"

# Attempts are numbered without a hole, so the lost ones in a row are the last ones.
# That a lease is there is said apart: else an idle queue is planned as if a third of all items had run out.
# Index: work_items_leases.
RECOVERY: Final = f"""
lost AS MATERIALIZED (
  SELECT workspace_id, id, attempt, losses, lease_expires_at FROM work_items w
  WHERE {RUNNING_WORK} AND lease_expires_at < statement_timestamp() - $6::interval
  ORDER BY lease_expires_at LIMIT $7::bigint FOR NO KEY UPDATE SKIP LOCKED
), judged AS MATERIALIZED (
  SELECT l.*, l.losses + 1 >= {MAX_LOSSES} AND (
    SELECT count(DISTINCT a.worker) FROM work_attempts a
    WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.attempt >= l.attempt - l.losses
  ) >= {MAX_LOSSES} AS is_poison
  FROM lost l
), recovered AS (
  UPDATE work_items w
  SET status = CASE WHEN j.is_poison THEN '{WorkStatus.FAILED}' ELSE '{WorkStatus.RUNNABLE}' END,
      reason = CASE WHEN j.is_poison THEN '{QUARANTINED}' END,
      ended_at = CASE WHEN j.is_poison THEN clock_timestamp() END,
      losses = w.losses + 1, lease_expires_at = NULL
  FROM judged j WHERE w.workspace_id = j.workspace_id AND w.id = j.id AND {found_work_may(WorkVerb.RELEASE)}
  RETURNING w.*
), expired AS (
  UPDATE work_attempts a
  SET ended_at = clock_timestamp(), outcome = '{AttemptOutcome.EXPIRED}', lease_until = l.lease_expires_at
  FROM lost l WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.attempt = l.attempt
    AND a.ended_at IS NULL
), said AS (
  UPDATE work_item_details d SET last_error = '{_ERROR}'
  FROM judged j WHERE d.workspace_id = j.workspace_id AND d.item_id = j.id AND j.is_poison
), letters AS (
  INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
  SELECT workspace_id, id, epoch, attempt, kind, reason, '{_ERROR}' FROM recovered
  WHERE status = '{WorkStatus.FAILED}'
)
"""
"""The part of a claim that takes back up to $7 items whose leases ran out $6 ago: these are `recovered`."""


async def tell_recovered(conn: Connection, rows: Sequence[Record]) -> None:
    """Writes the events of items that were taken back or quarantined, and wakes other workers."""
    await outbox.insert(conn, [_event(row) for row in rows])
    await conn.execute(NOTIFY)


def _event(row: Record) -> Envelope:
    if row["status"] == WorkStatus.FAILED:
        return events.failed(row, QUARANTINED, _ERROR)
    return events.released(row, AttemptOutcome.EXPIRED)
