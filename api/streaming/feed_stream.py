"""A feed as server-sent events: missed items first, then live ones."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

import structlog
from fastapi.sse import format_sse_event

from api.resources import Resources
from api.streaming.feed_hub import CHUNK, Farewell, FeedHub, Follower
from runlane.core.errors import Unavailable
from runlane.db.connection import workspace_transaction
from runlane.db.errors import DRIVER_ERRORS, is_unavailable
from runlane.notifications.feeds import FeedFilter, FeedItem
from runlane.workspaces import api_keys
from runlane.workspaces.api_keys import Principal

log = structlog.get_logger(__name__)

PING_S: Final = 15.0
KEY_S: Final = 5.0
"""A stream outlives the revocation of its API key by at most this long."""
LONGEST_S: Final = 3_600.0
RETRY_MS: Final = 3_000
"""The reconnection delay sent to browsers."""
MOST_MISSED: Final = 50_000
"""A client that is further behind receives `resync` instead of the missed items."""
_AT_ONCE: Final = 100


@dataclass(slots=True)
class FeedStream:
    """One client's stream. `resume` is its last position: None for a new client, -1 for an invalid id."""

    resources: Resources
    hub: FeedHub
    principal: Principal
    wanted: FeedFilter
    resume: int | None
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    async def events(self) -> AsyncGenerator[bytes, None]:
        """Yield encoded events. The ids of `ready` and `resync` are positions to resume from.

        A database outage ends the stream. The client misses nothing if it reconnects with its last id.
        """
        try:
            async with aclosing(self._events()) as events:
                async for chunk in events:
                    yield chunk
        except (Unavailable, *DRIVER_ERRORS) as error:
            if not isinstance(error, Unavailable) and not is_unavailable(error):
                raise
            log.info("stream_interrupted", feed=self.hub.feed.name)

    async def _events(self) -> AsyncGenerator[bytes, None]:
        ends_at = self.loop.time() + LONGEST_S
        async with self.hub.following(self.wanted, self.resume) as follower:
            yield format_sse_event(retry=RETRY_MS)
            if self.resume is None:
                yield format_sse_event(event="ready", id=str(follower.start), data_str="{}")
            elif self._is_unknown(self.resume, follower):
                yield resync_event(follower.start)
            else:
                async for chunk in self._missed(self.resume, follower.start):
                    yield chunk
            async for chunk in self._live(follower, ends_at):
                yield chunk

    def _is_unknown(self, resume: int, follower: Follower) -> bool:
        is_pruned = resume < follower.first - 1
        return is_pruned or resume > follower.start or follower.start - resume > MOST_MISSED

    async def _missed(self, resume: int, until: int) -> AsyncIterator[bytes]:
        for first in range(resume + 1, until + 1, CHUNK):
            last = min(until, first + CHUNK - 1)
            async with workspace_transaction(self.resources.api_pool, self.wanted.workspace_id) as conn:
                items = await self.hub.feed.read(conn, first, last, self.wanted)
            if events := [self._event(item) for item in items if self.wanted.matches(item)]:
                yield b"".join(events)
        yield format_sse_event(id=str(until))

    async def _live(self, follower: Follower, ends_at: float) -> AsyncIterator[bytes]:
        key_checked_at = self.loop.time()
        sent_at = key_checked_at
        while (now := self.loop.time()) < ends_at:
            if now - key_checked_at >= KEY_S:
                if not await self._is_welcome():
                    return
                key_checked_at = now
            items, close_reason = await self._next(follower, min(PING_S, KEY_S))
            if items:
                yield b"".join(self._event(item) for item in items)
                sent_at = self.loop.time()
            if close_reason is Farewell.BEHIND:
                yield resync_event(self.hub.at)
            if close_reason is not None:
                return
            if self.loop.time() - sent_at >= PING_S and follower.items.empty():
                # The keep-alive also advances the client past items that its filter excluded.
                yield format_sse_event(comment="", id=str(self.hub.at))
                sent_at = self.loop.time()

    async def _next(self, follower: Follower, timeout_s: float) -> tuple[list[FeedItem], Farewell | None]:
        items: list[FeedItem] = []
        try:
            async with asyncio.timeout(timeout_s):
                item = await follower.items.get()
        except TimeoutError:
            return items, None
        while not isinstance(item, Farewell):
            items.append(item)
            if len(items) >= _AT_ONCE or follower.items.empty():
                return items, None
            item = follower.items.get_nowait()
        return items, item

    async def _is_welcome(self) -> bool:
        async with self.resources.system_pool.acquire() as conn:
            return await api_keys.is_key_active(conn, self.principal.key_id)

    def _event(self, item: FeedItem) -> bytes:
        return format_sse_event(event=self.hub.feed.name, id=str(item.position), data_str=item.body.decode())


def resync_event(position: int | None = None) -> bytes:
    """Encode the event that tells a client to reload, and optionally the position to resume from."""
    return format_sse_event(event="resync", data_str="{}", id=None if position is None else str(position))
