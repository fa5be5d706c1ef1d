"""The workspaces that a queue worker serves, which are those of its credential.

The rows that workers write about themselves have the column `workspace_ids`. It is null for all workspaces,
including future ones. A worker that connects as the system role serves all of them.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection

type WorkerScope = Sequence[UUID] | None

OWN_SCOPE: Final = "(SELECT CASE WHEN row_security_active('work_kinds') THEN runlane_worker_workspaces() END)"
"""SQL for the scope of the connected worker or server process."""


async def load_own_scope(conn: Connection) -> WorkerScope:
    scope: WorkerScope = await conn.fetchval(f"SELECT {OWN_SCOPE}")
    return scope


def serves_sql(row: str, workspace: str) -> str:
    """Build the condition that the worker of the row with this alias serves a workspace."""
    return f"({row}.workspace_ids IS NULL OR {workspace} = ANY ({row}.workspace_ids))"


def overlaps_sql(first: str, second: str) -> str:
    """Build the condition that two scopes have a workspace in common."""
    return f"coalesce({first} && {second}, true)"


def covers_sql(outer: str, inner: str) -> str:
    """Build the condition that the scope `outer` has every workspace of the scope `inner`."""
    return f"coalesce({outer} @> {inner}, {outer} IS NULL)"
