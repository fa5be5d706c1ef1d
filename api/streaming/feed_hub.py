"""Distribution of new events or notifications to the streaming clients connected to this process.

One task polls the database while any client is subscribed. A slow client is disconnected so that it does not
delay the others. When a client reconnects, the items that it missed are read from the database and sent to
it.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

import structlog

from runlane.alerts.notifications.feeds import Feed, FeedFilter, FeedItem
from runlane.core.errors import Conflict, Unavailable
from runlane.db.connection import Connection, Pool
from runlane.db.parking import is_outage, report_loop_failure

log = structlog.get_logger(__name__)

MAX_SUBSCRIBERS: Final = 200
"""Maximum subscribers per feed and process. Each holds an HTTP connection."""
MAX_PER_WORKSPACE: Final = 25
MAX_BACKLOG: Final = 1_000
"""The number of unread items at which a subscriber is disconnected."""
POLL_INTERVAL_S: Final = 0.5
CHUNK_SIZE: Final = 1_000
"""Feed positions read per query."""


class CloseReason(Enum):
    """The reason why the server ended a client's subscription to events or notifications."""

    RECONNECT = auto()
    """The process is stopping or full. The client should reconnect."""
    RESYNC = auto()
    """The client was too slow or the feed was reset. The client must reload the list."""


@dataclass(eq=False, slots=True)
class FeedSubscriber:
    """One client's queue of live events or notifications.

    Only items with a sequence number above `start` are queued. `first` is the sequence number of the oldest
    item that was in the database when the client subscribed.
    """

    feed_filter: FeedFilter
    first: int
    start: int
    items: asyncio.Queue[FeedItem | CloseReason] = field(
        default_factory=lambda: asyncio.Queue(MAX_BACKLOG + 1)
    )
    is_closed: bool = False

    def push(self, item: FeedItem) -> None:
        """Queue an event or notification for this client.

        If the queue is full, the subscription is closed instead.
        """
        if self.is_closed or item.position <= self.start:
            return
        if self.items.qsize() >= MAX_BACKLOG:
            self.close(CloseReason.RESYNC)
        else:
            self.items.put_nowait(item)

    def close(self, reason: CloseReason) -> None:
        """End the subscription: discard the unread items, and queue `reason` as the last item. Idempotent."""
        if not self.is_closed:
            self.is_closed = True
            while not self.items.empty():
                self.items.get_nowait()
            self.items.put_nowait(reason)


class FeedHub:
    """Polls the database for new events or notifications, and passes them to this process's subscribers."""

    def __init__(self, pool: Pool, feed: Feed) -> None:
        self.feed = feed
        self._pool = pool
        self._subscribers: set[FeedSubscriber] = set()
        self._position = 0
        self._subscribe_lock = asyncio.Lock()
        self._poller: asyncio.Task[None] | None = None
        self._is_closing = False

    @property
    def position(self) -> int:
        """The sequence number of the last event or notification that has been passed to the subscribers."""
        return self._position

    def check_capacity(self, feed_filter: FeedFilter) -> None:
        """Check that one more client may subscribe without exceeding the limit per workspace or per process.

        Raises:
            Conflict: `stream.too_many`, if the workspace is at its limit.
            Unavailable: `stream.busy`, if the process is full or stopping.
        """
        count = sum(other.feed_filter.workspace_id == feed_filter.workspace_id for other in self._subscribers)
        if count >= MAX_PER_WORKSPACE:
            raise Conflict(
                f"The workspace has {count} open event streams, which is the limit. Close one first.",
                code="stream.too_many",
            )
        if self._is_closing or len(self._subscribers) >= MAX_SUBSCRIBERS:
            raise Unavailable(
                "The server cannot open more event streams right now. Try again later.", code="stream.busy"
            )

    @asynccontextmanager
    async def subscribe(
        self, feed_filter: FeedFilter, resume: int | None = None
    ) -> AsyncIterator[FeedSubscriber]:
        """Subscribe to new events or notifications that match a filter, for the duration of the block.

        `resume` is the sequence number of the last item that the client has seen; only later items are
        queued. If there are too many subscribers, the returned subscription is already closed.
        """
        subscriber = await self._create_subscriber(feed_filter, resume or 0)
        try:
            self.check_capacity(feed_filter)
        except Conflict, Unavailable:  # The hub filled up after the route checked it.
            subscriber.close(CloseReason.RECONNECT)
        else:
            self._subscribers.add(subscriber)
            if self._poller is None:
                self._poller = asyncio.create_task(self._poll())
        try:
            yield subscriber
        finally:
            self._subscribers.discard(subscriber)
            if not self._subscribers and self._poller is not None:
                self._poller.cancel()
                self._poller = None

    def begin_shutdown(self) -> None:
        """Close all subscriptions and accept no more. Idempotent."""
        self._is_closing = True
        for subscriber in self._subscribers:
            subscriber.close(CloseReason.RECONNECT)

    async def close(self) -> None:
        self.begin_shutdown()
        if self._poller is not None:
            self._poller.cancel()
            await asyncio.wait([self._poller])

    async def _create_subscriber(self, feed_filter: FeedFilter, resume: int) -> FeedSubscriber:
        async with self._subscribe_lock, self._pool.acquire() as conn:
            span = await self.feed.get_range(conn)
        # Nothing is awaited until the subscriber is registered, so it misses no item after `start`.
        if self._poller is None:
            self._position = span.last
        # Replicas poll independently, so another one may already have sent this client later items.
        return FeedSubscriber(feed_filter, span.first, max(self._position, min(resume, span.newest)))

    async def _poll(self) -> None:
        while True:
            try:
                await self._advance()
            except Exception as error:  # noqa: BLE001  # Nothing else would restart polling.
                log.warning("feed_interrupted", feed=self.feed.name, error=repr(error))
                await report_loop_failure(self._pool, f"live {self.feed.name}", error)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _advance(self) -> None:
        async with self._pool.acquire() as conn:
            span = await self.feed.get_range(conn)
            last = span.last
            if span.newest < self._position:  # The database was restored, so positions will be reused.
                self._position = last
                for subscriber in self._subscribers:
                    subscriber.close(CloseReason.RESYNC)
            while self._position < last:
                chunk_end = min(last, self._position + CHUNK_SIZE)
                items = await self.feed.read(conn, self._position + 1, chunk_end)
                selected: dict[FeedSubscriber, list[FeedItem]] = {}
                # More clients can subscribe while a filter's scope is being looked up.
                while pending := self._subscribers - selected.keys():
                    for subscriber in pending:
                        selected[subscriber] = await self._select(conn, subscriber, items)
                for subscriber, found in selected.items():
                    for item in found:
                        subscriber.push(item)
                self._position = chunk_end

    async def _select(
        self, conn: Connection, subscriber: FeedSubscriber, items: Sequence[FeedItem]
    ) -> list[FeedItem]:
        """Apply a subscriber's filter. If that fails, end only this subscription."""
        try:
            return await subscriber.feed_filter.select(conn, items)
        except Exception as error:
            if is_outage(error):
                raise
            log.exception("feed_filter_failed", feed=self.feed.name)
            subscriber.close(CloseReason.RESYNC)
            return []
