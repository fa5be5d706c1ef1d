"""Reads a workspace's releases, and the workflows that they have saved."""

from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.tables import workflow_definitions, workspace_releases
from runlane.registry.releases.model import Declaration, Release

_saved: Final = workflow_definitions.c
DECLARED: Final = select(_saved.id, _saved.name, _saved.declaration).filter_by(deleted_at=None)


async def find_current(conn: Connection, workspace_id: UUID, application: str) -> Release | None:
    statement = select(workspace_releases).filter_by(workspace_id=workspace_id, application=application)
    is_current = workspace_releases.c.current_since.is_not(None)
    return await query.fetch_optional(conn, statement.where(is_current), Release)


async def find_release(conn: Connection, workspace_id: UUID, name: str) -> Release | None:
    statement = select(workspace_releases).filter_by(workspace_id=workspace_id, name=name)
    return await query.fetch_optional(conn, statement, Release)


async def list_saved(conn: Connection, workspace_id: UUID, application: str) -> list[Record]:
    """Return the `id`, `name` and `declaration` of each definition that an application has saved."""
    is_own = _saved.declaration["application"].astext == application
    return await query.fetch_records(conn, DECLARED.filter_by(workspace_id=workspace_id).where(is_own))


async def load_saved_workflows(
    conn: Connection, workspace_id: UUID, application: str
) -> dict[str, Declaration]:
    """Return an application's workflows that runs can start from now, by name."""
    return {name: each for _, name, each in await list_saved(conn, workspace_id, application)}
