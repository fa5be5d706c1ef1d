"""Routes that stream events, notifications and job output."""

from functools import partial
from typing import Annotated
from uuid import UUID

from fastapi import Header, Path, Query, Request
from fastapi.responses import StreamingResponse
from pydantic import Field

from api.authentication import get_principal
from api.dependencies import AppResources, JobReaderAccess, caller_with, require_workspace
from api.problems import Responses, problems
from api.resources import Resources
from api.routers import create_router
from api.schemas import EventFilterParams
from api.streaming.feed_hub import FeedHub
from api.streaming.feed_stream import FeedStream, resync_event
from api.streaming.sse import EventStreamResponse
from api.streaming.tail_stream import TailStream, encode_event
from runlane.alerts.notifications.feeds import FeedFilter
from runlane.alerts.notifications.model import NOTIFYING_TYPES
from runlane.core.errors import Conflict, NotFound, Unavailable
from runlane.inventory.event_filters import resolve_filter
from runlane.workspaces.api_keys import Permission, Principal, is_key_active

router = create_router()

_MAX_ID_DIGITS = 19  # a 64-bit integer
_EVENT_STREAM: Responses = {200: {"content": {"text/event-stream": {"schema": {"type": "string"}}}}}

LastEventId = Annotated[
    str | None, Header(alias="Last-Event-ID", max_length=100, description="The last event id received.")
]


class FeedQuery(EventFilterParams):
    """The filters and the starting position for streaming events or notifications."""

    last_event_id: str | None = Field(
        default=None, max_length=100, description="Used when the `Last-Event-ID` header is absent."
    )


FeedParams = Annotated[FeedQuery, Query()]


@router.get(
    "/events/stream",
    tags=["events"],
    response_class=StreamingResponse,
    responses=_EVENT_STREAM | problems(NotFound, Conflict, Unavailable),
)
async def stream_events(
    principal: Annotated[Principal, caller_with(Permission.EVENTS_READ)],
    resources: AppResources,
    query: FeedParams,
    last_event_id: LastEventId = None,
) -> StreamingResponse:
    """Stream the workspace's events as server-sent events.

    Reconnect with the last event id to continue without gaps or duplicates. If the missed events have expired
    or are too many to replay, the server sends a `resync` event instead.
    """
    workspace_id = require_workspace(principal, Permission.EVENTS_READ)
    async with resources.transaction(workspace_id) as conn:
        feed_filter = FeedFilter(workspace_id, None, await resolve_filter(conn, workspace_id, query.filter))
    return _stream(principal, resources, resources.events, feed_filter, _parse_position(last_event_id, query))


@router.get(
    "/notifications/stream",
    tags=["notifications"],
    response_class=StreamingResponse,
    responses=_EVENT_STREAM | problems(NotFound, Conflict, Unavailable),
)
async def stream_notifications(
    principal: Annotated[Principal, caller_with(Permission.NOTIFICATIONS_READ)],
    resources: AppResources,
    query: FeedParams,
    last_event_id: LastEventId = None,
) -> StreamingResponse:
    """Stream the caller's notifications as server-sent events.

    A digest is sent again each time it is updated. If a reconnecting client has missed notifications that
    cannot be replayed, it receives `resync` and should fetch them with `GET /v1/notifications`.
    """
    workspace_id = require_workspace(principal, Permission.NOTIFICATIONS_READ)
    async with resources.transaction(workspace_id) as conn:
        events = await resolve_filter(conn, workspace_id, query.filter, NOTIFYING_TYPES, "An inbox")
    feed_filter = FeedFilter(workspace_id, principal.inbox, events)
    return _stream(
        principal, resources, resources.notifications, feed_filter, _parse_position(last_event_id, query)
    )


def _stream(
    principal: Principal, resources: Resources, hub: FeedHub, feed_filter: FeedFilter, resume: int | None
) -> StreamingResponse:
    resources.require_servers(Permission.EVENTS_READ)
    hub.check_capacity(feed_filter)
    stream = FeedStream(resources, hub, feed_filter, resume)
    return EventStreamResponse(
        stream.events(), partial(_is_key_active, resources, principal), on_timeout=resync_event()
    )


async def _is_key_active(resources: Resources, principal: Principal) -> bool:
    async with resources.system_pool.acquire() as conn:
        return await is_key_active(conn, principal.id)


def _parse_position(header: str | None, query: FeedQuery) -> int | None:
    """Return the id of the last event that a reconnecting client received.

    Returns None if the client sent no id, and -1 if the id is malformed.
    """
    text = header if header is not None else query.last_event_id
    if not text:
        return None
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= _MAX_ID_DIGITS else -1


JobId = Annotated[UUID, Path(description="The job id.")]


@router.get(
    "/jobs/{job_id}/tail",
    tags=["jobs"],
    response_class=StreamingResponse,
    responses=_EVENT_STREAM | problems(NotFound, Conflict, Unavailable),
)
async def tail_job(request: Request, reader: JobReaderAccess, job_id: JobId) -> StreamingResponse:
    """Stream a job's live output as server-sent events.

    A `state` event reports the job's status, a `line` event carries one line of output, and `end` comes last.
    Line numbers restart with each attempt of the job. If the client reads too slowly, lines are dropped,
    which leaves a gap in the line numbers.
    """
    stream = TailStream(reader, job_id)
    await stream.fetch_job()
    reader.resources.tails.check_capacity(reader.workspace_id)
    is_authorized = partial(_is_key_active, reader.resources, get_principal(request))
    return EventStreamResponse(
        stream.events(), is_authorized, on_timeout=encode_event("end", {"status": None})
    )
