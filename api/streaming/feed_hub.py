"""Fan-out of a feed to the subscribers in this process.

One task polls the database, and only while there are subscribers. A slow subscriber is disconnected so that
it delays nobody else. Clients that reconnect catch up from the database.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

import structlog

from runlane.core.errors import Conflict, Unavailable
from runlane.db.connection import Pool
from runlane.notifications.feeds import Feed, FeedFilter, FeedItem

log = structlog.get_logger(__name__)

MOST_FOLLOWERS: Final = 200
"""Per feed and process. Each subscriber holds an HTTP connection."""
MOST_OF_WORKSPACE: Final = 25
BACKLOG: Final = 1_000
"""The number of unread items at which a subscriber is disconnected."""
LOOK_S: Final = 0.5
CHUNK: Final = 1_000
"""Feed positions read per query."""


class Farewell(Enum):
    """The reason why the hub closed a subscription."""

    ENDS = auto()
    """The process is stopping or full. The client should reconnect."""
    BEHIND = auto()
    """The client was too slow or the feed was reset. The client must reload the list."""


@dataclass(eq=False, slots=True)
class Follower:
    """One client's queue of the items after position `start`.

    `first` is the oldest position that the feed had when the client subscribed. `start` is the hub's position
    at that time, or the client's if another replica had already sent it more.
    """

    wanted: FeedFilter
    first: int
    start: int
    items: asyncio.Queue[FeedItem | Farewell] = field(default_factory=lambda: asyncio.Queue(BACKLOG + 1))
    is_gone: bool = False

    def push(self, item: FeedItem) -> None:
        """Queue an item that matches the filter, or close the subscription if its backlog is full."""
        if self.is_gone or item.position <= self.start or not self.wanted.matches(item):
            return
        if self.items.qsize() >= BACKLOG:
            self.dismiss(Farewell.BEHIND)
        else:
            self.items.put_nowait(item)

    def dismiss(self, why: Farewell) -> None:
        """Replace the unread items with the close reason. Idempotent."""
        if not self.is_gone:
            self.is_gone = True
            while not self.items.empty():
                self.items.get_nowait()
            self.items.put_nowait(why)


class FeedHub:
    """The subscribers of one feed in this process."""

    def __init__(self, pool: Pool, feed: Feed) -> None:
        self.feed = feed
        self._pool = pool
        self._followers: set[Follower] = set()
        self._at = 0
        self._begin = asyncio.Lock()
        self._following: asyncio.Task[None] | None = None
        self._is_closing = False

    @property
    def at(self) -> int:
        """The position up to which all items have been distributed."""
        return self._at

    def require_room(self, wanted: FeedFilter) -> None:
        """Check that another subscriber fits.

        Raises:
            Conflict: `stream.too_many`, if the workspace is at its limit.
            Unavailable: `stream.busy`, if the process is full or stopping.
        """
        theirs = sum(other.wanted.workspace_id == wanted.workspace_id for other in self._followers)
        if theirs >= MOST_OF_WORKSPACE:
            raise Conflict(
                f"The workspace has {theirs} open streams. Close one first.", code="stream.too_many"
            )
        if self._is_closing or len(self._followers) >= MOST_FOLLOWERS:
            raise Unavailable("too many streams are open already", code="stream.busy")

    @asynccontextmanager
    async def following(self, wanted: FeedFilter, resume: int | None = None) -> AsyncIterator[Follower]:
        """Subscribe from the current position, or from `resume` if that is later.

        If the hub is full, the subscription is closed immediately. Database errors propagate.
        """
        follower = await self._join(wanted, resume or 0)
        try:
            self.require_room(wanted)
        except (Conflict, Unavailable):  # The hub filled up after the route checked it.
            follower.dismiss(Farewell.ENDS)
        else:
            self._followers.add(follower)
            if self._following is None:
                self._following = asyncio.create_task(self._follow())
        try:
            yield follower
        finally:
            self._followers.discard(follower)
            if not self._followers and self._following is not None:
                self._following.cancel()
                self._following = None

    def begin_shutdown(self) -> None:
        """Close all subscriptions and accept no more. Idempotent."""
        self._is_closing = True
        for follower in self._followers:
            follower.dismiss(Farewell.ENDS)

    async def close(self) -> None:
        self.begin_shutdown()
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])

    async def _join(self, wanted: FeedFilter, resume: int) -> Follower:
        async with self._begin, self._pool.acquire() as conn:
            span = await self.feed.get_range(conn)
        # Nothing is awaited until the subscriber is registered, so it misses no item after `start`.
        if self._following is None:
            self._at = span.last
        # Replicas poll independently, so another one may already have sent this client later items.
        return Follower(wanted, span.first, max(self._at, min(resume, span.newest)))

    async def _follow(self) -> None:
        while True:
            try:
                await self._advance()
            except Exception as error:  # noqa: BLE001  # Nothing else would restart polling.
                log.warning("feed_interrupted", feed=self.feed.name, error=repr(error))
            await asyncio.sleep(LOOK_S)

    async def _advance(self) -> None:
        async with self._pool.acquire() as conn:
            span = await self.feed.get_range(conn)
            last = span.last
            if span.newest < self._at:  # The database was restored, so positions will be reused.
                self._at = last
                for follower in self._followers:
                    follower.dismiss(Farewell.BEHIND)
            while self._at < last:
                chunk_end = min(last, self._at + CHUNK)
                items = await self.feed.read(conn, self._at + 1, chunk_end)
                for item in items:
                    for follower in self._followers:
                        follower.push(item)
                self._at = chunk_end
