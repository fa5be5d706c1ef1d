"""Finds and locks the runs that are linked to a run: its children, and the latest run of its chain.

Lock order: a parent before its children, and a run before the next one in its chain. An ending child
therefore never waits for its parent's lock.

Source: `docs/concepts/workflows.md`, "Children" and "Chains".
"""

from collections.abc import Iterable
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories

IS_LAST: Final = "next_id IS NULL AND successor_id IS NULL"
"""SQL for a run that neither a next run nor a rerun continues."""

_LATEST: Final = f"""
SELECT (SELECT id FROM job_histories WHERE chain_id = h.chain_id AND {IS_LAST} ORDER BY id DESC LIMIT 1)
FROM job_histories h WHERE h.workspace_id = $1 AND h.id = $2
"""  # noqa: S608

_LOCK: Final = f"""
SELECT chain_id IS NULL OR {IS_LAST} FROM job_histories WHERE workspace_id = $1 AND id = $2 FOR NO KEY UPDATE
"""  # noqa: S608

_PENDING_STOPS: Final = """
WITH RECURSIVE line AS (
  SELECT id, parent_id, cancel_request FROM job_histories WHERE workspace_id = $1 AND id = $2
  UNION ALL
  SELECT h.id, h.parent_id, h.cancel_request FROM line JOIN job_histories h ON h.id = line.parent_id
)
SELECT id FROM line WHERE cancel_request IS NOT NULL
"""


async def find_latest(conn: Connection, workspace_id: UUID, run_id: UUID) -> UUID:
    """Return the latest run of a run's chain, or `run_id` itself if it belongs to none or does not exist."""
    return await conn.fetchval(_LATEST, workspace_id, run_id) or run_id


async def lock_latest(conn: Connection, workspace_id: UUID, run_id: UUID) -> UUID:
    """Like `find_latest`, and lock that run, so that it stays the latest until the transaction ends."""
    while True:
        latest_id = await find_latest(conn, workspace_id, run_id)
        # While this waits for the lock, the run can complete and start the next one.
        if await conn.fetchval(_LOCK, workspace_id, latest_id) is not False:
            return latest_id
        if await find_latest(conn, workspace_id, run_id) == latest_id:
            return latest_id


async def lock_open_runs(conn: Connection, workspace_id: UUID, *conditions: query.Condition) -> list[UUID]:
    """Lock and return the open runs that meet the conditions, in the order of their IDs."""
    run = job_histories.c
    statement = select(run.id).filter_by(workspace_id=workspace_id, closed_at=None).where(*conditions)
    statement = statement.order_by(run.id)
    while True:
        locked: list[UUID] = await query.fetch_values(conn, statement.with_for_update(key_share=True))
        # That statement drops a run that completed while it waited, and cannot see the run that follows it.
        if await query.fetch_values(conn, statement) == locked:
            return locked


async def lock_descendants(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[UUID]:
    """Lock and return the open children of a locked run, and theirs."""
    found: list[UUID] = []
    level = [run_id]
    while level := await lock_open_runs(conn, workspace_id, query.any_of(job_histories.c.parent_id, level)):
        found += level
    return found


async def nudge_parents(conn: Connection, parent_ids: Iterable[UUID | None]) -> None:
    """Wake the parents of runs that have just ended. None stands for a run without one."""
    if workflow_ids := [names.run_workflow_id(each) for each in set(parent_ids) if each]:
        await commands.nudge_nowait(conn, workflow_ids)


async def nudge_pending_stops(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Wake a run and its ancestors if they have a pending request to stop, which may now be decided."""
    if rows := await conn.fetch(_PENDING_STOPS, workspace_id, run_id):
        await commands.nudge_nowait(conn, [names.run_workflow_id(row["id"]) for row in rows])
