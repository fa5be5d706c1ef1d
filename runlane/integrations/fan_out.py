"""Limits the time that the integrations lane spends on one workspace.

Each event becomes one delivery per integration, so a burst can need millions of rows. The lane is shared by
all workspaces, and therefore only notes the sequence numbers of a burst. A background task creates those
deliveries in chunks, taking workspaces in turn.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

import structlog
from sqlalchemy import delete, select, update

from runlane.bus import outbox
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.tables import bus_state, lane_checkpoints, pending_fan_outs
from runlane.events import BusEvent, Lane
from runlane.integrations.deliveries import OutboundEvent, enqueue_deliveries, find_subscribers

log = structlog.get_logger(__name__)

CHUNK_SIZE: Final = 500
"""The most deliveries that one transaction creates for a workspace."""

_DEFER: Final = "INSERT INTO pending_fan_outs (workspace_id, sequences) VALUES ($1, $2)"

# A lookup per workspace, because one of them may have very many chunks. Index: pending_fan_outs_next.
_FILTER_WAITING: Final = """
SELECT w.id FROM unnest($1::uuid[]) AS w (id) CROSS JOIN LATERAL (
  SELECT FROM pending_fan_outs p WHERE p.workspace_id = w.id ORDER BY p.failures, p.id LIMIT 1) AS waiting
"""


async def enqueue_or_defer(conn: Connection, events: Sequence[BusEvent]) -> None:
    """Queue the deliveries of events, or leave them to `fan_out_chunk` if a workspace has too many.

    While a workspace has deferred events, its later events are deferred too, which keeps their order.
    """
    matches = await find_subscribers(conn, [OutboundEvent(event) for event in events])
    if not matches:
        return
    by_workspace: dict[UUID, list[OutboundEvent]] = {}
    for event in matches:
        by_workspace.setdefault(event.workspace_id, []).append(event)
    waiting = set(await query.fetch_values(conn, _FILTER_WAITING, list(by_workspace)))
    immediate: list[OutboundEvent] = []
    for workspace_id, own in by_workspace.items():
        size = max(1, CHUNK_SIZE // max(len(matches[event]) for event in own))
        if len(own) <= size and workspace_id not in waiting:
            immediate += own
            continue
        # A redriven dead letter may be too old to be read from the outbox again.
        pruned = await query.fetch_value(conn, select(bus_state.c.pruned_seq))
        immediate += [event for event in own if event.sequence <= pruned]
        sequences = [event.sequence for event in own if event.sequence > pruned]
        chunks = [(workspace_id, sequences[at : at + size]) for at in range(0, len(sequences), size)]
        await conn.executemany(_DEFER, chunks)
    if immediate:
        await enqueue_deliveries(conn, immediate)


async def find_next_workspace(conn: Connection, after: UUID) -> UUID | None:
    """Return the lowest workspace id above `after` that has deferred events."""
    column = pending_fan_outs.c.workspace_id
    found = await query.fetch_values(conn, select(column).where(column > after).order_by(column).limit(1))
    return found[0] if found else None


async def fan_out_chunk(conn: Connection, workspace_id: UUID) -> bool:
    """Queue the deliveries of a workspace's oldest chunk of deferred events.

    Returns False if there is none, another process is at work, or the chunk failed. A failed chunk is kept
    and tried again after the others.
    """
    if not await locks.try_lock(conn, locks.FAN_OUT):
        return False
    columns = pending_fan_outs.c
    oldest = select(columns.id, columns.sequences).filter_by(workspace_id=workspace_id)
    rows = await query.fetch_records(conn, oldest.order_by(columns.failures, columns.id).limit(1))
    if not rows:
        return False
    chunk_id, sequences = rows[0]
    key = {"workspace_id": workspace_id, "id": chunk_id}
    try:
        async with conn.transaction():
            events = await outbox.read_selected(conn, workspace_id, sequences)
            await enqueue_deliveries(conn, [OutboundEvent(event) for event in events])
    except Exception:
        log.exception("fan_out_failed", workspace_id=str(workspace_id), first=sequences[0])
        await query.execute(
            conn, update(pending_fan_outs).filter_by(**key).values(failures=columns.failures + 1)
        )
        return False
    if lost := len(sequences) - len(events):
        log.error("events_lost", lane=Lane.INTEGRATIONS, first=sequences[0], last=sequences[-1])
        lane = update(lane_checkpoints).filter_by(lane=Lane.INTEGRATIONS)
        await query.execute(conn, lane.values(lost=lane_checkpoints.c.lost + lost))
    await query.execute(conn, delete(pending_fan_outs).filter_by(**key))
    return True
