"""The limit on chains of events, which ends loops among the tasks and definitions that subscribe to them.

Each run and work item has `hops`, the number of triggers that led to it. A run passes it on to its steps'
items, an item to those that it enqueues, and both to the subscribers of their events. Emitting adds one.

A chain also carries who supplied its data, so that they cannot approve a run that it starts.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Self
from uuid import UUID

import structlog
from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.automation import TriggerStopped
from runlane.core.names import is_uuid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, jobs, work_item_details
from runlane.work.model import NewItem

log = structlog.get_logger(__name__)

MAX_EVENT_HOPS: Final = 8
"""The longest chain of runs and tasks that start one another. A constraint on a run's `hops` has it too."""

HOP_LIMIT: Final = "hop_limit"
"""The reason for stopping a chain."""


@dataclass(frozen=True, slots=True)
class Chain:
    """The part of a work item's provenance that it passes on to the items and events that it causes."""

    hops: int = 0
    supplied_by: tuple[str, ...] = ()
    """The names of the members and keys that enqueued an item or emitted an event along the way."""
    origin_job: str | None = None
    """The id of the job whose task began the chain, if a step of a run did."""

    @classmethod
    def of(cls, provenance: Mapping[str, object]) -> Self:
        hops = provenance.get("hops")
        suppliers = provenance.get("supplied_by")
        job = provenance.get("job") or provenance.get("origin_job")
        return cls(
            hops if isinstance(hops, int) else 0,
            tuple(suppliers) if isinstance(suppliers, list | tuple) else (),
            job if isinstance(job, str) and is_uuid(job) else None,
        )

    def with_supplier(self, name: str) -> Self:
        return replace(self, supplied_by=tuple(sorted({*self.supplied_by, name})))

    def pass_to(self, item: NewItem) -> NewItem:
        """Return a copy of a new item that continues this chain."""
        values = {"hops": self.hops, "supplied_by": list(self.supplied_by), "origin_job": self.origin_job}
        inherited = {name: value for name, value in values.items() if value}
        return replace(item, provenance={**item.provenance, **inherited}) if inherited else item


NEW_CHAIN: Final = Chain()


async def load_chain(conn: Connection, workspace_id: UUID, item_id: UUID | None) -> Chain:
    """Return the chain of a work item, or a new one if there is no such item."""
    if item_id is None:
        return NEW_CHAIN
    statement = select(work_item_details.c.provenance).filter_by(workspace_id=workspace_id, item_id=item_id)
    return Chain.of(await query.fetch_value(conn, statement) or {})


async def list_suppliers(conn: Connection, workspace_id: UUID, chain: Chain) -> list[str]:
    """Return the sorted names of a chain's suppliers, with those of the run whose step began it."""
    suppliers = set(chain.supplied_by)
    if chain.origin_job:
        job = select(jobs.c.run_id).filter_by(workspace_id=workspace_id, id=UUID(chain.origin_job))
        run = select(job_histories.c.supplied_by).filter_by(id=job.scalar_subquery())
        suppliers.update(await query.fetch_value(conn, run) or ())
    return sorted(suppliers)


async def _load_hops(conn: Connection, workspace_id: UUID, ids: Sequence[UUID]) -> dict[UUID, int]:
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
    loaded = await _load_hops(conn, workspace_id, [UUID(str(each)) for each in set(sources) if each])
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
