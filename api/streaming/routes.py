"""Routes that stream events, notifications and job output."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Header, Path, Query
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, ConfigDict, Field

from api.dependencies import AppResources, JobReading, caller_with
from api.problems import problems
from api.resources import Resources
from api.streaming.feed_hub import FeedHub
from api.streaming.feed_stream import FeedStream, resync_event
from api.streaming.sse import EventStreamResponse
from api.streaming.tail_stream import TailStream, encode_event
from runlane.core.errors import Conflict, Forbidden, NotFound, Unavailable
from runlane.events import Severity
from runlane.notifications.feeds import FeedFilter
from runlane.workspaces.api_keys import Principal, Scope

router = APIRouter()

_MAX_ID = 19
"""Digits of a number of 64 bits."""

LastEventId = Annotated[
    str | None, Header(alias="Last-Event-ID", max_length=100, description="the last id that was received")
]


class FeedQuery(BaseModel):
    """What of a feed is followed, from where."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    type: list[str] = Field(
        default_factory=list,
        max_length=20,
        description="only events of these types, or whose types begin so (`job`, `workflow.run`)",
    )
    severity: Severity = Field(default=Severity.NONE, description="only events at least this severe")
    last_event_id: str | None = Field(
        default=None, max_length=100, description="as the header `Last-Event-ID`, which goes before it"
    )


FeedOf = Annotated[FeedQuery, Query()]


@router.get(
    "/events/stream",
    tags=["events"],
    response_class=StreamingResponse,
    responses={
        200: {"content": {"text/event-stream": {"schema": {"type": "string"}}}},
        **problems(Conflict, Unavailable),
    },
)
async def stream_events(
    principal: Annotated[Principal, caller_with(Scope.EVENTS_READ)],
    opened: AppResources,
    query: FeedOf,
    last_event_id: LastEventId = None,
) -> StreamingResponse:
    """Streams the events of the workspace. Who comes back with the last id misses none and gets none twice.

    `resync` says that what was missed is not there any more, or is too much.
    """
    principal.require(Scope.EVENTS_READ)
    return _stream(principal, opened, opened.events, query, last_event_id)


@router.get(
    "/notifications/stream",
    tags=["notifications"],
    response_class=StreamingResponse,
    responses={
        200: {"content": {"text/event-stream": {"schema": {"type": "string"}}}},
        **problems(Conflict, Unavailable),
    },
)
async def stream_notifications(
    principal: Annotated[Principal, caller_with(Scope.NOTIFICATIONS_READ)],
    opened: AppResources,
    query: FeedOf,
    last_event_id: LastEventId = None,
) -> StreamingResponse:
    """Streams the caller's notifications as they are written; a digest that grew comes again.

    `resync` says that what was missed is not there any more, or is too much: the list has it.
    """
    principal.require(Scope.NOTIFICATIONS_READ)
    return _stream(principal, opened, opened.notifications, query, last_event_id, principal.name)


def _stream(
    principal: Principal,
    opened: Resources,
    hub: FeedHub,
    query: FeedQuery,
    last_event_id: str | None,
    recipient: str | None = None,
) -> StreamingResponse:
    if principal.workspace_id is None:
        raise Forbidden("a platform key has no workspace", code="key.scope")
    wanted = FeedFilter(principal.workspace_id, recipient, tuple(query.type), query.severity)
    hub.require_room(wanted)
    resume = _number(last_event_id if last_event_id is not None else query.last_event_id)
    return EventStreamResponse(
        FeedStream(opened, hub, principal, wanted, resume).events(), on_timeout=resync_event()
    )


def _number(text: str | None) -> int | None:
    """The number that an id is; -1 for what is none, as the feed has no such number."""
    if not text:
        return None
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= _MAX_ID else -1


JobId = Annotated[UUID, Path(description="id of a job")]


@router.get(
    "/jobs/{job_id}/tail",
    tags=["jobs"],
    response_class=StreamingResponse,
    responses={
        200: {"content": {"text/event-stream": {"schema": {"type": "string"}}}},
        **problems(NotFound, Conflict, Unavailable),
    },
)
async def tail_job(reader: JobReading, job_id: JobId) -> StreamingResponse:
    """Streams what a job writes while it runs: events `state`, `line` and, last of all, `end`.

    Lines have numbers within their attempt; a gap means that some were written faster than they were read.
    """
    view = TailStream(reader, job_id)
    await view.look()
    reader.resources.tails.require_room(reader.workspace_id)
    return EventStreamResponse(view.events(), on_timeout=encode_event("end", {"status": None}))
