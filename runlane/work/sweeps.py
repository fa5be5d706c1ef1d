# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The work queue's sweeps, which raise the priority of waiting items and archive old ones.

Aging writes the higher priority to the item's row, so the claim query does not have to compute it. All items
can rise to the same maximum priority, so a low-priority item eventually catches up with those ahead of it.

Archiving moves a finished item's details and attempts out of the active tables. The item's row, idempotency
key and dependency links stay, so a failed item still blocks its dependents. Retrying an archived item moves
its data back.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.work.states import WorkVerb, allows_sql

MAX_AGED_PRIORITY: Final = 10
"""Aging stops at the highest priority in the specification."""
ARCHIVE_AFTER_DAYS: Final = 7

_GAIN: Final = f"""least(
  floor(extract(epoch FROM statement_timestamp() - greatest(w.run_after, w.created_at)) / $step_s::int)
  - w.aged, {MAX_AGED_PRIORITY} - w.priority)"""

# Index: work_items_list.
_FIND_OVERDUE: Final = f"""
SELECT owed.id FROM workspaces s CROSS JOIN LATERAL (
  SELECT w.id FROM work_items w
  WHERE w.workspace_id = s.id AND w.id > $after AND {allows_sql(WorkVerb.CLAIM, "w")} AND {_GAIN} > 0
  ORDER BY w.id LIMIT $limit
) AS owed
ORDER BY owed.id LIMIT $limit
"""

_AGE: Final = f"""
WITH owed AS MATERIALIZED (
  SELECT w.workspace_id, w.id, {_GAIN} AS gain FROM work_items w
  WHERE w.id = ANY($ids::uuid[]) AND {allows_sql(WorkVerb.CLAIM, "w")} AND {_GAIN} > 0
  FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE work_items w SET priority = w.priority + o.gain, aged = w.aged + o.gain
FROM owed o WHERE w.workspace_id = o.workspace_id AND w.id = o.id
RETURNING w.id
"""


async def find_overdue(conn: Connection, after: UUID, limit: int, step_s: int) -> list[UUID]:
    """Return the next page of ids of work items that have waited long enough to gain priority.

    An item gains one level for every `step_s` seconds. With 0, the list is empty.
    """
    if not step_s:
        return []
    return await query.fetch_values(conn, _FIND_OVERDUE, step_s=step_s, after=after, limit=limit)


async def raise_priorities(conn: Connection, ids: Sequence[UUID], step_s: int) -> list[UUID]:
    """Raise the priority of these work items according to how long they have waited.

    Returns the ids of the items that changed. Idempotent, and skips locked rows.
    """
    return await query.fetch_values(conn, _AGE, step_s=step_s, ids=ids)


# Index: work_items_archival.
_IS_OLD: Final = "ended_at < statement_timestamp() - make_interval(days => $days) AND archived_at IS NULL"

_FIND_ARCHIVABLE: Final = (
    f"SELECT id FROM work_items WHERE {_IS_OLD} AND id > $after ORDER BY id LIMIT $limit"
)

# Attempts are aggregated from the table, not from RETURNING: the statement still sees them and can use the
# index.
_ARCHIVE: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT workspace_id, id FROM work_items WHERE {_IS_OLD} AND id = ANY($ids::uuid[])
  FOR NO KEY UPDATE SKIP LOCKED
), details AS (
  DELETE FROM work_item_details d USING chosen c
  WHERE d.workspace_id = c.workspace_id AND d.item_id = c.id
  RETURNING d.workspace_id, d.item_id, to_jsonb(d) AS body
), attempts AS (
  DELETE FROM work_attempts a USING chosen c
  WHERE a.workspace_id = c.workspace_id AND a.item_id = c.id
), kept AS (
  INSERT INTO work_item_archive (workspace_id, item_id, details, attempts)
  SELECT d.workspace_id, d.item_id, d.body,
    coalesce((SELECT jsonb_agg(a ORDER BY a.attempt) FROM work_attempts a
              WHERE a.workspace_id = d.workspace_id AND a.item_id = d.item_id), '[]')
  FROM details d
)
UPDATE work_items w SET archived_at = clock_timestamp()
FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
RETURNING w.id
"""


async def find_archivable(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Return the next page of ids of unarchived items that ended more than `days` ago."""
    return await query.fetch_values(conn, _FIND_ARCHIVABLE, days=days, after=after, limit=limit)


async def archive_items(conn: Connection, ids: Sequence[UUID], days: int) -> list[UUID]:
    """Archive the work items in `ids` that ended more than `days` days ago, and return their ids.

    Idempotent, and skips locked rows.
    """
    return await query.fetch_values(conn, _ARCHIVE, days=days, ids=ids)
