# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The history of a work item that raises `Snooze`. `runlane.work.dead_letters` records the snooze itself."""

from collections.abc import Sequence
from typing import Final

from runlane.db.connection import Connection, Record

MAX_KEPT_SNOOZES: Final = 20

# The usage of a deleted row moves to the item, so that the item's total stays right.
_PRUNE: Final = f"""
WITH pruned AS (
  DELETE FROM work_attempts a USING unnest($1::uuid[], $2::uuid[]) AS i (workspace_id, id), LATERAL (
    SELECT attempt FROM work_attempts
    WHERE workspace_id = i.workspace_id AND item_id = i.id AND snoozed_until IS NOT NULL
    ORDER BY attempt DESC OFFSET {MAX_KEPT_SNOOZES}) AS oldest
  WHERE a.workspace_id = i.workspace_id AND a.item_id = i.id AND a.attempt = oldest.attempt
  RETURNING a.workspace_id, a.item_id, a.usage
), used AS (
  SELECT workspace_id, item_id, array_agg(usage) AS usages FROM pruned WHERE usage <> '{{}}' GROUP BY 1, 2
)
UPDATE work_item_details d SET pruned_usage = (
  SELECT jsonb_object_agg(t.key, t.total) FROM (
    SELECT u.key, sum(u.value::numeric) AS total
    FROM unnest(array_append(p.usages, d.pruned_usage)) AS each (usage), jsonb_each(each.usage) AS u
    GROUP BY u.key) AS t)
FROM used p WHERE d.workspace_id = p.workspace_id AND d.item_id = p.item_id
"""


async def prune_snoozes(conn: Connection, items: Sequence[Record]) -> None:
    """Delete all but the latest `MAX_KEPT_SNOOZES` snoozes from the histories of these locked items."""
    if items:
        await conn.execute(_PRUNE, [row["workspace_id"] for row in items], [row["id"] for row in items])
