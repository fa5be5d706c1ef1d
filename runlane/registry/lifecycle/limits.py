"""The check of a workspace's limits on open runs and open scans."""

from typing import Final
from uuid import UUID

from runlane.core.errors import Conflict
from runlane.db import locks
from runlane.db.connection import Connection

TOO_MANY_OPEN: Final = "run.too_many_open"

OPEN_RUNS: Final = "FROM job_histories h WHERE h.workspace_id = $1 AND h.closed_at IS NULL"

_LOCK_MARGIN: Final = 50
"""Starting a run takes a lock if the workspace is within this many runs of its limit on open runs.

The margin must exceed the number of runs that can be started concurrently.
"""


async def check_limit(conn: Connection, workspace_id: UUID, count_sql: str, noun: str) -> None:
    """Raise `run.too_many_open` if a limit is reached. `count_sql` returns a count and its limit."""
    ((count, limit),) = await conn.fetch(count_sql, workspace_id)
    if limit - count > _LOCK_MARGIN:
        return
    await locks.lock(conn, f"starts/{workspace_id}")
    ((count, limit),) = await conn.fetch(count_sql, workspace_id)
    if count >= limit:
        detail = (
            f"The workspace has {count} open {noun} and its limit is {limit}. Wait for one to finish, or "
            "cancel one."
        )
        raise Conflict(detail, code=TOO_MANY_OPEN)
