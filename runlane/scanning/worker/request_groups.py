"""Bulk API requests for a scan worker: concurrent requests are combined to save round trips."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from runlane.core.errors import Refused
from runlane.scanning.protocol import MAX_BULK_REQUESTS

Response: TypeAlias = Mapping[str, object]

MAX_GROUPED_BYTES: Final = 32_768
"""Larger requests are sent alone, which keeps a group below the API's default request size limit."""

MAX_WAIT_S: Final = 0.1
"""How long a request in flight may hold back the next group."""


@dataclass(frozen=True, slots=True)
class _Waiting:
    body: bytes
    response: asyncio.Future[Response | None]
    """None tells the caller to send its request alone."""


class RequestGrouper:
    """Combines concurrent API requests of one kind into bulk calls. The requests must be idempotent.

    Requests that arrive during one call are sent together in the next. `send_bulk` makes the bulk call, and
    returns a response for each request, or None if that request failed.

    A failed request is sent again on its own with `send_one`, so that its caller gets the specific error. If
    the API rejects the whole bulk call, all of its requests are sent again in this way.
    """

    def __init__(
        self,
        send_one: Callable[[bytes], Awaitable[Response]],
        send_bulk: Callable[[Sequence[bytes]], Awaitable[Sequence[Response | None]]],
    ) -> None:
        self._send_one = send_one
        self._send_bulk = send_bulk
        self._waiting: list[_Waiting] = []
        self._loop_task: asyncio.Task[None] | None = None
        self._in_flight: set[asyncio.Task[None]] = set()

    async def send(self, body: bytes) -> Response:
        """Send a JSON request and return its response. If this request fails, raise its error."""
        if len(body) > MAX_GROUPED_BYTES:
            return await self._send_one(body)
        waiting = _Waiting(body, asyncio.get_running_loop().create_future())
        self._waiting.append(waiting)
        if self._loop_task is None or self._loop_task.done():
            self._loop_task = asyncio.create_task(self._send_waiting())
        response = await waiting.response
        return await self._send_one(body) if response is None else response

    async def close(self) -> None:
        """Cancel all requests that are waiting or in flight."""
        for waiting in self._waiting:
            waiting.response.cancel()
        tasks = [task for task in (self._loop_task, *self._in_flight) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _send_waiting(self) -> None:
        while waiting := [each for each in self._waiting if not each.response.cancelled()]:
            group, self._waiting = waiting[:MAX_BULK_REQUESTS], waiting[MAX_BULK_REQUESTS:]
            task = asyncio.create_task(self._send_group(group))
            self._in_flight.add(task)
            task.add_done_callback(self._in_flight.discard)
            if not self._waiting:
                await asyncio.wait([task], timeout=MAX_WAIT_S)

    async def _send_group(self, group: Sequence[_Waiting]) -> None:
        try:
            responses = await self._exchange([waiting.body for waiting in group])
            for waiting, response in zip(group, responses, strict=True):
                if not waiting.response.done():
                    waiting.response.set_result(response)
        except Exception as error:  # noqa: BLE001  # Each caller raises it.
            for waiting in group:
                if not waiting.response.done():
                    waiting.response.set_exception(error)
        finally:
            for waiting in group:
                waiting.response.cancel()

    async def _exchange(self, bodies: Sequence[bytes]) -> Sequence[Response | None]:
        if len(bodies) == 1:
            return [await self._send_one(bodies[0])]
        try:
            return await self._send_bulk(bodies)
        except Refused:
            return [None] * len(bodies)
