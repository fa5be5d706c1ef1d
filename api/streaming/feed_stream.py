"""Streaming of events or notifications to one client, as server-sent events.

A client that reconnects first receives the items that it missed, and then new ones as they occur.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from typing import Final

from fastapi.sse import format_sse_event

from api.resources import Resources
from api.streaming.feed_hub import CHUNK_SIZE, CloseReason, FeedHub, FeedSubscriber
from runlane.alerts.notifications.feeds import FeedFilter, FeedItem

PING_INTERVAL_S: Final = 15.0
IDLE_INTERVAL_S: Final = 5.0
"""How often an idle stream yields, so that its API key is checked."""
MAX_DURATION_S: Final = 3_600.0
RETRY_MS: Final = 3_000
"""The reconnection delay sent to browsers."""
MAX_REPLAY_POSITIONS: Final = 50_000
"""A client that is further behind receives `resync` instead of the missed items."""
_MAX_ITEMS_PER_WRITE: Final = 100


@dataclass(slots=True)
class FeedStream:
    """The stream of events or notifications that is sent to one client.

    `resume` is the id of the last item that the client received: None for a new client, or -1 if the id that
    it sent is invalid.
    """

    resources: Resources
    hub: FeedHub
    feed_filter: FeedFilter
    resume: int | None
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    async def events(self) -> AsyncGenerator[bytes]:
        """Yield the events or notifications for this client, encoded as server-sent events."""
        ends_at = self.loop.time() + MAX_DURATION_S
        async with self.hub.subscribe(self.feed_filter, self.resume) as subscriber:
            yield format_sse_event(retry=RETRY_MS)
            if self.resume is None:
                yield format_sse_event(event="ready", id=str(subscriber.start), data_str="{}")
            elif self._needs_resync(self.resume, subscriber):
                yield resync_event(subscriber.start)
            else:
                async for chunk in self._replay(self.resume, subscriber.start):
                    yield chunk
            async for chunk in self._stream_live(subscriber, ends_at):
                yield chunk

    def _needs_resync(self, resume: int, subscriber: FeedSubscriber) -> bool:
        is_pruned = resume < subscriber.first - 1
        return is_pruned or resume > subscriber.start or subscriber.start - resume > MAX_REPLAY_POSITIONS

    async def _replay(self, resume: int, until: int) -> AsyncIterator[bytes]:
        for first in range(resume + 1, until + 1, CHUNK_SIZE):
            last = min(until, first + CHUNK_SIZE - 1)
            async with self.resources.transaction(self.feed_filter.workspace_id) as conn:
                items = await self.hub.feed.read(conn, first, last, self.feed_filter)
                items = await self.feed_filter.select(conn, items)
            if items:
                yield b"".join(map(self._encode, items))
        yield format_sse_event(id=str(until))

    async def _stream_live(self, subscriber: FeedSubscriber, ends_at: float) -> AsyncIterator[bytes]:
        sent_at = self.loop.time()
        while self.loop.time() < ends_at:
            items, close_reason = await self._next_batch(subscriber, min(PING_INTERVAL_S, IDLE_INTERVAL_S))
            yield b"".join(self._encode(item) for item in items)
            if items:
                sent_at = self.loop.time()
            if close_reason is CloseReason.RESYNC:
                yield resync_event(self.hub.position)
            if close_reason is not None:
                return
            if self.loop.time() - sent_at >= PING_INTERVAL_S and subscriber.items.empty():
                # The keep-alive also advances the client past items that its filter excluded.
                yield format_sse_event(comment="", id=str(self.hub.position))
                sent_at = self.loop.time()

    async def _next_batch(
        self, subscriber: FeedSubscriber, timeout_s: float
    ) -> tuple[list[FeedItem], CloseReason | None]:
        items: list[FeedItem] = []
        try:
            async with asyncio.timeout(timeout_s):
                item = await subscriber.items.get()
        except TimeoutError:
            return items, None
        while not isinstance(item, CloseReason):
            items.append(item)
            if len(items) >= _MAX_ITEMS_PER_WRITE or subscriber.items.empty():
                return items, None
            item = subscriber.items.get_nowait()
        return items, item

    def _encode(self, item: FeedItem) -> bytes:
        return format_sse_event(event=self.hub.feed.name, id=str(item.position), data_str=item.body.decode())


def resync_event(position: int | None = None) -> bytes:
    """Encode a `resync` server-sent event, which tells the client that it missed items and must reload.

    `position`, if given, becomes the event's id, from which the client can resume.
    """
    return format_sse_event(event="resync", data_str="{}", id=None if position is None else str(position))
