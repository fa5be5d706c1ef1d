# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The database steps that stop a deleted workspace's work and remove its rows.

Each step finds what is left in the database, so a purge continues after a crash.
Source: docs/operations/retention.md.
"""

from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import Table, func, or_, select, update

from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.integrations.service import delete_integration
from runlane.bridge.bus.audit import AuditContext
from runlane.db import query, tables
from runlane.db.commands import CommandKind, enqueue_schedule_sync
from runlane.db.connection import Connection
from runlane.db.tables import commands, lane_checkpoints, outbox_batches, workspaces
from runlane.db.tables.base import metadata
from runlane.registry.lifecycle.wakeups import nudge_firings
from runlane.registry.runs.cancel import cancel_run
from runlane.work.admin import cancel_items
from runlane.work.model import ItemSelector
from runlane.work.states import WorkStatus
from runlane_sdk._engine.run_state import StopRequest

REASON: Final = "The workspace was deleted."
REPEAT_AFTER: Final = timedelta(hours=1)
"""A second purge removes what was still in flight, such as an upload to a presigned URL."""

_KEPT: Final = (tables.audit_events, outbox_batches)
"""These expire as usual. Deleting outbox rows early would leave gaps in the event sequence."""
_FIRST: Final = (tables.jobs, tables.work_items, tables.knowledge_slots)
"""These go first and cascade, because the invariants do not let them outlive their details."""
_LAST: Final = (tables.host_summaries, tables.pending_summary_hosts)
"""Deleting the inventory adds rows to these."""
_OTHERS: Final = tuple(
    table
    for table in reversed(metadata.sorted_tables)
    if "workspace_id" in table.c and table not in _KEPT + _FIRST + _LAST
)
TABLES: Final = _FIRST + _OTHERS + _LAST
"""The tables to empty, in an order that satisfies their foreign keys."""

_HAS_NO_DEPENDENTS: Final = (
    "NOT EXISTS (SELECT FROM work_item_edges e WHERE e.workspace_id = $1 AND e.dep_id = r.id)"
)


async def find_due(conn: Connection) -> list[UUID]:
    """Return the deleted workspaces that need a purge."""
    repeat_at, purged_at = workspaces.c.deleted_at + REPEAT_AFTER, workspaces.c.purged_at
    is_due = or_(purged_at.is_(None), repeat_at.between(purged_at, query.clock_timestamp()))
    statement = select(workspaces.c.id).where(workspaces.c.deleted_at.is_not(None))
    return await query.fetch_values(conn, statement.where(is_due).order_by(workspaces.c.id))


async def stop_next(conn: Connection, workspace_id: UUID) -> bool:
    """End one integration, schedule, run or chunk of work items. Return False if none is left."""
    audit = AuditContext(reason=REASON)

    async def lock_one(table: Table, **open_if: None) -> UUID | None:
        statement = select(table.c.id).filter_by(workspace_id=workspace_id, **open_if).limit(1)
        found: UUID | None = await query.fetch_value(conn, statement.with_for_update(key_share=True))
        return found

    if integration_id := await lock_one(tables.integrations, deleted_at=None):
        await delete_integration(conn, IntegrationRef(workspace_id, integration_id), audit)
    elif schedule_id := await lock_one(tables.schedules, deleted_at=None):
        mark = update(tables.schedules).filter_by(workspace_id=workspace_id, id=schedule_id)
        await query.execute(conn, mark.values(deleted_at=query.clock_timestamp(), expected_at=None))
        await enqueue_schedule_sync(conn, workspace_id, schedule_id)
        await nudge_firings(conn, schedule_id)
    elif run_id := await lock_one(tables.job_histories, closed_at=None):
        await cancel_run(conn, workspace_id, run_id, audit, StopRequest.FORCE)
    else:
        for status in (WorkStatus.PENDING, WorkStatus.RUNNABLE, WorkStatus.RUNNING):
            if await cancel_items(conn, workspace_id, ItemSelector(status=status), audit):
                return True
        return False
    return True


async def has_unsent_commands(conn: Connection, workspace_id: UUID) -> bool:
    """Return whether Temporal has yet to learn of a cancelled run or a deleted schedule."""
    unsent = commands.c.done_at.is_(None) & commands.c.parked_at.is_(None)
    kinds = commands.c.kind.in_([CommandKind.NUDGE, CommandKind.SCHEDULE])
    return await query.exists(conn, commands, commands.c.workspace_id == workspace_id, unsent, kinds)


async def delete_rows(conn: Connection, workspace_id: UUID, table: Table, limit: int) -> int:
    """Delete up to `limit` of a workspace's rows from one of `TABLES`, and return their number."""
    condition = _HAS_NO_DEPENDENTS if table is tables.work_items else "true"
    page = f"SELECT ctid FROM {table.name} r WHERE workspace_id = $1 AND {condition} LIMIT $2 FOR UPDATE"
    statement = f"DELETE FROM {table.name} WHERE workspace_id = $1 AND ctid = ANY(ARRAY({page}))"
    return await query.execute(conn, statement, workspace_id, limit)


async def has_unhandled_events(conn: Connection, workspace_id: UUID) -> bool:
    """Return whether a lane may still write rows, such as statistics, for the workspace's events."""
    handled = select(func.min(lane_checkpoints.c.last_seq)).scalar_subquery()
    is_ahead = or_(outbox_batches.c.last_seq.is_(None), outbox_batches.c.last_seq > handled)
    return await query.exists(conn, outbox_batches, outbox_batches.c.workspace_id == workspace_id, is_ahead)


async def mark_purged(conn: Connection, workspace_id: UUID) -> None:
    await query.execute(
        conn, update(workspaces).filter_by(id=workspace_id).values(purged_at=query.clock_timestamp())
    )
