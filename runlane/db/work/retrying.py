"""Retry by hand: a failed item begins anew, wherever its details are.

It has no lease and no error any more, its budget is whole, and whoever had it before has it no longer. The
dead letter of its failure stays.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db import outbox
from runlane.db.acts import Act, Action
from runlane.db.guards import work_may
from runlane.db.judging import CAUSE_BULK
from runlane.db.pool import Connection, Record
from runlane.db.work import events
from runlane.db.work.choosing import FITS, choice, status_of
from runlane.db.work.enqueueing import NOTIFY
from runlane.db.work.rows import Which
from runlane.errors import Conflict
from runlane.work.states import WorkStatus, WorkVerb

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


async def retry(conn: Connection, workspace_id: UUID, item_id: UUID, act: Act) -> None:
    """Has one failed item tried again.

    Raises:
        NotFound: `work_item.not_found`.
        Conflict: `work.not_failed`.
    """
    if await retry_many(conn, workspace_id, Which(ids=(item_id,)), act):
        return
    status = await status_of(conn, workspace_id, item_id)
    raise Conflict(f"only a failed item is retried; this one is {status}", code="work.not_failed")


async def retry_many(conn: Connection, workspace_id: UUID, which: Which, act: Act) -> list[UUID]:
    """Has up to `CHUNK` failed items tried again; returns them. Repeat it until there are none.

    Raises:
        Invalid: `filter.empty`.
    """
    rows = await conn.fetch(_RESET, *choice(workspace_id, which))
    if not rows:
        return []
    await _restore(conn, workspace_id, rows)
    cause = CAUSE_BULK if len(rows) > 1 else None
    told = [events.reset(row, act, cause) for row in rows]
    await outbox.insert(conn, [*told, events.acted_on(rows, Action.WORK_RETRY, act)])
    await conn.execute(NOTIFY)
    return [row["id"] for row in rows]


async def _restore(conn: Connection, workspace_id: UUID, rows: Sequence[Record]) -> None:
    archived = [row["id"] for row in rows if row["was_archived"]]
    if archived:
        await conn.execute(_RESTORE, workspace_id, archived)
    await conn.execute(_FORGET_ERRORS, workspace_id, [row["id"] for row in rows])
