"""Streams of a feed as server-sent events: what was missed, then what comes, until either side has enough."""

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
"""Time between signs of life."""

KEY_S: Final = 5.0
"""Time between looks at the key: a stream does not outlive it for longer."""

LONGEST_S: Final = 3_600.0
"""Whoever follows longer has to ask again."""

RETRY_MS: Final = 3_000
"""When a browser comes back."""

MOST_MISSED: Final = 50_000
"""Numbers of a feed that are looked through for what was missed; who missed more reads the list."""

_AT_ONCE: Final = 100


@dataclass(slots=True)
class FeedStream:
    """One caller that follows a feed. `resume`: the number it has come to, None at first, -1: no number."""

    resources: Resources
    hub: FeedHub
    principal: Principal
    wanted: FeedFilter
    resume: int | None
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    async def events(self) -> AsyncGenerator[bytes, None]:
        """What was missed, then what comes. `ready` and `resync` carry the number to go on from.

        It ends when the database goes away: whoever follows comes back, and misses nothing.
        """
        try:
            async with aclosing(self._events()) as events:
                async for chunk in events:
                    yield chunk
        except Unavailable:
            log.info("stream_interrupted", feed=self.hub.feed.name)
        except DRIVER_ERRORS as error:
            if not is_unavailable(error):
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
        is_gone = resume < follower.first - 1
        return is_gone or resume > follower.start or follower.start - resume > MOST_MISSED

    async def _missed(self, resume: int, until: int) -> AsyncIterator[bytes]:
        for first in range(resume + 1, until + 1, CHUNK):
            last = min(until, first + CHUNK - 1)
            async with workspace_transaction(self.resources.api_pool, self.wanted.workspace_id) as conn:
                items = await self.hub.feed.read(conn, first, last, self.wanted)
            wanted = [self._event(item) for item in items if self.wanted.matches(item)]
            if wanted:
                yield b"".join(wanted)
        yield format_sse_event(id=str(until))

    async def _live(self, follower: Follower, ends_at: float) -> AsyncIterator[bytes]:
        key_at = self.loop.time()
        said_at = key_at
        while (now := self.loop.time()) < ends_at:
            if now - key_at >= KEY_S:
                if not await self._is_welcome():
                    return
                key_at = now
            items, farewell = await self._next(follower, min(PING_S, KEY_S))
            if items:
                yield b"".join(self._event(item) for item in items)
                said_at = self.loop.time()
            if farewell is Farewell.BEHIND:
                yield resync_event(self.hub.at)
            if farewell is not None:
                return
            if self.loop.time() - said_at >= PING_S and follower.items.empty():
                # a sign of life, and how far the feed has come: nothing up to there was for this caller
                yield format_sse_event(comment="", id=str(self.hub.at))
                said_at = self.loop.time()

    async def _next(self, follower: Follower, for_s: float) -> tuple[list[FeedItem], Farewell | None]:
        items: list[FeedItem] = []
        try:
            async with asyncio.timeout(for_s):
                found = await follower.items.get()
        except TimeoutError:
            return items, None
        while not isinstance(found, Farewell):
            items.append(found)
            if len(items) >= _AT_ONCE or follower.items.empty():
                return items, None
            found = follower.items.get_nowait()
        return items, found

    async def _is_welcome(self) -> bool:
        async with self.resources.system_pool.acquire() as conn:
            return await api_keys.is_key_active(conn, self.principal.key_id)

    def _event(self, item: FeedItem) -> bytes:
        return format_sse_event(event=self.hub.feed.name, id=str(item.position), data_str=item.body.decode())


def resync_event(position: int | None = None) -> bytes:
    """Encode the event that tells a client to reload, and optionally the position to resume from."""
    return format_sse_event(event="resync", data_str="{}", id=None if position is None else str(position))
