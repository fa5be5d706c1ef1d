# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The events that were waiting for a run when a release removed their workflow or its trigger.

They stay in `pending_triggers` until a release brings the trigger back, or a person discards them.
"""

from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Boolean, literal_column, select

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import NotFound
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import workflow_definitions
from runlane.inventory.trigger_queue import is_held_event_sql
from runlane.registry.automation.event_runs import UNSUBSCRIBED
from runlane.registry.automation.triggers import discard_triggers
from runlane.registry.definitions.permission import check_task_permission
from runlane_sdk._engine.definitions.parser import list_task_steps


@read_model
class HeldEvents:
    """The waiting events of a workflow or trigger that a release has removed."""

    definition_id: UUID
    name: str = described("The workflow's name.")
    events: int
    queued_at: datetime = described("When the oldest event arrived.")


HELD_EVENTS: Final = f"""
SELECT d.workspace_id, d.id AS definition_id, d.name, count(*) AS events, min(g.queued_at) AS queued_at
FROM pending_triggers g JOIN workflow_definitions d ON d.id = g.definition_id
WHERE {is_held_event_sql("g")} GROUP BY d.workspace_id, d.id
"""
_LIST: Final = f"""
SELECT definition_id, name, events, queued_at FROM ({HELD_EVENTS}) held WHERE workspace_id = $1 ORDER BY name
"""
_LOCK: Final = "SELECT body FROM workflow_definitions WHERE workspace_id = $1 AND id = $2 FOR SHARE"


async def get_workflow_name(conn: Connection, workspace_id: UUID, definition_id: UUID) -> str:
    """Return a workflow's name, even if a release has removed it. Raises `NotFound` for an unknown ID."""
    statement = select(workflow_definitions.c.name).filter_by(workspace_id=workspace_id, id=definition_id)
    name: str | None = await query.fetch_value(conn, statement)
    if name is None:
        detail = f"Workflow '{definition_id}' not found. See `runlane workflow releases`."
        raise NotFound(detail, code="definition.not_found")
    return name


async def list_held_events(conn: Connection, workspace_id: UUID) -> list[HeldEvents]:
    return await query.fetch_all(conn, _LIST, HeldEvents, workspace_id)


async def discard_held_events(
    conn: Connection, workspace_id: UUID, definition_id: UUID, audit: AuditContext
) -> HeldEvents:
    """Drop a workflow's held events, and report that with `workflow.trigger.stopped`.

    Raises:
        NotFound: It has none (`definition.not_found`).
        Forbidden: `run.tasks`.
    """
    body = await conn.fetchval(_LOCK, workspace_id, definition_id)
    by_id = {each.definition_id: each for each in await list_held_events(conn, workspace_id)}
    if not (held := by_id.get(definition_id)):
        detail = f"No workflow '{definition_id}' has held events. See `runlane workflow releases`."
        raise NotFound(detail, code="definition.not_found")
    check_task_permission(list_task_steps(body), may_enqueue=audit.may_enqueue)
    is_held = literal_column(is_held_event_sql("pending_triggers"), Boolean)
    await discard_triggers(conn, definition_id, UNSUBSCRIBED, is_held)
    subject = names.definition_subject(definition_id)
    entry = AuditEntry(AuditAction.EVENTS_DISCARD, workspace_id, subject, None, value=held.name)
    await record_audit(conn, audit, entry)
    return held
