"""Routes that stream server-sent events to console pages.

One stream tells a page when to refresh. Another carries the output of a running job.
"""

import asyncio
from collections.abc import AsyncGenerator
from typing import Final
from uuid import UUID

from fastapi import Request, Response
from fastapi.sse import format_sse_event

from api import cookies
from api.console.routing import Context, Deferred, page
from api.dependencies import JobReader
from api.streaming.feed_hub import FeedHub
from api.streaming.sse import EventStreamResponse
from api.streaming.tail_stream import TailStream
from runlane.alerts.notifications.feeds import FeedFilter
from runlane.workspaces.api_keys import Permission

HEARTBEAT_INTERVAL_S: Final = 2.0


@page("/live", None)
async def stream_changes(context: Context) -> Response:
    return _respond(
        context.request, _signal_changes(context.resources.console_events, context.access.workspace_id)
    )


@page("/jobs/{job_id:uuid}/output", Permission.JOBS_READ)
async def stream_output(context: Context, job_id: UUID) -> Deferred:
    stream = TailStream(JobReader(context.resources, context.access.workspace_id), job_id)

    async def respond() -> Response:
        await stream.fetch_job()
        context.resources.tails.check_capacity(context.access.workspace_id)
        return _respond(context.request, stream.events())

    return respond


async def _signal_changes(hub: FeedHub, workspace_id: UUID) -> AsyncGenerator[bytes]:
    """Yield server-sent events that tell a console page when to refresh.

    `changed` means that something has happened in the workspace. `idle` is a keepalive. `busy` means that too
    many clients are connected. The messages carry no workspace data, so they require no permission.
    """
    async with hub.subscribe(FeedFilter(workspace_id)) as subscriber:
        # Start with a change, to cover everything that happened while the browser was not connected.
        yield format_sse_event(data_str="busy" if subscriber.is_closed else "changed", retry=500)
        while not subscriber.is_closed:
            try:
                async with asyncio.timeout(HEARTBEAT_INTERVAL_S):
                    await subscriber.items.get()
            except TimeoutError:
                yield format_sse_event(data_str="idle")
                continue
            while not subscriber.items.empty():
                subscriber.items.get_nowait()
            yield format_sse_event(data_str="changed")


def _respond(request: Request, events: AsyncGenerator[bytes]) -> Response:
    async def is_signed_in() -> bool:
        # A change of permissions also ends the stream and makes the page reload.
        return bool(await cookies.load_session(request) == request.state.session)

    return EventStreamResponse(events, is_signed_in, on_timeout=b"")
