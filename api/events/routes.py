"""Routes for events, lanes and dead letters."""

from collections.abc import Sequence
from typing import Annotated, Final
from uuid import UUID, uuid4

from fastapi import Path, Query
from pydantic import Field

from api.dependencies import (
    Access,
    AppResources,
    IdempotencyKey,
    PlatformAdmin,
    ReadEvents,
    WriteEvents,
    idempotent_request,
)
from api.events.schemas import (
    DeadLetter,
    DeadLetterCount,
    DeadLetterSelection,
    DeadLettersQuery,
    DeadLetterSummary,
    EmittedEvent,
    EventDetail,
    EventsQuery,
    LaneChanged,
    LaneName,
    NewEvent,
    PlatformEventsQuery,
    TracedEvent,
    TracedEventPage,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonRequest, get_reason
from runlane.bridge.bus import checkpoints, dead_letters
from runlane.bridge.bus import queries as bus_queries
from runlane.bridge.bus.checkpoints import BusStatus, WorkspaceLane
from runlane.bridge.bus.dead_letters import UnroutableEntry
from runlane.bridge.bus.queries import Event, EventPage, EventSearch
from runlane.bridge.bus.reactions import ReactionKind, load_reactions
from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core import names
from runlane.core.errors import Conflict, NotFound
from runlane.core.read_models import get_values
from runlane.db.idempotency import StoredResponse, run_once
from runlane.db.pagination import MAX_LIMIT, Page
from runlane.inventory.event_filters import search_events
from runlane.work import application_events, chains
from runlane.workspaces.api_keys import Permission

router = create_router("events")

EventReference = Annotated[
    Annotated[int, Field(ge=1, lt=2**62)] | UUID, Path(description="The event's sequence number or ID.")
]

_REACTION_PERMISSIONS: Final = {
    ReactionKind.RUN: Permission.RUNS_READ,
    ReactionKind.WORKFLOW: Permission.RUNS_READ,
    ReactionKind.WORK_ITEM: Permission.WORK_ITEMS_READ,
    ReactionKind.DELIVERY: Permission.INTEGRATIONS_READ,
    ReactionKind.DEAD_LETTER: Permission.EVENTS_READ,
}


@router.get("/events", responses=problems(NotFound))
async def list_events(access: ReadEvents, query: Annotated[EventsQuery, Query()]) -> TracedEventPage:
    """List events, newest first. Events are kept for 7 days, or longer if they belong to the audit log."""
    if query.run:
        access.principal.require(Permission.RUNS_READ)
    page = await search_events(access.conn, access.workspace_id, query.filter, query.conditions, query.page)
    return TracedEventPage(await _trace(access, page.items), page.next, page.complete_after)


async def _trace(access: Access, events: Sequence[Event]) -> list[TracedEvent]:
    readable = [kind for kind, needed in _REACTION_PERMISSIONS.items() if access.principal.has(needed)]
    hidden = [kind for kind in ReactionKind if kind not in readable]
    ids = list({event.event_id for event in events})
    found = await load_reactions(access.conn, access.workspace_id, ids, readable)
    return [
        TracedEvent(**get_values(event), reactions=found[event.event_id], hidden_reactions=hidden)
        for event in events
    ]


@router.post("/events", status_code=202, responses=problems(Conflict))
async def emit_event(access: WriteEvents, body: NewEvent, key: IdempotencyKey = None) -> EmittedEvent:
    """Publish an application's own event, of type `application.emitted`.

    It starts the tasks and definitions that subscribe to `emitted:NAME`. Tasks get `data` unchanged, and
    each definition starts one run with it as the input. All other readers get it without credentials.
    """

    async def publish() -> StoredResponse:
        subject, payload = (
            names.application_subject(uuid4()),
            ApplicationEmitted(name=body.name, data=body.data),
        )
        chain = await chains.load_chain(access.conn, access.workspace_id, body.caused_by)
        (event_id,) = await application_events.publish(
            access.conn,
            access.workspace_id,
            subject,
            [payload],
            access.actor,
            emitter=chain.with_supplier(access.principal.name),
        )
        return StoredResponse(202, {"id": str(event_id)})

    stored = await run_once(access.conn, idempotent_request(access, "POST /v1/events", key, body), publish)
    return EmittedEvent.model_validate(stored.response)


@router.get("/events/{event}", responses=problems(NotFound))
async def get_event(access: ReadEvents, event: EventReference) -> EventDetail:
    """Get an event, with its CloudEvent and the runs and deliveries that it has caused."""
    (found,) = await _trace(access, [await bus_queries.get_event(access.conn, access.workspace_id, event)])
    return EventDetail(**get_values(found), cloud_event=found.as_cloud_event())


@router.get("/lanes")
async def list_workspace_lanes(access: ReadEvents, resources: AppResources) -> Items[WorkspaceLane]:
    """List the lanes, with their health and this workspace's lag and dead letters."""
    async with resources.system_connection(access.workspace_id) as conn:
        return Items(items=await checkpoints.list_workspace_lanes(conn, access.workspace_id))


@router.get("/platform/events", responses=problems(NotFound))
async def list_platform_events(
    access: PlatformAdmin, query: Annotated[PlatformEventsQuery, Query()]
) -> EventPage:
    """List events across workspaces. Requires a platform key."""
    search = EventSearch(subject=query.subject, since=query.since, until=query.until)
    return await search_events(access.conn, query.workspace, query.filter, search, query.page)


@router.get("/platform/lanes")
async def list_lanes(access: PlatformAdmin) -> BusStatus:
    """Get the health and lag of each lane. Requires a platform key."""
    return await checkpoints.get_bus_status(access.conn)


@router.post("/platform/lanes/{lane}/pause", responses=problems(NotFound))
async def pause_lane(access: PlatformAdmin, lane: LaneName, body: ReasonRequest | None = None) -> LaneChanged:
    """Pause a lane once it has handled its current batch of events. Idempotent.

    Other lanes keep running. Events are kept for 7 days, so a lane that is paused for longer misses some.
    Requires a platform key. The pause is recorded in every workspace's audit log.
    """
    changed = await checkpoints.set_paused(
        access.conn, lane, access.audit_context(get_reason(body)), paused=True
    )
    return LaneChanged(lane=lane, changed=changed)


@router.post("/platform/lanes/{lane}/resume", responses=problems(NotFound))
async def resume_lane(
    access: PlatformAdmin, lane: LaneName, body: ReasonRequest | None = None
) -> LaneChanged:
    """Resume a paused lane where it stopped.

    Requires a platform key. The change is recorded in every workspace's audit log.
    """
    changed = await checkpoints.set_paused(
        access.conn, lane, access.audit_context(get_reason(body)), paused=False
    )
    return LaneChanged(lane=lane, changed=changed)


DeadLetterId = Annotated[UUID, Path(description="ID of the dead letter.")]


@router.get("/dead-letters")
async def list_dead_letters(
    access: ReadEvents, query: Annotated[DeadLettersQuery, Query()]
) -> Page[DeadLetterSummary]:
    """List dead letters: events that a lane failed to handle. Sortable by `created_at`."""
    page = await dead_letters.list_dead_letters(access.conn, access.workspace_id, query.filters, query.page)
    return Page([DeadLetterSummary.model_validate(row) for row in page.items], page.next)


@router.get("/dead-letters/{letter_id}", responses=problems(NotFound))
async def get_dead_letter(access: ReadEvents, letter_id: DeadLetterId) -> DeadLetter:
    """Get a dead letter, including its full data."""
    row = await dead_letters.get_dead_letter(access.conn, access.workspace_id, letter_id)
    return DeadLetter.model_validate(row)


@router.post("/dead-letters/redrive", status_code=202)
async def redrive_dead_letters(access: WriteEvents, body: DeadLetterSelection) -> DeadLetterCount:
    """Redrive dead letters. Each goes back only to the lane that failed to handle it.

    The retries run in the background. Fetch a dead letter later to see whether its retry succeeded.
    """
    audit = access.audit_context(body.reason)
    count = await dead_letters.redrive(access.conn, access.workspace_id, body.filters, audit)
    return DeadLetterCount(count=count)


@router.post("/dead-letters/purge")
async def purge_dead_letters(access: WriteEvents, body: DeadLetterSelection) -> DeadLetterCount:
    """Purge dead letters.

    Their copies in Redis are deleted too.
    """
    audit = access.audit_context(body.reason)
    count = await dead_letters.purge(access.conn, access.workspace_id, body.filters, audit)
    return DeadLetterCount(count=count)


@router.get("/platform/dead-letters")
async def list_unroutable_entries(access: PlatformAdmin) -> Items[UnroutableEntry]:
    """List the newest event stream entries that could not be delivered because they are malformed.

    An entry is malformed if, for example, its workspace ID is missing or its event type is unknown. Requires
    a platform key.
    """
    return Items(items=await dead_letters.list_unroutable(access.conn, MAX_LIMIT))


@router.post("/platform/dead-letters/purge")
async def purge_unroutable_entries(access: PlatformAdmin, body: DeadLetterSelection) -> DeadLetterCount:
    """Delete the records of malformed event stream entries. A filter selects which ones to delete.

    An entry is malformed if, for example, its workspace ID is missing or its event type is unknown. Requires
    a platform key.
    """
    audit = access.audit_context(body.reason)
    return DeadLetterCount(count=await dead_letters.purge(access.conn, None, body.filters, audit))
