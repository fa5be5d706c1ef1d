"""Archive: what an item was about and how it went leaves the tables of what is under way.

The item itself stays, with its id, its key and its place among the dependencies of others; what failed stays
a barrier. A retry by hand brings everything back.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db.pool import Connection

# Index: work_items_archival.
_IS_OLD: Final = "ended_at < statement_timestamp() - make_interval(days => $1) AND archived_at IS NULL"

_FIND: Final = f"SELECT id FROM work_items WHERE {_IS_OLD} AND id > $2 ORDER BY id LIMIT $3"

# The attempts that are deleted are still there for the statement that deletes them, and have an index.
_ARCHIVE: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT workspace_id, id FROM work_items WHERE {_IS_OLD} AND id = ANY($2::uuid[])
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


async def find_ended(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Items behind an id, in order, that ended more than so many days ago and are not archived."""
    return [row["id"] for row in await conn.fetch(_FIND, days, after, limit)]


async def archive(conn: Connection, ids: Sequence[UUID], days: int) -> list[UUID]:
    """Archives those of these items that ended more than so many days ago; returns them.

    Never waits for whoever is changing one of them. Harmless to repeat.
    """
    return [row["id"] for row in await conn.fetch(_ARCHIVE, days, ids)]
