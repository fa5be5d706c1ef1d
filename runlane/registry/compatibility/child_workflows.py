"""Finds the version of a workflow that a child run gets, which need not be the current one.

Source: `docs/concepts/workflows.md`, "Children".
"""

from dataclasses import replace
from uuid import UUID

from sqlalchemy import select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import workflow_definitions, workspace_releases
from runlane.registry.compatibility.step_fit import select_child_code
from runlane.registry.compatibility.stored_runs import CodeLoader
from runlane.registry.definitions.service import (
    LIVE_DEFINITIONS,
    ResolvedDefinition,
    SavedDefinition,
    read_definition,
)


async def select_release(
    conn: Connection, workspace_id: UUID, workflow: str, own: str | None, writer: str | None
) -> str | None:
    """Return the parent's `own` release, unless the `writer` of the child's input has changed that type."""
    if writer == own:
        return own
    loader = CodeLoader(conn, workspace_id)
    parent = await loader.load(own)
    return own if select_child_code(workflow, parent, await loader.load(writer)) is parent else writer


async def find_in_release(
    conn: Connection, workspace_id: UUID, name: str, release: str | None
) -> ResolvedDefinition | None:
    """Return a workflow as a release declares it, without its triggers."""
    declared = select(workspace_releases.c.workflows[name]["spec"]["definition"])
    declared = declared.filter_by(workspace_id=workspace_id, name=release)
    if not (release and (document := await query.fetch_value(conn, declared))):
        return None
    definition = replace(await read_definition(conn, workspace_id, document), on=())
    statement = LIVE_DEFINITIONS.filter_by(workspace_id=workspace_id, name=name)
    statement = statement.where(workflow_definitions.c.release.is_not(None))
    if not (saved := await query.fetch_optional(conn, statement, SavedDefinition)):
        return ResolvedDefinition(definition, release=release)
    return ResolvedDefinition(
        definition, saved.id, saved.version if saved.release == release else None, release
    )
