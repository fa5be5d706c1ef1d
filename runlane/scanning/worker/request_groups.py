"""Bulk API requests for a scan worker: concurrent requests are combined to save round trips."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from runlane.core.errors import Refused
from runlane.core.grouping import Grouper, GroupLimits
from runlane.scanning.protocol import MAX_BULK_REQUESTS

type Response = Mapping[str, object]

MAX_GROUPED_BYTES: Final = 32_768
"""Larger requests are sent alone, which keeps a group below the API's default request size limit."""

MAX_WAIT_S: Final = 0.1
"""How long a request in flight may hold back the next group."""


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
        self._grouper = Grouper(send_one, self._send_group, GroupLimits(MAX_BULK_REQUESTS, MAX_WAIT_S))

    async def send(self, body: bytes) -> Response:
        """Send a JSON request and return its response. If this request fails, raise its error."""
        if len(body) > MAX_GROUPED_BYTES:
            return await self._send_one(body)
        return await self._grouper.call(body)

    async def close(self) -> None:
        """Cancel all requests that are waiting or in flight."""
        await self._grouper.close()

    async def _send_group(self, bodies: Sequence[bytes]) -> Sequence[Response | None]:
        try:
            return await self._send_bulk(bodies)
        except Refused:
            return [None] * len(bodies)
