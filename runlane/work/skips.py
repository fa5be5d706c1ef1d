# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Skipping of the work items that wait for an item which raised `Skip`."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.core import names
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.work import events
from runlane.work.states import SKIPPED, WorkStatus, WorkVerb, row_allows_sql

# The notification is for an item that has taken the key of one of these.
_SKIP: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT w.workspace_id, w.id FROM work_items w
  WHERE w.workspace_id = $1 AND {row_allows_sql(WorkVerb.CANCEL)} AND w.id = ANY (ARRAY(
    SELECT item_id FROM work_item_edges
    WHERE workspace_id = $1 AND dep_id = ANY ($2::uuid[]) AND satisfied_at IS NULL {AS_LOOKUP}))
  ORDER BY w.id FOR NO KEY UPDATE
)
UPDATE work_items w SET status = '{WorkStatus.CANCELLED}', ended_at = clock_timestamp(), reason = '{SKIPPED}'
FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.epoch, pg_notify('{names.WORK_CHANNEL}', '')
"""


async def skip_dependents(conn: Connection, workspace_id: UUID, item_ids: Sequence[UUID]) -> list[UUID]:
    """Cancel the items that wait, directly or not, for these locked and skipped ones. Return their ids."""
    skipped: list[UUID] = []
    # One statement per level, which sees the dependents that were enqueued before the previous one locked.
    while item_ids and (rows := await conn.fetch(_SKIP, workspace_id, item_ids)):
        await outbox.insert(conn, [events.item_skipped(row) for row in rows])
        item_ids = [row["id"] for row in rows]
        skipped += item_ids
    return skipped
