"""The HTTP response for server-sent events."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

import structlog
from fastapi.sse import EventSourceResponse
from starlette.types import Message, Send

log = structlog.get_logger(__name__)

SEND_TIMEOUT_S: Final = 30.0

_HEADERS: Final = {
    "X-Accel-Buffering": "no",
}


class EventStreamResponse(EventSourceResponse):
    """An HTTP response that streams server-sent events, and disconnects a client that stops reading.

    If sending an event times out, the `events` generator is closed and `on_timeout` is sent as the final
    event. FastAPI's own generator routes have no such timeout.
    """

    def __init__(self, events: AsyncGenerator[bytes, None], *, on_timeout: bytes) -> None:
        super().__init__(events, headers=_HEADERS)
        self._events = events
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
