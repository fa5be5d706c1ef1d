"""The loop shared by all event consumers (lanes), whether ordered or unordered.

Each iteration is one database transaction: it locks the consumer, calls its event handler (sink) and saves
its position in the stream (checkpoint). The Redis stream entries are acknowledged after the commit. If that
fails, Redis delivers them again, and they are recognized as duplicates by the checkpoint or by the table of
handled event ids (inbox).

New events reach the handler as a batch. After a failure they are handled one at a time, to find the event
that fails. Before an event is retried it is marked in Redis, so that a crash of the process also counts as a
failed attempt (see `runlane.bus.retries`).

To save Redis reads, a consumer with no unacknowledged entries takes its next events from the in-memory
`lanes.publish_cache` if they are there. It moves its Redis consumer group past them only after the commit, so
after a failure or crash Redis still delivers them.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from time import perf_counter
from typing import Final

import structlog
from prometheus_client import Histogram
from redis.asyncio import Redis

from lanes.consumer.counters import LaneCounters
from lanes.consumer.dead_letters import DeadLetterWriter, describe_error
from lanes.consumer.entries import LaneMessage, classify_entry, consecutive_prefix, reject_sequence
from lanes.consumer.redrive import Redriver
from lanes.consumer.sink import Sink
from lanes.outages import is_lock_lost, is_outage, is_transient, new_backoff
from lanes.publish_cache import CachedEvents, PublishCache
from runlane.bus import checkpoints, outbox, stream
from runlane.bus.checkpoints import LanePosition
from runlane.bus.retries import FailureTracker
from runlane.bus.stream import StreamEntry
from runlane.core.backoff import pause
from runlane.db.connection import Connection
from runlane.events import EVENT_POLICY, BusEvent, is_subscribed
from runlane.telemetry import health

log = structlog.get_logger(__name__)

MAX_ATTEMPTS: Final = 5
"""Failed or crashed attempts until an event is dead-lettered. Source: Event bridge, Delivery guarantees."""

BATCH_SIZE: Final = 200
"""Entries per iteration of an unordered lane."""

BACKFILL_BATCH_SIZE: Final = 500
CACHED_BATCH_SIZE: Final = 1_000

IDLE_WAIT: Final = timedelta(seconds=2)
"""How long an idle lane waits for entries. It waits outside a transaction so as not to hold back vacuum."""

STANDBY_INTERVAL: Final = timedelta(seconds=1)
"""Poll interval while the lane is paused or another instance holds its lock."""

STALL_TIMEOUT: Final = timedelta(seconds=25)
"""An instance that stalls in a transaction for this long loses the lane's lock. Its host may be frozen."""

_HANDLER_SECONDS: Final = Histogram("bridge_handler_seconds", "Duration of handler calls.", ["lane"])


@dataclass(frozen=True, slots=True)
class SinkCall:
    """The events passed in the latest call to an event consumer's handler.

    They are kept so that, if the call fails, the events up to sequence number `last` can be retried one at a
    time.
    """

    events: Sequence[BusEvent] = ()
    last: int = 0
    started_at: float = field(default_factory=perf_counter)


@dataclass(slots=True)
class HandledBatch:
    """The cleanup to do in Redis after a batch of events has been committed.

    `messages` are to be acknowledged. `attempted` has the sequence numbers of the events whose failure counts
    are to be cleared.
    """

    messages: list[LaneMessage] = field(default_factory=list)
    attempted: list[int] = field(default_factory=list)
    cached: CachedEvents | None = None  # Events that were handled without being delivered by Redis.


class LaneConsumer(ABC):
    """One instance of an event consumer (lane), with dedicated PostgreSQL and Redis connections."""

    def __init__(
        self,
        sink: Sink,
        conn: Connection,
        redis: Redis,
        counters: LaneCounters,
        cache: PublishCache | None = None,
    ) -> None:
        self._sink = sink
        self._cache = cache or PublishCache()
        self._accepted_types = {name for name in EVENT_POLICY if self._accepts(name)}
        self._conn = conn
        self._reader = stream.LaneReader(redis, sink.lane)
        self._failures = FailureTracker(redis, sink.lane)
        self._lane: str = sink.lane
        self._counters = counters
        self._handler_seconds = _HANDLER_SECONDS.labels(sink.lane)
        self._dead_letters = DeadLetterWriter(conn, self._reader, sink.lane, counters)
        self._redriver = Redriver(sink, conn, self._reader, FailureTracker(redis, sink.lane, "redrives"))
        self._sink_call = SinkCall()
        self._is_idle = False
        self._isolate_until = 0  # Events up to this sequence number are handled one at a time.
        self._needs_recovery = True  # Set on start, after a failure and after another instance held the lock.
        self._max_sequence = 0  # The highest sequence number known to have been assigned.
        self._pending_cursor: str | None = None  # None once all inherited pending entries have been read.

    @abstractmethod
    async def _process_batch(self, position: LanePosition) -> HandledBatch:
        """Read and handle one batch of events.

        The caller has opened a transaction and locked the consumer.
        """

    async def run(self, stop: asyncio.Event) -> None:
        """Consume events until `stop` is set.

        An outage of PostgreSQL or Redis is raised. If the event handler raises another error, the failure is
        counted and the event is retried.
        """
        backoff = new_backoff()
        while not stop.is_set():
            await self._redriver.poll()
            try:
                if self._is_idle:
                    await self._reader.wait(IDLE_WAIT)
                await self._cache.wait_until_settled()
                is_active = await self.run_once()
            except Exception as error:
                await self._record_error(error)
                sequence = self._sink_call.events[0].sequence if self._sink_call.events else None
                log.exception("lane_failed", lane=self._lane, sequence=sequence)
                await pause(backoff.next(), stop)
            else:
                backoff.reset()
                health.report_progress(f"lane_{self._lane}")
                if not is_active:
                    await pause(STANDBY_INTERVAL, stop)

    async def run_once(self) -> bool:
        """Handle one batch of events in a transaction, then acknowledge them in Redis.

        Returns False if this event consumer is paused or another instance holds its lock, and otherwise True.
        """
        self._sink_call, self._is_idle = SinkCall(), False
        try:
            async with self._conn.transaction():
                position = await checkpoints.lock_lane(self._conn, self._lane)
                if position is None:
                    self._needs_recovery = True
                    self._counters.counts["lock_conflicts"] += 1
                    return False
                if position.is_paused:
                    return False
                if self._needs_recovery:
                    await self._failures.record_crash()
                    self._pending_cursor, self._needs_recovery = "0", False
                done = await self._process_cached(position) or await self._process_batch(position)
        except stream.GroupLost:
            await self._recreate_group()
            return True
        except asyncio.CancelledError:
            await self._failures.clear_in_flight()
            raise
        if done.cached:
            await self._skip(done.cached)
        await self._reader.acknowledge([message.entry.id for message in done.messages if message.entry])
        await self._failures.clear(done.attempted)
        self._counters.counts.update(message.outcome for message in done.messages if not message.is_trimmed)
        return True

    async def _process_cached(self, position: LanePosition) -> HandledBatch | None:
        """Handle the next events from the in-memory cache of published events.

        Returns None if the cache cannot be used, in which case the caller must read the events from Redis.
        """
        # After a failover, the cache may hold events that the database has lost.
        count = min(CACHED_BATCH_SIZE, position.published_seq - position.read_seq)
        cached = self._cache.read(position.read_seq + 1, count) if count > 0 else None
        if cached is None or position.read_seq < self._isolate_until:
            return None
        events = [event for event in cached.events if event.envelope.type in self._accepted_types]
        # The failure of a single event counts as an attempt, so its entry must be pending for the retry.
        if len(events) == 1 or not await self._reader.can_skip(cached.entry_ids[0], cached.entry_ids[-1]):
            return None
        if events and (limit := await self._sink.get_batch_limit(self._conn, events)) < len(events):
            if limit == 1:
                return None
            count = events[limit].sequence - position.read_seq - 1
            events, cached = (
                events[:limit],
                CachedEvents(cached.events[:count], cached.entry_ids[: count + 1]),
            )
        last = cached.events[-1].sequence
        if events:
            self._sink_call = SinkCall(events, last)
            await self._deliver(events)
        progress = checkpoints.CheckpointUpdate(last, cached.entry_ids[-1])
        await checkpoints.advance(self._conn, self._lane, progress, read_seq=last)
        return HandledBatch(cached=cached)

    async def _skip(self, cached: CachedEvents) -> None:
        """Tell Redis to skip the events that this consumer has already handled from the in-memory cache.

        If the Redis consumer group cannot be moved past them, Redis delivers the events again, and this
        consumer discards them as duplicates.
        """
        if await self._reader.skip(cached.entry_ids[0], cached.entry_ids[1:]):
            handled = len(self._sink_call.events)
            self._counters.counts.update(acked=handled, skipped=len(cached.events) - handled)
            self._is_idle = self._cache.read(cached.events[-1].sequence + 1, 1) is None

    async def _recreate_group(self) -> None:
        """Recreate this consumer's Redis consumer group after Redis has lost it.

        Redis no longer knows which events were unacknowledged, so the consumer rereads everything after its
        last saved position. It skips the events whose ids it has recorded as handled, and reads from the
        outbox those that are no longer in the stream.
        """
        async with self._conn.transaction():
            if await checkpoints.lock_lane(self._conn, self._lane) is None:
                return
            await checkpoints.rewind(self._conn, self._lane)
        await self._reader.ensure_group()

    async def _classify(self, entries: Sequence[StreamEntry]) -> list[LaneMessage]:
        """Classify each stream entry as an event to handle, an event to skip or an undecodable entry.

        An entry whose sequence number is higher than any that the outbox has assigned counts as undecodable.
        Accepting it would advance the consumer's saved position past real events.
        """
        messages = [classify_entry(entry, self._accepts) for entry in entries]
        if any(message.sequence > self._max_sequence for message in messages):
            # Read this after the entries, because numbers are committed before they are published.
            self._max_sequence = await checkpoints.get_last_sequence(self._conn)
        return [item if item.sequence <= self._max_sequence else reject_sequence(item) for item in messages]

    async def _handle_idle(self, position: LanePosition) -> HandledBatch:
        """Check for missed events after a read from Redis has returned nothing.

        Events that Redis trimmed before this consumer read them are loaded from the outbox and handled.
        """
        if position.published_seq > position.read_seq:
            return await self._backfill(position, position.published_seq)
        await self._save_progress(position, checkpoints.CheckpointUpdate(position.read_seq))
        self._is_idle = True
        return HandledBatch()

    async def _backfill(self, position: LanePosition, until: int) -> HandledBatch:
        """Read events that are missing from the Redis stream from the outbox, and handle them.

        `until` is the last missing sequence number. Events that are not in the outbox either are counted as
        lost and skipped.
        """
        first = position.read_seq + 1
        log.warning("lane_backfilling", lane=self._lane, first=first, last=until)
        self._pending_cursor = "0"
        events = await outbox.read(self._conn, first, until, BACKFILL_BATCH_SIZE)
        if events and events[0].sequence == first:
            messages = [
                LaneMessage(e.sequence, e if self._accepts(e.envelope.type) else None) for e in events
            ]
            return await self._handle_in_order(position, consecutive_prefix(messages), is_new=False)
        last = events[0].sequence - 1 if events else until
        log.error("events_lost", lane=self._lane, first=first, last=last)
        self._counters.counts["lost"] += last - position.read_seq
        await self._save_progress(position, checkpoints.CheckpointUpdate(last, lost=last - position.read_seq))
        return HandledBatch()

    async def _handle_in_order(
        self, position: LanePosition, batch: list[LaneMessage], *, is_new: bool
    ) -> HandledBatch:
        """Pass consecutive events to the handler and save the consumer's new position (checkpoint).

        `is_new` means that this consumer is reading these events for the first time. While a failed batch is
        being retried, only the first event is handled per call, to find out which one fails. An error from
        the handler propagates and rolls back the transaction.
        """
        batch = await self._limit_batch(batch)
        done = HandledBatch(batch)
        events = [message.event for message in batch if message.event]
        if events:
            first = events[0].sequence
            failures = 0
            if not is_new or first <= self._isolate_until:
                failures = await self._failures.mark_in_flight(first)
                done.attempted.append(first)
            if failures:
                self._isolate_until = max(self._isolate_until, batch[-1].sequence)
            if first <= self._isolate_until:
                done.messages = batch = [message for message in batch if message.sequence <= first]
                events = events[:1]
            self._sink_call = SinkCall(events, batch[-1].sequence)
            if failures >= MAX_ATTEMPTS:
                await self._dead_letter(batch[-1])
            else:
                await self._deliver(events)
        await self._dead_letters.write_unroutable(batch)
        entry = batch[-1].entry
        progress = checkpoints.CheckpointUpdate(batch[-1].sequence, entry.id if entry else None)
        await self._save_progress(position, progress)
        return done

    async def _limit_batch(self, messages: list[LaneMessage]) -> list[LaneMessage]:
        """Shorten a batch to the number of events that the handler can process in one transaction."""
        events = [message.event for message in messages if message.event]
        limit = await self._sink.get_batch_limit(self._conn, events) if len(events) > 1 else len(events)
        if limit == len(events):
            return messages
        end = next(index for index, message in enumerate(messages) if message.event is events[limit])
        return messages[:end]

    @abstractmethod
    async def _save_progress(self, position: LanePosition, progress: checkpoints.CheckpointUpdate) -> None:
        """Save how far this consumer has read and handled the event stream."""

    @abstractmethod
    async def _deduplicate(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Record these events' ids as received, and return the events that were not received before."""

    async def _deliver(self, events: Sequence[BusEvent]) -> None:
        fresh = await self._deduplicate(events)
        if fresh:
            started = perf_counter()
            await self._sink.handle(self._conn, fresh)
            self._handler_seconds.observe(perf_counter() - started)

    async def _dead_letter(self, message: LaneMessage) -> None:
        """Store an event as permanently failed (a dead letter), unless it has already been handled.

        Its id is also recorded as received, so that a redelivery is ignored.
        """
        if message.event and await self._deduplicate([message.event]):
            history = await self._failures.get_history(message.sequence)
            entry_id = message.entry.id if message.entry else None
            await self._dead_letters.write_event(message.event, entry_id, history, MAX_ATTEMPTS)

    async def _record_error(self, error: Exception) -> None:
        """Record an error that occurred while this event consumer was processing a batch of events.

        If a single event was being handled, the error counts as one of its attempts. If several were, no
        attempt is counted and they are retried one at a time. An outage of PostgreSQL or Redis is re-raised.
        """
        call = self._sink_call
        self._needs_recovery = True
        if is_outage(error) or (not call.events and is_transient(error)):
            if is_lock_lost(error):
                self._counters.counts["locks_lost"] += 1
            if perf_counter() - call.started_at < STALL_TIMEOUT.total_seconds():
                await self._failures.clear_in_flight()
            # Otherwise PostgreSQL ended a stalled transaction, and the next instance counts a crash.
            raise error
        reason = describe_error(error)
        if len(call.events) == 1:
            await self._failures.record_failure(call.events[0].sequence, reason)
        else:
            await self._failures.clear_in_flight()
        self._counters.record_failure(reason)
        self._isolate_until = max(self._isolate_until, call.last)

    def _accepts(self, event_type: str) -> bool:
        return is_subscribed(self._sink.lane, event_type) and self._sink.accepts(event_type)
