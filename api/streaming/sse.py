"""The HTTP response for server-sent events."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final

import structlog
from fastapi.sse import EventSourceResponse, format_sse_event
from starlette.types import Message, Send

from runlane.core.errors import RateLimited, Unavailable
from runlane.db.errors import DRIVER_ERRORS, is_unavailable

log = structlog.get_logger(__name__)

SEND_TIMEOUT_S: Final = 30.0
CREDENTIAL_CHECK_INTERVAL_S: Final = 1.5
"""A stream sends data for at most this long after its API key or session has ended."""

_HEADERS: Final = {
    "X-Accel-Buffering": "no",
}


class EventStreamResponse(EventSourceResponse):
    """An HTTP response that streams server-sent events, and disconnects a client that stops reading.

    If sending an event times out, the `events` generator is closed and `on_timeout` is sent as the final
    event. FastAPI's own generator routes have no such timeout.

    Once `is_authorized` returns False, the final event is `signed-out`. It is called between events, so an
    idle generator should yield every few seconds, if only `b""`. A database outage also ends the stream.
    """

    def __init__(
        self,
        events: AsyncGenerator[bytes],
        is_authorized: Callable[[], Awaitable[bool]],
        *,
        on_timeout: bytes,
    ) -> None:
        self._events = _while_authorized(events, is_authorized)
        super().__init__(self._events, headers=_HEADERS)
        self._on_timeout = on_timeout

    async def stream_response(self, send: Send) -> None:
        """Send the events to the client. Stop early if one send takes over `SEND_TIMEOUT_S` seconds."""

        async def send_with_timeout(message: Message) -> None:
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await send(message)

        try:
            await super().stream_response(send_with_timeout)
        except TimeoutError:
            await self._events.aclose()
            log.info("stream_client_too_slow")
            await send({"type": "http.response.body", "body": self._on_timeout, "more_body": False})
        finally:
            await self._events.aclose()


async def _while_authorized(
    events: AsyncGenerator[bytes], is_authorized: Callable[[], Awaitable[bool]]
) -> AsyncGenerator[bytes]:
    checked_at = time.monotonic()
    try:
        async with aclosing(events):
            async for event in events:
                if time.monotonic() - checked_at >= CREDENTIAL_CHECK_INTERVAL_S:
                    if not await is_authorized():
                        yield format_sse_event(event="signed-out", data_str="{}")
                        return
                    checked_at = time.monotonic()
                if event:
                    yield event
    except (RateLimited, Unavailable, *DRIVER_ERRORS) as error:  # The client reconnects after an outage.
        if isinstance(error, DRIVER_ERRORS) and not is_unavailable(error):
            raise
        log.info("stream_interrupted")
