"""Events of the bus, and how its lanes are."""

from typing import Annotated

from fastapi import APIRouter, Path, Query

from api.action_schemas import Why, reason_of
from api.deps import ForPlatform, ReadEvents
from api.event_schemas import (
    BusStatus,
    Event,
    EventPage,
    EventsQuery,
    LaneChanged,
    LaneName,
    PlatformEventsQuery,
)
from api.problems import problems
from runlane.db import event_lists, lane_pauses, lane_status
from runlane.errors import NotFound

router = APIRouter(tags=["events"])

Sequence = Annotated[int, Path(ge=1, lt=2**62, description="place of an event on the bus")]


@router.get("/events")
async def list_events(access: ReadEvents, query: Annotated[EventsQuery, Query()]) -> EventPage:
    """Lists events, the newest first: all of the last 7 days, before that what is audited."""
    found = await event_lists.list_events(access.conn, access.workspace_id, query.events, query.page)
    return EventPage.model_validate(found, from_attributes=True)


@router.get("/events/{sequence}", responses=problems(NotFound))
async def get_event(access: ReadEvents, sequence: Sequence) -> Event:
    """Shows one event."""
    found = await event_lists.get_event(access.conn, access.workspace_id, sequence)
    return Event.model_validate(found)


@router.get("/platform/events")
async def list_platform_events(
    access: ForPlatform, query: Annotated[PlatformEventsQuery, Query()]
) -> EventPage:
    """Lists events of all workspaces, or of one; needs a platform key."""
    found = await event_lists.list_events(access.conn, query.workspace, query.events, query.page)
    return EventPage.model_validate(found, from_attributes=True)


@router.get("/platform/lanes")
async def list_lanes(access: ForPlatform) -> BusStatus:
    """Shows how far each lane is behind the bus, and how it fares; needs a platform key."""
    return BusStatus.model_validate(await lane_status.read_bus(access.conn), from_attributes=True)


@router.post("/platform/lanes/{lane}/pause", responses=problems(NotFound))
async def pause_lane(access: ForPlatform, lane: LaneName, body: Why | None = None) -> LaneChanged:
    """Stops a lane once its turn is over; the others go on. Audited in every workspace. Repeatable.

    What leaves the stream meanwhile it reads from the outbox, which keeps events for 7 days. Needs a platform
    key.
    """
    act = access.act(reason_of(body))
    return LaneChanged(lane=lane, changed=await lane_pauses.pause_lane(access.conn, lane, act))


@router.post("/platform/lanes/{lane}/resume", responses=problems(NotFound))
async def resume_lane(access: ForPlatform, lane: LaneName, body: Why | None = None) -> LaneChanged:
    """Lets a paused lane go on where it stopped. Audited in every workspace. Needs a platform key."""
    act = access.act(reason_of(body))
    return LaneChanged(lane=lane, changed=await lane_pauses.resume_lane(access.conn, lane, act))
