"""The limit on chains of events, which ends loops among the tasks and definitions that subscribe to them.

Each run and work item has `hops`, the number of triggers that led to it. A run passes it on to its steps'
items, an item to those that it enqueues, and both to the subscribers of their events. Emitting adds one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

import structlog
from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.automation import TriggerStopped
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, work_item_details
from runlane.work.model import NewItem

log = structlog.get_logger(__name__)

MAX_EVENT_HOPS: Final = 8
"""The longest chain of runs and tasks that start one another. A constraint on a run's `hops` has it too."""

HOP_LIMIT: Final = "hop_limit"
"""The reason for stopping a chain."""


def get_hops(provenance: Mapping[str, object]) -> int:
    return hops if isinstance(hops := provenance.get("hops"), int) else 0


def with_hops(item: NewItem, hops: int) -> NewItem:
    return replace(item, provenance={**item.provenance, "hops": hops}) if hops else item


async def load_hops(conn: Connection, workspace_id: UUID, ids: Sequence[UUID]) -> dict[UUID, int]:
    """Return the hops of those among the runs and work items with these ids that are part of a chain."""
    if not ids:
        return {}
    run, item = job_histories.c, work_item_details.c
    runs = select(run.id, run.hops).where(run.workspace_id == workspace_id, query.any_of(run.id, ids))
    items = select(item.item_id, item.provenance["hops"].as_integer())
    items = items.where(item.workspace_id == workspace_id, query.any_of(item.item_id, ids))
    return {key: hops for key, hops in await query.fetch_records(conn, runs.union_all(items)) if hops}


async def find_event_hops(conn: Connection, workspace_id: UUID, events: Sequence[Envelope]) -> list[int]:
    """Return each event's hops. One without that attribute has those of its run or work item."""
    sources = [
        None if "hops" in each.attributes else each.data.get("run_id") or each.data.get("item_id")
        for each in events
    ]
    loaded = await load_hops(conn, workspace_id, [UUID(str(each)) for each in set(sources) if each])
    return [
        loaded.get(UUID(str(source)), 0) if source else int(event.attributes.get("hops", 0))
        for event, source in zip(events, sources, strict=True)
    ]


async def report_stop(
    conn: Connection, workspace_id: UUID, payload: TriggerStopped, *, subject: str, ordinal: str, hops: int
) -> None:
    """Emit `workflow.trigger.stopped` for a trigger that would have had `hops`.

    What a subscriber of that event emits is beyond the limit too. It is only logged, or reports would loop.
    """
    log.warning("trigger_stopped", name=payload.name, cause=payload.cause, reason=payload.reason, hops=hops)
    if hops <= MAX_EVENT_HOPS + 1:
        leaf = EVENT_CATALOG.workflow.trigger.stopped
        event = envelope(
            leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal, hops=hops
        )
        await outbox.insert(conn, [event])
