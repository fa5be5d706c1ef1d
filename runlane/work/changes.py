# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The work items of runs that have changed since their runs last looked at them.

An item's *version* is computed from its row, so no writer can forget to announce a change. The partial index
`work_items_unseen` holds the items whose version is ahead of `seen_version`.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import update

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.tables import work_attempts
from runlane.db.tables.work import IS_UNSEEN, ITEM_VERSION

UNSEEN_ITEMS: Final = f"""(
  SELECT workspace_id, id, status, attempt, failures, snoozes, snoozed_attempt, ended_at,
    {ITEM_VERSION} AS version
  FROM work_items WHERE {IS_UNSEEN} ORDER BY id)"""

_MARK_SEEN: Final = """
UPDATE work_items w SET seen_version = u.version
FROM unnest($workspace_ids::uuid[], $ids::uuid[], $versions::int[]) AS u (workspace_id, id, version),
LATERAL (
  SELECT FROM work_items WHERE workspace_id = u.workspace_id AND id = u.id FOR NO KEY UPDATE SKIP LOCKED) held
WHERE w.workspace_id = u.workspace_id AND w.id = u.id AND w.seen_version < u.version
"""


async def mark_seen(conn: Connection, items: Sequence[Record]) -> None:
    """Mark rows of `UNSEEN_ITEMS` as seen. An item that is locked, or has changed since, stays unseen."""
    rows = [(item["workspace_id"], item["id"], item["version"]) for item in items]
    await query.execute(conn, _MARK_SEEN, **query.arrays(rows, "workspace_ids", "ids", "versions"))


async def mark_late_success_seen(conn: Connection, workspace_id: UUID, item_id: UUID, attempt: int) -> None:
    """Record that an attempt's late success has been reviewed. Such a success changes no item's version."""
    statement = update(work_attempts).filter_by(workspace_id=workspace_id, item_id=item_id, attempt=attempt)
    await query.execute(conn, statement.values(late_success_seen_at=query.clock_timestamp()))
