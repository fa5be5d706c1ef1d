"""The outbox relay, which publishes events to the Redis stream without gaps or duplicates.

One relay leads for as long as its database connection lasts. A successor can safely repeat each step (assign
sequence numbers, publish, mark as published), because numbers are final on commit and the stream accepts each
only once. If the stream ends earlier than expected, the relay refills it from the outbox.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from time import perf_counter
from typing import Final

import asyncpg
import structlog
from prometheus_client import Counter, Histogram

from lanes.relays.backpressure import Hold, Pacer
from runlane.bus import checkpoints, dead_letters, outbox, stream
from runlane.core import names
from runlane.core.backoff import pause
from runlane.core.errors import Defect
from runlane.db.connection import COMMAND_TIMEOUT_S, Connection, prepare, session_settings
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.locks import RELAY_LEADER, try_hold
from runlane.events import BusEvent
from runlane.events.wire import to_fields, validate

log = structlog.get_logger(__name__)

CALL_LIMIT: Final = 100
PACE: Final = timedelta(milliseconds=50)
POLL: Final = timedelta(milliseconds=500)

LINGER: Final = timedelta(milliseconds=15)
MOST_LINGER: Final = timedelta(milliseconds=150)
"""Delay after a small batch, per event and in total.

Each batch costs every lane a transaction, so a busy system should publish few large batches, while a quiet
one publishes immediately.
"""

HOUSEKEEPING: Final = timedelta(hours=1)
LOOK_BACK: Final = timedelta(minutes=1)
PRUNE_TURNS: Final = 200
PRUNE_LIMIT: Final = 5000

# Keepalives release the leader lock if this host disappears without closing its connection.
_KEEPALIVE: Final = {
    "tcp_keepalives_idle": "30",
    "tcp_keepalives_interval": "10",
    "tcp_keepalives_count": "3",
}

# On new partitions, the planner would otherwise sort the whole backlog instead of reading its first rows.
PLANNER: Final = {"enable_sort": "off", "enable_bitmapscan": "off", "enable_hashjoin": "off"}

_PUBLISHED: Final = Counter("bridge_published_total", "Events published to the stream.")
_PUBLISH_SECONDS: Final = Histogram("bridge_publish_seconds", "Duration of writes to the stream.")


@dataclass(frozen=True, slots=True)
class RelayConfig:
    database_url: str
    redis_url: str
    cap: int  # Maximum length of the stream.


async def run_relay(config: RelayConfig, stop: asyncio.Event) -> None:
    """Relay events until `stop` is set. An outage is raised, and the supervisor then restarts the relay.

    Raises:
        Invalid: The Redis server is not supported.
    """
    redis = stream.connect(config.redis_url)
    try:
        await stream.examine_server(redis)
        async with _connection(config.database_url) as conn:
            publisher = stream.Publisher(redis, cap=config.cap)
            await Relay(conn, publisher, cap=config.cap).run(stop)
    finally:
        await redis.aclose()


@asynccontextmanager
async def _connection(url: str) -> AsyncIterator[Connection]:
    settings = session_settings("runlane-relay") | _KEEPALIVE | PLANNER
    conn: Connection = await asyncpg.connect(url, command_timeout=COMMAND_TIMEOUT_S, server_settings=settings)
    try:
        await prepare(conn)
        yield conn
    finally:
        with suppress(*DRIVER_ERRORS):
            await conn.close(timeout=2)


@dataclass(frozen=True, slots=True)
class _Place:
    """The end of the stream. If the stream is empty, `base` is the sequence number to start it with."""

    last: int
    base: int | None = None


class Relay:
    """A relay on one database connection, which holds the leader lock and receives notifications."""

    def __init__(self, conn: Connection, publisher: stream.Publisher, *, cap: int) -> None:
        self._conn = conn
        self._publisher = publisher
        self._pacer = Pacer(cap)
        self._wake = asyncio.Event()
        self._place: _Place | None = None
        """None if the position must be read from Redis before the next publish."""
        self._bound = outbox.Bound()
        self._served_to = outbox.FIRST

    async def run(self, stop: asyncio.Event) -> None:
        """Wait for the leader lock, then relay events until `stop` is set."""
        await self._conn.add_listener(names.OUTBOX_CHANNEL, lambda *_: self._wake.set())
        while not stop.is_set():
            if await try_hold(self._conn, RELAY_LEADER):
                log.info("relay_became_leader")
                await self._lead(stop)
            else:
                await pause(POLL, stop)

    async def _lead(self, stop: asyncio.Event) -> None:
        clock = asyncio.get_running_loop().time
        next_housekeeping = next_look_back = clock()
        self._place = await self._find_place()
        while not stop.is_set():
            if clock() >= next_housekeeping:
                next_housekeeping = clock() + HOUSEKEEPING.total_seconds()
                await self._keep_house()
            if clock() >= next_look_back:
                next_look_back = clock() + LOOK_BACK.total_seconds()
                self._bound.forget()
            moved = await self.turn()
            if self._pacer.hold is Hold.PACE:
                await pause(PACE, stop)
            elif moved < CALL_LIMIT:
                await self._rest(stop, self._linger(moved))

    async def turn(self) -> int:
        """Publish one batch and return its size."""
        self._wake.clear()
        place = self._place or await self._find_place()
        # The position is unknown unless this iteration succeeds.
        self._place = None
        bus = await outbox.bus(self._conn, self._bound.last_id, self._pacer.reach)
        self._bound.note_look(bus)
        limit = self._pacer.limit(place.last, bus, asyncio.get_running_loop().time())
        events = await self._next_events(place, bus, limit) if limit else []
        if events is None:
            return 0
        self._place = await self._publish(place, events)
        return self._place.last - place.last if self._place else 0

    async def _next_events(self, place: _Place, bus: outbox.Bus, limit: int) -> list[BusEvent] | None:
        """Return the next events to publish, sequencing more if needed. None means the position is stale."""
        if bus.last_seq > place.last:
            return await outbox.read(self._conn, place.last + 1, bus.last_seq, limit)
        if not bus.has_more:
            return []
        async with self._conn.transaction():
            sequenced = await outbox.sequence(self._conn, limit, self._bound.last_id, self._served_to)
        if sequenced is None or sequenced.before != place.last:
            return None
        self._bound.note_numbers(sequenced, limit)
        self._served_to = sequenced.served_to
        return sequenced.events

    async def _publish(self, place: _Place, events: list[BusEvent]) -> _Place | None:
        """Publish events in chunks. Return the new position, or None if the stream rejected an event."""
        for at in range(0, len(events), CALL_LIMIT):
            chunk = events[at : at + CALL_LIMIT]
            entries = [(e.sequence, _fields(e)) for e in chunk]
            began = perf_counter()
            answer = await self._publisher.publish(entries, place.base)
            _PUBLISHED.inc(answer.accepted)
            _PUBLISH_SECONDS.observe(perf_counter() - began)
            if answer.begun and (epoch := await outbox.begin_epoch(self._conn, chunk[0].sequence)) > 1:
                log.warning("bus_epoch_changed", epoch=epoch, base=chunk[0].sequence)
            if answer.accepted < len(chunk):
                log.warning("stream_out_of_step", expected=chunk[0].sequence, last=answer.last)
                return None
            place = _Place(chunk[-1].sequence)
        if events:
            await outbox.mark_published(self._conn, place.last)
        return place

    async def _find_place(self) -> _Place:
        """Find the end of the stream. Delete the stream if the outbox cannot continue it."""
        newest = await self._publisher.newest()
        # Read this after the stream, because numbers are committed before they are published.
        bus = await outbox.bus(self._conn, reach=self._pacer.reach)
        if newest is not None:
            fault = await self._fault_of(newest, bus)
            if fault is None:
                if bus.oldest_unpublished is not None and bus.oldest_unpublished <= newest.sequence:
                    await outbox.mark_published(self._conn, newest.sequence)
                return _Place(newest.sequence)
            log.error("stream_mismatch", reason=fault, newest=newest.sequence, last_seq=bus.last_seq)
            await self._publisher.remove(newest.sequence)
        floor = bus.slowest
        if floor is None:
            floor = bus.last_seq if bus.oldest_unpublished is None else bus.oldest_unpublished - 1
        following = await outbox.read(self._conn, floor + 1, bus.last_seq, 1)
        base = following[0].sequence if following else bus.last_seq + 1
        return _Place(base - 1, base)

    async def _fault_of(self, newest: stream.Newest, bus: outbox.Bus) -> str | None:
        """Return the reason why the outbox cannot continue this stream, or None if it can."""
        if newest.sequence > bus.last_seq:
            return "The stream is ahead of the outbox. The database may have been restored."
        if newest.sequence < bus.last_seq:
            following = await outbox.read(self._conn, newest.sequence + 1, bus.last_seq, 1)
            if not following or following[0].sequence > newest.sequence + 1:
                return "The stream ends before the oldest event in the outbox. Redis may have been restored."
        expected = await outbox.event_id_at(self._conn, newest.sequence)
        if expected is not None and str(expected) != newest.event_id:
            return "The newest entry does not match the outbox. A restore or an external writer changed it."
        return None

    async def _keep_house(self) -> None:
        try:
            made = await outbox.ensure_partitions(self._conn)
        except asyncpg.PostgresError as error:
            # Not fatal: events go to the default partition.
            log.error("outbox_partitioning_failed", error=str(error))  # noqa: TRY400
        else:
            log.info("outbox_partitions_ensured", created=made)
        for prune in (checkpoints.prune_inbox, dead_letters.prune):
            # Pruning delays publishing, so any remainder waits for the next housekeeping pass.
            for _ in range(PRUNE_TURNS):
                if await prune(self._conn, PRUNE_LIMIT) < PRUNE_LIMIT:
                    break

    def _linger(self, moved: int) -> timedelta:
        if self._pacer.hold:
            return PACE  # Avoid waking for every insert while events are being held.
        return min(moved * LINGER, MOST_LINGER)

    async def _rest(self, stop: asyncio.Event, linger: timedelta) -> None:
        await pause(linger, stop)
        if not await pause(POLL, self._wake, stop):
            self._place = None  # Use the idle time to check that the stream still exists.


def _fields(event: BusEvent) -> dict[str, str]:
    fields = to_fields(event)
    try:
        validate(event, fields)
    except Defect as error:
        # Skipping the event would leave a gap. Lanes dead-letter entries that they cannot decode.
        log.error("event_invalid", event_id=str(event.envelope.id), error=error.detail)  # noqa: TRY400
    return fields
