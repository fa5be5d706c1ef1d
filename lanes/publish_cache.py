"""An in-memory cache of the events that the outbox relay has just published to Redis.

Event consumers (lanes) in the same process read from it, because reading and decoding every stream entry once
per consumer costs more than handling the events. The cache is only an optimization: a consumer that does not
find its next event here reads the stream.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from runlane.core.backoff import pause
from runlane.events import BusEvent

MAX_EVENTS: Final = 4_000
"""Enough for a lane that lags as far as the relay's pacing allows."""

MAX_LENGTH: Final = 4_000_000
"""Bytes of encoded events."""

MAX_PUBLISH_WAIT: Final = timedelta(milliseconds=200)


@dataclass(frozen=True, slots=True)
class CachedEvents:
    """Consecutive events from the in-memory cache of published events, with their Redis stream ids.

    `entry_ids` starts with the id of the entry before the first event, followed by one id per event.
    """

    events: Sequence[BusEvent]
    entry_ids: Sequence[str]


class PublishCache:
    """A size-limited, in-memory copy of the newest consecutive events on the Redis stream.

    All event consumers in the process receive the same event objects, and must not modify them.
    """

    def __init__(self) -> None:
        self._events: list[BusEvent] = []
        self._entry_ids: list[str] = []
        self._chunks: deque[tuple[int, int]] = deque()  # The event count and length of each addition.
        self._length = 0
        self._is_settled = asyncio.Event()
        self._is_settled.set()

    @contextmanager
    def publishing(self) -> Iterator[None]:
        """Make event consumers wait in `wait_until_settled` until the `with` block ends.

        The outbox relay publishes inside this block, so that consumers see a whole batch of events at once.
        """
        self._is_settled.clear()
        try:
            yield
        finally:
            self._is_settled.set()

    async def wait_until_settled(self) -> None:
        if not self._is_settled.is_set():
            await pause(MAX_PUBLISH_WAIT, self._is_settled)

    def add(self, published: CachedEvents, length: int) -> None:
        """Cache published events that total `length` bytes when encoded.

        If they do not directly follow the cached events, the cache is emptied first.
        """
        if not (
            self._events
            and self._entry_ids[-1] == published.entry_ids[0]
            and self._events[-1].sequence + 1 == published.events[0].sequence
        ):
            self.clear()
            self._entry_ids.append(published.entry_ids[0])
        self._events += published.events
        self._entry_ids += published.entry_ids[1:]
        self._chunks.append((len(published.events), length))
        self._length += length
        while len(self._events) > MAX_EVENTS or self._length > MAX_LENGTH:
            count, oldest_length = self._chunks.popleft()
            del self._events[:count], self._entry_ids[:count]
            self._length -= oldest_length

    def clear(self) -> None:
        self._events, self._entry_ids, self._length = [], [], 0
        self._chunks.clear()

    def read(self, first: int, limit: int) -> CachedEvents | None:
        """Return up to `limit` events from sequence number `first` on, or None if it is not in the cache."""
        if not self._events or not self._events[0].sequence <= first <= self._events[-1].sequence:
            return None
        start = first - self._events[0].sequence
        return CachedEvents(self._events[start : start + limit], self._entry_ids[start : start + limit + 1])
