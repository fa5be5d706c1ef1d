"""Database records of shards.

Shards keep the Temporal history of the run's main workflow small.
"""

from typing import Final
from uuid import UUID

from sqlalchemy import select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.core import names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, run_shards

_CLOSE: Final = (
    update(run_shards).where(run_shards.c.closed_at.is_(None)).values(closed_at=query.clock_timestamp())
)


async def open_shards(conn: Connection, run_id: UUID, step_id: str, count: int) -> list[int]:
    """Ensure that the database lists `count` unfinished shards for a large step. Idempotent.

    This function only writes rows; the caller starts the workflows.

    Returns the sequence numbers of the unfinished shards, or an empty list if the run has ended.
    """
    runs, shards = job_histories.c, run_shards.c
    open_run = select(runs.workspace_id).where(runs.id == run_id, runs.closed_at.is_(None))
    workspace_id = await query.fetch_value(conn, open_run.with_for_update(read=True))
    if workspace_id is None:
        return []
    existing = select(shards.number, shards.closed_at).filter_by(run_id=run_id, step_id=step_id)
    rows = await query.fetch_records(conn, existing.order_by(shards.number))
    numbers = [number for number, closed_at in rows if closed_at is None]
    first_new = rows[-1]["number"] + 1 if rows else 0
    new_shard = insert(run_shards).values(workspace_id=workspace_id, run_id=run_id, step_id=step_id)
    for number in range(first_new, first_new + count - len(numbers)):
        workflow_id = names.shard_workflow_id(run_id, step_id, number)
        await query.execute(conn, new_shard.values(number=number, workflow_id=workflow_id))
        numbers.append(number)
    return numbers


async def close_shard(conn: Connection, workflow_id: str) -> None:
    """Mark a shard as ended. Idempotent."""
    await query.execute(conn, _CLOSE.where(run_shards.c.workflow_id == workflow_id))


async def close_shards(conn: Connection, run_id: UUID) -> None:
    """Mark all of a run's shards as ended.

    This happens when the run is cancelled or a new workflow takes it over.
    """
    await query.execute(conn, _CLOSE.where(run_shards.c.run_id == run_id))
