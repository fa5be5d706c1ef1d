# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Cancel: items that nobody wants any more, whether they wait or are worked on.

A worker is told to look at its leases, and what it finishes all the same is refused. What waits for a
cancelled item waits on: nobody has said that it is not wanted.

Which items of a workspace an act is about, a portion at a time.

Retry by hand: a failed item begins anew, wherever its details are.

It has no lease and no error any more, its budget is whole, and whoever had it before has it no longer. The
dead letter of its failure stays.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bus import outbox
from runlane.bus.audit import AuditAction, AuditContext
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.db.connection import Connection, Record
from runlane.registry.inventory.triage import CAUSE_BULK
from runlane.work import events
from runlane.work.enqueue import NOTIFY
from runlane.work.guards import work_may
from runlane.work.model import AttemptOutcome, Which
from runlane.work.states import WorkStatus, WorkVerb

CHUNK: Final = 1_000
"""Items of one transaction that changes many."""

# $1 workspace, $2 ids, $3 status, $4 kind, $5 lane, $6 source, $7 limit
FITS: Final = """
  w.workspace_id = $1 AND ($2::uuid[] IS NULL OR w.id = ANY($2)) AND ($3::text IS NULL OR w.status = $3)
  AND ($4::text IS NULL OR w.kind = $4) AND ($5::text IS NULL OR w.lane = $5)
  AND ($6::text IS NULL OR w.source = $6)
"""

_STATUS: Final = "SELECT status FROM work_items WHERE workspace_id = $1 AND id = $2"


async def status_of(conn: Connection, workspace_id: UUID, item_id: UUID) -> WorkStatus:
    """State of an item that an act did not fit.

    Raises:
        NotFound: `work_item.not_found`.
    """
    status = await conn.fetchval(_STATUS, workspace_id, item_id)
    if status is None:
        raise NotFound("no such work item", code="work_item.not_found")
    return WorkStatus(status)


def choice(workspace_id: UUID, which: Which) -> tuple[object, ...]:
    """Values of the parameters of `FITS`.

    Raises:
        Invalid: `filter.empty`, an act on all that there is must be asked for by something.
    """
    if which.is_all:
        raise Invalid("say which items", code="filter.empty", fields={"filter": "empty"})
    ids = list(which.ids) if which.ids is not None else None
    return workspace_id, ids, which.status, which.kind, which.lane, which.source, CHUNK


_CANCEL: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT w.workspace_id, w.id FROM work_items w WHERE {FITS} AND {work_may(WorkVerb.CANCEL, "w")}
  ORDER BY w.id LIMIT $7 FOR NO KEY UPDATE
), moved AS (
  UPDATE work_items w
  SET status = '{WorkStatus.CANCELLED}', ended_at = clock_timestamp(), lease_expires_at = NULL, reason = $8
  FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
  RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.epoch, old.status AS before
)
SELECT * FROM moved ORDER BY id
"""

# A statement of its own: one that has waited for a claim does not see the attempt that the claim began.
_END_ATTEMPTS: Final = f"""
UPDATE work_attempts
SET ended_at = clock_timestamp(), lease_until = clock_timestamp(), outcome = '{AttemptOutcome.CANCELLED}'
WHERE workspace_id = $1 AND item_id = ANY($2::uuid[]) AND ended_at IS NULL
"""

_NOTIFY: Final = f"SELECT pg_notify('{names.WORK_STOPS_CHANNEL}', '')"


async def cancel_one(conn: Connection, workspace_id: UUID, item_id: UUID, audit: AuditContext) -> bool:
    """Cancels one item; returns False if it had been cancelled before.

    Raises:
        NotFound: `work_item.not_found`.
        Conflict: it is done or has failed (`work.ended`).
    """
    if await cancel(conn, workspace_id, Which(ids=(item_id,)), audit):
        return True
    status = await status_of(conn, workspace_id, item_id)
    if status is WorkStatus.CANCELLED:
        return False
    raise Conflict(f"only an item that has not ended is cancelled; this one is {status}", code="work.ended")


async def cancel(conn: Connection, workspace_id: UUID, which: Which, audit: AuditContext) -> list[UUID]:
    """Cancels up to `CHUNK` items that have not ended; returns them. Repeat it until there are none.

    Items that have ended are left as they are, so a second call changes nothing.

    Raises:
        Invalid: `filter.empty`.
    """
    rows = await conn.fetch(_CANCEL, *choice(workspace_id, which), audit.clean_reason)
    if not rows:
        return []
    if running := [row["id"] for row in rows if row["before"] == WorkStatus.RUNNING]:
        await conn.execute(_END_ATTEMPTS, workspace_id, running)
        await conn.execute(_NOTIFY)
    cause = CAUSE_BULK if len(rows) > 1 else None
    told = [events.cancelled(row, audit, cause) for row in rows]
    await outbox.insert(conn, [*told, events.acted_on(rows, AuditAction.WORK_CANCEL, audit)])
    return [row["id"] for row in rows]


_RESET: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT w.workspace_id, w.id FROM work_items w WHERE {FITS} AND {work_may(WorkVerb.RESET, "w")}
  ORDER BY w.id LIMIT $7 FOR NO KEY UPDATE
)
UPDATE work_items w
SET status = '{WorkStatus.RUNNABLE}', run_after = clock_timestamp(), failures = 0, losses = 0,
    priority = w.priority - w.aged, aged = 0,
    epoch = w.epoch + 1, lease_token = NULL, worker = NULL, reason = NULL, ended_at = NULL, archived_at = NULL
FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.epoch, old.archived_at IS NOT NULL AS was_archived
"""

_RESTORE: Final = """
WITH taken AS (
  DELETE FROM work_item_archive WHERE workspace_id = $1 AND item_id = ANY($2::uuid[])
  RETURNING details, attempts
), attempts AS (
  INSERT INTO work_attempts
  SELECT a.* FROM taken t, jsonb_populate_recordset(NULL::work_attempts, t.attempts) AS a
)
INSERT INTO work_item_details
SELECT d.* FROM taken t, jsonb_populate_record(NULL::work_item_details, t.details) AS d
"""

_FORGET_ERRORS: Final = """
UPDATE work_item_details SET last_error = NULL WHERE workspace_id = $1 AND item_id = ANY($2::uuid[])
"""


async def retry(conn: Connection, workspace_id: UUID, item_id: UUID, audit: AuditContext) -> None:
    """Has one failed item tried again.

    Raises:
        NotFound: `work_item.not_found`.
        Conflict: `work.not_failed`.
    """
    if await retry_many(conn, workspace_id, Which(ids=(item_id,)), audit):
        return
    status = await status_of(conn, workspace_id, item_id)
    raise Conflict(f"only a failed item is retried; this one is {status}", code="work.not_failed")


async def retry_many(conn: Connection, workspace_id: UUID, which: Which, audit: AuditContext) -> list[UUID]:
    """Has up to `CHUNK` failed items tried again; returns them. Repeat it until there are none.

    Raises:
        Invalid: `filter.empty`.
    """
    rows = await conn.fetch(_RESET, *choice(workspace_id, which))
    if not rows:
        return []
    await _restore(conn, workspace_id, rows)
    cause = CAUSE_BULK if len(rows) > 1 else None
    told = [events.reset(row, audit, cause) for row in rows]
    await outbox.insert(conn, [*told, events.acted_on(rows, AuditAction.WORK_RETRY, audit)])
    await conn.execute(NOTIFY)
    return [row["id"] for row in rows]


async def _restore(conn: Connection, workspace_id: UUID, rows: Sequence[Record]) -> None:
    archived = [row["id"] for row in rows if row["was_archived"]]
    if archived:
        await conn.execute(_RESTORE, workspace_id, archived)
    await conn.execute(_FORGET_ERRORS, workspace_id, [row["id"] for row in rows])
