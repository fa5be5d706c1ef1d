"""Finds and locks the runs that are linked to a run: its children, and the latest run of its chain.

Lock order: a parent before its children, and a run before the next one in its chain. An ending child
therefore never waits for its parent's lock.

Source: `docs/concepts/workflows.md`, "Children" and "Chains".
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy import select

from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.db.tables import job_histories
from runlane_sdk.outcomes import CancelOutcome

IS_LAST: Final = "next_id IS NULL AND successor_id IS NULL"
"""SQL for a run that neither a next run nor a rerun continues."""

_LATEST: Final = f"""
SELECT (SELECT id FROM job_histories WHERE chain_id = h.chain_id AND {IS_LAST} ORDER BY id DESC LIMIT 1)
FROM job_histories h WHERE h.workspace_id = $1 AND h.id = $2
"""  # noqa: S608

_LOCK: Final = f"""
SELECT chain_id IS NULL OR {IS_LAST} FROM job_histories WHERE workspace_id = $1 AND id = $2 FOR NO KEY UPDATE
"""  # noqa: S608

_NEXT_IN_LINE: Final = """
SELECT id FROM job_histories
WHERE workspace_id = $1 AND concurrency_key = $2 AND is_queued AND closed_at IS NULL ORDER BY id LIMIT 1
"""

_ANCESTORS: Final = """
WITH RECURSIVE line AS (
  SELECT parent_id, parent_job_id, depth FROM job_histories WHERE workspace_id = $1 AND id = $2
  UNION ALL
  SELECT h.parent_id, h.parent_job_id, h.depth FROM line JOIN job_histories h ON h.id = line.parent_id
)
SELECT j.run_id, j.step_id FROM line JOIN jobs j ON j.id = line.parent_job_id ORDER BY depth
"""

UNSETTLED_DESCENDANTS: Final = f"""
WITH RECURSIVE line AS (
  SELECT id AS unsettled_id, parent_id, NOT owed_undos <@ held_undos AS is_owing FROM job_histories
  WHERE workspace_id = {{workspace_id}} AND parent_id IS NOT NULL
    AND (cardinality(owed_undos) > 0 OR cardinality(unknown_pivots) > 0)
  UNION ALL
  SELECT line.unsettled_id, h.parent_id, line.is_owing
  FROM line, {lookup_sql("job_histories", "id = line.parent_id")} h WHERE h.parent_id IS NOT NULL)
SELECT * FROM line"""  # noqa: S608
"""Pairs each child that needs a person with each of its ancestors, which is the `parent_id`.

It starts from those children, because they are few, while a parent can have thousands of others.
"""

_UNSETTLED: Final = f"""
SELECT parent_id, unsettled_id, is_owing FROM ({UNSETTLED_DESCENDANTS.format(workspace_id="$1")}) found
WHERE parent_id = ANY ($2::uuid[]) ORDER BY is_owing DESC, unsettled_id
"""  # noqa: S608

_PENDING_STOPS: Final = f"""
WITH RECURSIVE line AS (
  SELECT id, parent_id, stop_request FROM job_histories WHERE workspace_id = $1 AND id = $2
  UNION ALL
  SELECT h.id, h.parent_id, h.stop_request FROM line JOIN job_histories h ON h.id = line.parent_id
)
SELECT id FROM line WHERE stop_request ->> 'outcome' = '{CancelOutcome.PENDING}'
"""  # noqa: S608


class UnsettledChild(NamedTuple):
    """A descendant that has a pending compensation, or a pivot with an unknown outcome."""

    id: UUID
    is_owing: bool
    """Whether it owes an undo that no pivot has held back."""


async def find_unsettled_children(
    conn: Connection, workspace_id: UUID, lines: Mapping[UUID, Sequence[UUID]]
) -> dict[UUID, UnsettledChild]:
    """Return, by run, the descendant that most needs a person. `lines` has the earlier runs of each run."""
    parent_ids = [each for run_id, earlier in lines.items() for each in (*earlier, run_id)]
    rows = await conn.fetch(_UNSETTLED, workspace_id, parent_ids) if lines else []
    found: dict[UUID, UnsettledChild] = {}
    for parent_id, child_id, is_owing in rows:
        for run_id, earlier in lines.items():
            if parent_id == run_id or parent_id in earlier:
                found.setdefault(run_id, UnsettledChild(child_id, is_owing))
    return found


async def list_ancestors(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[tuple[UUID, str]]:
    """Return a child's ancestors, beginning with the root, each with its step that leads to the child."""
    return [(row["run_id"], row["step_id"]) for row in await conn.fetch(_ANCESTORS, workspace_id, run_id)]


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


async def nudge_next_in_line(conn: Connection, workspace_id: UUID, concurrency_key: str | None) -> None:
    """Wake the oldest run that waits for its turn, after a run with its key has ended or left the queue."""
    if concurrency_key and (run_id := await conn.fetchval(_NEXT_IN_LINE, workspace_id, concurrency_key)):
        await commands.nudge_nowait(conn, [names.run_workflow_id(run_id)])


async def nudge_pending_stops(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Wake a run and its ancestors if they have a pending request to stop, which may now be decided."""
    if rows := await conn.fetch(_PENDING_STOPS, workspace_id, run_id):
        await commands.nudge_nowait(conn, [names.run_workflow_id(row["id"]) for row in rows])
