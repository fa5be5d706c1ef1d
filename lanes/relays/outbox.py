"""The outbox relay, which copies events from the outbox table to the Redis stream.

The relay gives each event a sequence number, appends it to the stream and marks it as published. The stream
accepts each number only once and in order, so it has no gaps or duplicates, even after a crash. If Redis
loses events, the relay publishes them again.

The relay never waits for a lane. A lane whose unread events Redis has trimmed reads them from the outbox.

Several relays may run, but only the one that holds a lease in the database publishes.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import batched
from time import perf_counter
from typing import Final
from uuid import UUID, uuid4

import asyncpg
import structlog
from prometheus_client import Counter, Histogram
from redis.exceptions import OutOfMemoryError

from lanes.publish_cache import CachedEvents, PublishCache
from runlane.bridge.bus import checkpoints, dead_letters, leadership, outbox, stream
from runlane.bridge.events import BusEvent, find_leaf
from runlane.bridge.events.wire import to_fields, validate
from runlane.core import names
from runlane.core.backoff import Backoff, pause
from runlane.core.errors import Defect
from runlane.db import parking
from runlane.db.connection import Connection, open_pool
from runlane.db.errors import is_transient
from runlane.db.listener import listening
from runlane.telemetry import health

log = structlog.get_logger(__name__)

READ_LIMIT: Final = 3_000
"""Maximum number of events per relay iteration."""

RENEWALS_PER_LEASE: Final = 4
PUBLISH_CHUNK_SIZE: Final = 500
POLL_INTERVAL: Final = timedelta(milliseconds=500)
MAX_POLL_FACTOR: Final = 8
"""Polling finds the events that follow others without a notification. It slows down while none arrive."""

SNAPSHOT_INTERVAL: Final = timedelta(seconds=1)
"""While notifications arrive, the relay checks the running transactions this often, to move its watermark."""

LINGER_PER_EVENT: Final = timedelta(milliseconds=15)
MAX_INTERVAL: Final = timedelta(milliseconds=350)
"""The delay after a batch that is not full, per event, and the most that it puts between two batches' starts.

A batch costs each lane that needs it a transaction, so a busy system should publish few large batches, while
a quiet one publishes immediately.
"""

READY_EVENTS: Final = 2_000
"""The pause between two batches ends early when this many new events are waiting."""

HOUSEKEEPING_INTERVAL: Final = timedelta(hours=1)
MEMORY_CHECK_INTERVAL: Final = timedelta(seconds=2)
FULL_SCAN_INTERVAL: Final = timedelta(minutes=1)
PRUNE_BATCH_SIZE: Final = 5000
_PRUNING: Final = parking.Loop("bus pruning", HOUSEKEEPING_INTERVAL)
_NUMBERING: Final = parking.Loop("event numbering")

# On new partitions, the planner would otherwise sort the whole backlog instead of reading its first rows.
PLANNER_SETTINGS: Final = {"enable_sort": "off", "enable_bitmapscan": "off", "enable_hashjoin": "off"}

_PUBLISHED: Final = Counter("bridge_published_total", "Events published to the stream.")
_PUBLISH_SECONDS: Final = Histogram("bridge_publish_seconds", "Duration of writes to the stream.")


@dataclass(frozen=True, slots=True)
class RelayConfig:
    database_url: str
    redis_url: str
    cap: int  # Maximum length of the stream.
    cache: PublishCache = field(default_factory=PublishCache)


async def run_relay(config: RelayConfig, stop: asyncio.Event) -> None:
    """Publish events from the outbox to the Redis stream until `stop` is set.

    An outage of PostgreSQL or Redis raises an exception, so that the caller can restart this task.

    Raises:
        Invalid: The Redis server is not supported.
    """
    async with stream.open_client(config.redis_url) as redis:
        await stream.check_server(redis)
        pool = await open_pool(config.database_url, size=1, name="runlane-relay", planner=PLANNER_SETTINGS)
        async with pool, pool.acquire() as conn:
            publisher = stream.StreamPublisher(redis, cap=config.cap)
            await OutboxRelay(conn, publisher, cap=config.cap, cache=config.cache).run(stop)


@dataclass(frozen=True, slots=True)
class _Position:
    """The point at which publishing to the Redis stream continues.

    The next event to publish has the sequence number `last + 1`. If the stream is empty, `base` holds that
    number too. Otherwise `base` is None.
    """

    last: int
    base: int | None = None


class OutboxRelay:
    """Publishes events from the outbox to the Redis stream.

    It uses one database connection, both for queries and to listen for notifications of new events.
    """

    def __init__(
        self,
        conn: Connection,
        publisher: stream.StreamPublisher,
        *,
        cap: int,
        cache: PublishCache | None = None,
    ) -> None:
        self._conn = conn
        self._publisher = publisher
        self._cache = cache or PublishCache()
        self._cap = cap
        self._has_backlog = False  # Whether events were waiting that did not fit into the latest batch.
        self._wake = asyncio.Event()
        self._announced_events = 0  # An estimate of the events recorded since the latest batch began.
        self._batch_ready = asyncio.Event()
        self._position: _Position | None = None
        """None if the position must be read from Redis before the next publish."""
        self._watermark = outbox.Watermark()
        self._workspace_cursor = outbox.MIN_WORKSPACE_ID
        self._parked_workspaces: list[UUID] = []
        self._chunk_size = PUBLISH_CHUNK_SIZE
        self._id = uuid4()
        self._renew_at = 0.0
        self._snapshot_at = 0.0
        self._polls = Backoff(POLL_INTERVAL, MAX_POLL_FACTOR * POLL_INTERVAL, jitter=(1, 1))

    async def run(self, stop: asyncio.Event) -> None:
        """Publish events until `stop` is set. While another process is the relay, wait to take over."""
        async with listening(self._conn, names.OUTBOX_CHANNEL, self._on_notification):
            while not stop.is_set():
                if await self._hold_lease():
                    log.info("relay_became_leader")
                    await self._lead(stop)
                    log.info("relay_stepped_down")
                else:
                    health.report_progress("relay")
                    await pause(POLL_INTERVAL, stop)

    def _on_notification(self, payload: str | None) -> None:
        self._wake.set()
        with suppress(ValueError):  # Any database user can send a notification.
            self._announced_events += int(payload or 0)
        if self._announced_events >= READY_EVENTS:
            self._batch_ready.set()

    async def _hold_lease(self) -> bool:
        """Take or renew the lease on the exclusive right to publish events. Return whether that succeeded."""
        now = asyncio.get_running_loop().time()
        if now >= self._renew_at and await leadership.acquire(self._conn, self._id):
            self._renew_at = now + leadership.LEASE.total_seconds() / RENEWALS_PER_LEASE
        return now < self._renew_at

    async def _lead(self, stop: asyncio.Event) -> None:
        clock = asyncio.get_running_loop().time
        next_housekeeping = next_full_scan = next_memory_check = clock()
        is_pruning = False
        self._position = await self._find_position()
        while not stop.is_set() and await self._hold_lease():
            if clock() >= next_housekeeping:
                next_housekeeping = clock() + HOUSEKEEPING_INTERVAL.total_seconds()
                await self._ensure_partitions()
                is_pruning = True
            if is_pruning:  # Pruning delays publishing, so each iteration deletes only one batch.
                is_pruning = await self._prune()
            if clock() >= next_full_scan:
                next_full_scan = clock() + FULL_SCAN_INTERVAL.total_seconds()
                self._watermark.reset()
            # Lanes need free Redis memory too, even if there is nothing to publish.
            if clock() >= next_memory_check:
                next_memory_check = clock() + MEMORY_CHECK_INTERVAL.total_seconds()
                self._chunk_size = PUBLISH_CHUNK_SIZE
                if await self._publisher.get_memory_usage() >= stream.HIGH_MEMORY_USAGE:
                    await self._free_memory()
            started = clock()
            try:
                published = await self.run_once()
            except OutOfMemoryError:
                if not await self._free_memory():
                    if self._chunk_size == 1:
                        raise
                    self._chunk_size //= 2  # The request itself counts toward the limit.
                continue
            health.report_progress("relay")
            if published:
                self._polls.reset()
            if not self._has_backlog:
                await self._wait_for_events(stop, self._linger(published, clock() - started))

    async def _free_memory(self) -> int:
        """Free Redis memory by deleting old events from the stream, and return the number deleted.

        This first deletes the events that every running lane has handled. If Redis is still full, it also
        deletes unhandled events, which the lanes then read from the outbox table.
        """
        newest = await self._publisher.get_newest()
        if newest is None:
            return 0
        slowest = await checkpoints.get_slowest(self._conn, max_lag=self._cap)
        trimmed = await self._publisher.trim(0 if slowest is None else newest.sequence - slowest)
        if await self._publisher.get_memory_usage() >= 1:
            trimmed += await self._publisher.trim(0)
        if trimmed:
            log.warning("stream_trimmed_for_memory", entries=trimmed)
        return trimmed

    async def run_once(self) -> int:
        """Publish one batch of events and return how many were published."""
        now = asyncio.get_running_loop().time()
        # A relay that has caught up and is told of new events need not look first.
        is_caught_up = self._position is not None and not self._has_backlog
        needs_snapshot = not (is_caught_up and self._wake.is_set()) or now >= self._snapshot_at
        self._wake.clear()
        self._batch_ready.clear()
        self._announced_events = 0
        self._has_backlog = False
        if not await self._hold_lease():
            return 0
        position = self._position or await self._find_position()
        # The position is unknown unless this iteration succeeds.
        self._position = None
        if await parking.is_any_due(self._conn, _NUMBERING, self._parked_workspaces):
            await self._park_failing_workspaces()
        if needs_snapshot:
            self._snapshot_at = now + SNAPSHOT_INTERVAL.total_seconds()
            bus = await outbox.read_snapshot(self._conn, self._watermark.last_id)
            self._watermark.observe_snapshot(bus)
            events = await self._next_events(position, bus)
        else:
            events = await self._take_new_events(position)
        if events is None:
            return 0
        with self._cache.publishing():
            self._position = await self._publish(position, events)
        published = self._position.last - position.last if self._position else 0
        self._has_backlog &= published > 0
        return published

    async def _next_events(self, position: _Position, bus: outbox.BusSnapshot) -> list[BusEvent] | None:
        """Return the next events to publish, giving sequence numbers to those that have none yet.

        Returns None if another process has taken over publishing or has assigned sequence numbers. `position`
        may then be outdated, so the caller must find the end of the Redis stream again.
        """
        if bus.last_seq > position.last:
            events = await outbox.read(self._conn, position.last + 1, bus.last_seq, READ_LIMIT)
            self._has_backlog = position.last + len(events) < bus.last_seq or bus.has_more
            return events
        return await self._take_new_events(position) if bus.has_more else []

    async def _take_new_events(self, position: _Position) -> list[BusEvent] | None:
        sequenced = await self._assign_sequences()
        if sequenced is None:
            return None
        if sequenced.before != position.last:
            self._wake.set()  # The events that have just got their numbers must not wait for a poll.
            return None
        self._watermark.observe_batch(sequenced)
        self._workspace_cursor = sequenced.workspace_cursor
        self._has_backlog = not sequenced.is_complete or len(sequenced.events) > READ_LIMIT
        return sequenced.events[:READ_LIMIT]

    async def _assign_sequences(self) -> outbox.SequencedBatch | None:
        try:
            async with self._conn.transaction():
                sequenced = await outbox.assign_sequences(
                    self._conn,
                    READ_LIMIT,
                    self._watermark.last_id,
                    self._workspace_cursor,
                    self._parked_workspaces,
                    leader_id=self._id,
                )
        except Exception as error:
            if is_transient(error) or not await self._park_failing_workspaces():
                raise
            self._wake.set()
            return None
        if sequenced is None:
            self._renew_at = 0.0
        return sequenced

    async def _park_failing_workspaces(self) -> bool:
        """Find the workspaces whose events cannot be numbered, and return whether there are new ones.

        The unit is a workspace, because its later events must not overtake the bad one.
        """
        earlier = set(self._parked_workspaces)
        waiting = earlier.union(await outbox.list_waiting_workspaces(self._conn))

        async def assign_only(conn: Connection, workspace_ids: Sequence[UUID]) -> None:
            await outbox.assign_sequences(conn, READ_LIMIT, skipped=list(waiting.difference(workspace_ids)))

        self._parked_workspaces = await parking.park_failing(
            self._conn, _NUMBERING, list(waiting), assign_only
        )
        self._watermark = outbox.Watermark()  # It has passed the events that were skipped.
        return not earlier.issuperset(self._parked_workspaces)

    async def _publish(self, position: _Position, events: list[BusEvent]) -> _Position | None:
        """Append events to the Redis stream, and return the position of the stream's new end.

        Returns None if Redis rejected any event, for example because the event would leave a gap in the
        sequence numbers.
        """
        for chunk in batched(events, self._chunk_size, strict=False):
            is_valid = _validate(chunk)
            started = perf_counter()
            result = await self._publisher.publish(chunk, position.base)
            _PUBLISHED.inc(result.accepted)
            _PUBLISH_SECONDS.observe(perf_counter() - started)
            if (
                result.is_new_stream
                and (epoch := await outbox.begin_epoch(self._conn, chunk[0].sequence)) > 1
            ):
                log.warning("bus_epoch_changed", epoch=epoch, base=chunk[0].sequence)
            if result.accepted < len(chunk):
                log.warning("stream_sequence_rejected", expected=chunk[0].sequence, last=result.last)
                return None
            position = _Position(chunk[-1].sequence)
            if is_valid:
                self._cache.add(CachedEvents(chunk, result.entry_ids), result.size)
        if events:
            await outbox.mark_published(self._conn, position.last)
        return position

    async def _find_position(self) -> _Position:
        """Find out where the Redis stream ends, so that publishing can continue from there.

        If the stream contradicts the outbox table, for example after a backup was restored, this deletes the
        stream. Publishing then refills it.
        """
        newest = await self._publisher.get_newest()
        # Read this after the stream, because numbers are committed before they are published.
        bus = await outbox.read_snapshot(self._conn)
        if newest is not None:
            mismatch = await self._find_mismatch(newest, bus)
            if mismatch is None:
                if bus.oldest_unpublished is not None and bus.oldest_unpublished <= newest.sequence:
                    await outbox.mark_published(self._conn, newest.sequence)
                return _Position(newest.sequence)
            log.error("stream_mismatch", reason=mismatch, newest=newest.sequence, last_seq=bus.last_seq)
            await self._publisher.delete_stream(newest.sequence)
        floor = await checkpoints.get_slowest(self._conn, max_lag=self._cap)
        if floor is None:
            floor = bus.last_seq if bus.oldest_unpublished is None else bus.oldest_unpublished - 1
        following = await outbox.read(self._conn, floor + 1, bus.last_seq, 1)
        base = following[0].sequence if following else bus.last_seq + 1
        return _Position(base - 1, base)

    async def _find_mismatch(self, newest: stream.NewestEntry, bus: outbox.BusSnapshot) -> str | None:
        """Check the Redis stream's newest event against the outbox table.

        Returns a description of the problem if they disagree, and otherwise None.
        """
        if newest.sequence > bus.last_seq:
            return "The stream is ahead of the outbox. The database may have been restored."
        if newest.sequence < bus.last_seq:
            following = await outbox.read(self._conn, newest.sequence + 1, bus.last_seq, 1)
            if not following or following[0].sequence > newest.sequence + 1:
                return "The stream ends before the oldest event in the outbox. Redis may have been restored."
        expected = await outbox.get_event_id(self._conn, newest.sequence)
        if expected is not None and str(expected) != newest.event_id:
            return "The newest entry does not match the outbox. A restore or an external writer changed it."
        return None

    async def _ensure_partitions(self) -> None:
        try:
            created = await outbox.ensure_partitions(self._conn)
        except asyncpg.PostgresError as error:
            # Not fatal: partitions exist days ahead, and events without one go to the default partition.
            log.error("outbox_partitioning_failed", error=str(error))  # noqa: TRY400
        else:
            log.info("outbox_partitions_ensured", created=created)

    async def _prune(self) -> bool:
        """Delete one batch of old rows from `lane_inbox` (handled event ids) and from `dead_letters`.

        Returns True if there may be more to delete.
        """
        has_more = False
        for table, prune in (("lane_inbox", checkpoints.prune_inbox), ("dead_letters", dead_letters.prune)):
            async with parking.isolate(self._conn, _PRUNING, table):
                has_more |= await prune(self._conn, PRUNE_BATCH_SIZE) >= PRUNE_BATCH_SIZE
        return has_more

    def _linger(self, published: int, publish_s: float) -> timedelta:
        time_left = max(MAX_INTERVAL - timedelta(seconds=publish_s), timedelta(0))
        return min(published * LINGER_PER_EVENT, time_left)

    async def _wait_for_events(self, stop: asyncio.Event, linger: timedelta) -> None:
        await pause(linger, self._batch_ready, stop)
        if not await pause(self._polls.next(), self._wake, stop):
            self._position = None  # Use the idle time to check that the stream still exists.


def _validate(events: Sequence[BusEvent]) -> bool:
    """Log any malformed events, and return whether all events are well-formed and of a known type.

    The caller must publish malformed events too, because skipping one would leave a gap in the sequence
    numbers.
    """
    # To save time, events with the same type and attributes are checked only once.
    is_valid = True
    checked: set[tuple[object, ...]] = set()
    shape: tuple[object, ...] = ()
    previous = None
    for event in events:
        envelope = event.envelope
        if (
            previous is None
            or envelope.attributes is not previous.attributes
            or envelope.type != previous.type
        ):
            shape, previous = (envelope.type, *envelope.attributes.items()), envelope
        if shape in checked and envelope.subject and envelope.subject.isprintable():
            continue
        try:
            validate(event, to_fields(event))
        except Defect as error:
            log.error("event_invalid", event_id=str(envelope.id), error=error.detail)  # noqa: TRY400
            is_valid = False
        else:
            checked.add(shape)
            is_valid = is_valid and find_leaf(envelope.type) is not None
    return is_valid
