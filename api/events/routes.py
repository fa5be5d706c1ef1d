"""Routes for events, lanes and dead letters."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Query

from api.dependencies import ForPlatform, ReadEvents, WriteEvents
from api.events.schemas import (
    BusStatus,
    ChosenLetters,
    DeadLetter,
    DeadLetterHead,
    Event,
    EventPage,
    EventsQuery,
    LaneChanged,
    LaneName,
    LettersQuery,
    LettersTouched,
    PlatformEventsQuery,
    UnroutableEntry,
)
from api.problems import problems
from api.schemas import Items, PageOf, ReasonRequest, reason_of
from runlane.bus import checkpoints, dead_letters
from runlane.bus import queries as bus_queries
from runlane.core.errors import NotFound
from runlane.db.pagination import MAX_LIMIT

router = APIRouter(tags=["events"])

Sequence = Annotated[int, Path(ge=1, lt=2**62, description="place of an event on the bus")]


@router.get("/events")
async def list_events(access: ReadEvents, query: Annotated[EventsQuery, Query()]) -> EventPage:
    """Lists events, the newest first: all of the last 7 days, before that what is audited."""
    found = await bus_queries.list_events(access.conn, access.workspace_id, query.events, query.page)
    return EventPage.model_validate(found, from_attributes=True)


@router.get("/events/{sequence}", responses=problems(NotFound))
async def get_event(access: ReadEvents, sequence: Sequence) -> Event:
    """Shows one event."""
    found = await bus_queries.get_event(access.conn, access.workspace_id, sequence)
    return Event.model_validate(found)


@router.get("/platform/events")
async def list_platform_events(
    access: ForPlatform, query: Annotated[PlatformEventsQuery, Query()]
) -> EventPage:
    """Lists events of all workspaces, or of one; needs a platform key."""
    found = await bus_queries.list_events(access.conn, query.workspace, query.events, query.page)
    return EventPage.model_validate(found, from_attributes=True)


@router.get("/platform/lanes")
async def list_lanes(access: ForPlatform) -> BusStatus:
    """Shows how far each lane is behind the bus, and how it fares; needs a platform key."""
    return BusStatus.model_validate(await checkpoints.read_bus(access.conn), from_attributes=True)


@router.post("/platform/lanes/{lane}/pause", responses=problems(NotFound))
async def pause_lane(access: ForPlatform, lane: LaneName, body: ReasonRequest | None = None) -> LaneChanged:
    """Stops a lane once its turn is over; the others go on. Audited in every workspace. Repeatable.

    What leaves the stream meanwhile it reads from the outbox, which keeps events for 7 days. Needs a platform
    key.
    """
    audit = access.act(reason_of(body))
    return LaneChanged(lane=lane, changed=await checkpoints.pause_lane(access.conn, lane, audit))


@router.post("/platform/lanes/{lane}/resume", responses=problems(NotFound))
async def resume_lane(access: ForPlatform, lane: LaneName, body: ReasonRequest | None = None) -> LaneChanged:
    """Lets a paused lane go on where it stopped. Audited in every workspace. Needs a platform key."""
    audit = access.act(reason_of(body))
    return LaneChanged(lane=lane, changed=await checkpoints.resume_lane(access.conn, lane, audit))


LetterId = Annotated[UUID, Path(description="id of a dead letter")]


@router.get("/dead-letters")
async def list_dead_letters(
    access: ReadEvents, query: Annotated[LettersQuery, Query()]
) -> PageOf[DeadLetterHead]:
    """Lists events that lanes have given up; sorts by `created_at`."""
    page = await dead_letters.list_letters(access.conn, access.workspace_id, query.letters, query.page)
    return PageOf[DeadLetterHead].model_validate(page, from_attributes=True)


@router.get("/dead-letters/{letter_id}", responses=problems(NotFound))
async def get_dead_letter(access: ReadEvents, letter_id: LetterId) -> DeadLetter:
    """Shows a dead letter with its envelope."""
    found = await dead_letters.get_letter(access.conn, access.workspace_id, letter_id)
    return DeadLetter.model_validate(found)


@router.post("/dead-letters/redrive", status_code=202)
async def redrive_dead_letters(access: WriteEvents, body: ChosenLetters) -> LettersTouched:
    """Has the lanes of open letters, and no others, handle them once more; what became of it is on each."""
    audit = access.act(body.reason)
    done = await dead_letters.redrive(access.conn, access.workspace_id, body.letters, audit)
    return LettersTouched(letters=done)


@router.post("/dead-letters/purge")
async def purge_dead_letters(access: WriteEvents, body: ChosenLetters) -> LettersTouched:
    """Removes letters, and their copies on the dead-letter stream."""
    audit = access.act(body.reason)
    done = await dead_letters.purge(access.conn, access.workspace_id, body.letters, audit)
    return LettersTouched(letters=done)


@router.get("/platform/dead-letters")
async def list_unroutable_entries(access: ForPlatform) -> Items[UnroutableEntry]:
    """Lists the newest entries that belong to no workspace or no known event; needs a platform key."""
    found = await dead_letters.list_entries(access.conn, MAX_LIMIT)
    return Items(items=[UnroutableEntry.model_validate(each) for each in found])


@router.post("/platform/dead-letters/purge")
async def purge_unroutable_entries(access: ForPlatform, body: ChosenLetters) -> LettersTouched:
    """Removes entries of no workspace or no known event, and their copies; needs a platform key."""
    audit = access.act(body.reason)
    return LettersTouched(letters=await dead_letters.purge_entries(access.conn, body.letters, audit))
