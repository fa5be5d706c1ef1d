"""An in-memory cache of the events that this process has just published to the Redis stream.

Lanes in the same process read from the cache, so that each of them does not have to fetch and decode the same
events. A lane that does not find its next event here reads it from Redis.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from time import monotonic
from typing import Final

from runlane.bridge.events import BusEvent
from runlane.core.backoff import pause

MAX_EVENTS: Final = 7_000
"""Enough for a lane that is two of the relay's batches behind."""

MAX_LENGTH: Final = 12_000_000
"""Bytes of encoded events."""

MAX_PUBLISH_WAIT: Final = timedelta(seconds=1)
"""Longer than a busy relay takes to publish a full batch."""


@dataclass(frozen=True, slots=True)
class CachedEvents:
    """Consecutive events from the in-memory cache of published events, with their Redis stream ids.

    `entry_ids[1:]` are the ids of `events`. `entry_ids[0]` is the id of the stream entry just before them.
    """

    events: Sequence[BusEvent]
    entry_ids: Sequence[str]


class PublishCache:
    """A size-limited, in-memory copy of the newest consecutive events on the Redis stream.

    All lanes in the process receive the same event objects, and must not modify them.
    """

    def __init__(self) -> None:
        self._events: list[BusEvent] = []
        self._entry_ids: list[str] = []
        self._chunks: deque[tuple[int, int]] = deque()  # The event count and length of each addition.
        self._length = 0
        self._is_settled = asyncio.Event()
        self._is_settled.set()
        self._publish_started_at = 0.0

    @contextmanager
    def publishing(self) -> Iterator[None]:
        """Make this process's lanes wait while the `with` block publishes a batch of events.

        They can then take the whole batch from the cache, instead of reading its first part from Redis. They
        wait in `wait_until_settled`, but only during the block's first `MAX_PUBLISH_WAIT`, so that a stalled
        relay does not delay each of their batches.
        """
        self._publish_started_at = monotonic()
        self._is_settled.clear()
        try:
            yield
        finally:
            self._is_settled.set()

    async def wait_until_settled(self) -> None:
        remaining = MAX_PUBLISH_WAIT - timedelta(seconds=monotonic() - self._publish_started_at)
        if not self._is_settled.is_set() and remaining > timedelta(0):
            await pause(remaining, self._is_settled)

    def add(self, published: CachedEvents, length: int) -> None:
        """Add newly published events to the cache. `length` is their encoded size in bytes.

        The cache holds only consecutive events, so it is emptied first if the new ones would leave a gap.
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
        """Return up to `limit` cached events, starting at sequence number `first`.

        Returns None if the event `first` is not in the cache.
        """
        if not self._events or not self._events[0].sequence <= first <= self._events[-1].sequence:
            return None
        start = first - self._events[0].sequence
        return CachedEvents(self._events[start : start + limit], self._entry_ids[start : start + limit + 1])
