"""Cancel: items that nobody wants any more, whether they wait or are worked on.

A worker is told to look at its leases, and what it finishes all the same is refused. What waits for a
cancelled item waits on: nobody has said that it is not wanted.
"""

from typing import Final
from uuid import UUID

from runlane import names
from runlane.db import outbox
from runlane.db.acts import Act, Action
from runlane.db.guards import work_may
from runlane.db.judging import CAUSE_BULK
from runlane.db.pool import Connection
from runlane.db.work import events
from runlane.db.work.choosing import FITS, choice, status_of
from runlane.db.work.rows import AttemptOutcome, Which
from runlane.errors import Conflict
from runlane.work.states import WorkStatus, WorkVerb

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


async def cancel_one(conn: Connection, workspace_id: UUID, item_id: UUID, act: Act) -> bool:
    """Cancels one item; returns False if it had been cancelled before.

    Raises:
        NotFound: `work_item.not_found`.
        Conflict: it is done or has failed (`work.ended`).
    """
    if await cancel(conn, workspace_id, Which(ids=(item_id,)), act):
        return True
    status = await status_of(conn, workspace_id, item_id)
    if status is WorkStatus.CANCELLED:
        return False
    raise Conflict(f"only an item that has not ended is cancelled; this one is {status}", code="work.ended")


async def cancel(conn: Connection, workspace_id: UUID, which: Which, act: Act) -> list[UUID]:
    """Cancels up to `CHUNK` items that have not ended; returns them. Repeat it until there are none.

    Items that have ended are left as they are, so a second call changes nothing.

    Raises:
        Invalid: `filter.empty`.
    """
    rows = await conn.fetch(_CANCEL, *choice(workspace_id, which), act.clean_reason)
    if not rows:
        return []
    if running := [row["id"] for row in rows if row["before"] == WorkStatus.RUNNING]:
        await conn.execute(_END_ATTEMPTS, workspace_id, running)
        await conn.execute(_NOTIFY)
    cause = CAUSE_BULK if len(rows) > 1 else None
    told = [events.cancelled(row, act, cause) for row in rows]
    await outbox.insert(conn, [*told, events.acted_on(rows, Action.WORK_CANCEL, act)])
    return [row["id"] for row in rows]
