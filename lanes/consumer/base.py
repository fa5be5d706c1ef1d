"""The main loop of a lane, which passes events from a Redis stream to a sink.

Each iteration is one database transaction. It locks the lane, calls the sink and saves the lane's position in
the stream. The events are acknowledged in Redis after the commit. If the acknowledgement fails, Redis
delivers the events again, and the lane discards them as duplicates.

An event that the lane does not need starts no iteration of its own. It waits for the next iteration, for at
most `SAVE_DELAY`.

The sink normally receives events in batches. If a batch fails, its events are retried one at a time to find
the bad one. A process crash during a retry also counts as a failed attempt (see
`runlane.bridge.bus.retries`).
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

from lanes import outages
from lanes.consumer.counters import LaneCounters
from lanes.consumer.dead_letters import DeadLetterWriter
from lanes.consumer.entries import LaneMessage, classify_entry, consecutive_prefix, reject_sequence
from lanes.consumer.redrive import Redriver
from lanes.consumer.sink import Sink
from lanes.outages import is_lock_lost, is_outage, is_transient
from lanes.publish_cache import CachedEvents, PublishCache
from runlane.bridge.bus import checkpoints, outbox, stream
from runlane.bridge.bus.checkpoints import LanePosition
from runlane.bridge.bus.retries import FailureTracker
from runlane.bridge.bus.stream import StreamEntry
from runlane.bridge.events import EVENT_POLICY, BusEvent, is_subscribed
from runlane.core.backoff import Backoff, pause
from runlane.db.connection import Connection
from runlane.db.parking import describe_error
from runlane.telemetry import health

log = structlog.get_logger(__name__)

MAX_ATTEMPTS: Final = 5
"""Failed or crashed attempts until an event is dead-lettered.

Source: event bridge specification, "Delivery guarantees".
"""

BATCH_SIZE: Final = 200
"""Entries per iteration of an unordered lane."""

BACKFILL_BATCH_SIZE: Final = 500
CACHED_BATCH_SIZE: Final = 3_000
MIN_SPLIT_SIZE: Final = 100
"""The number of cached events from which a single relevant one is worth a transaction of its own."""

IDLE_WAIT: Final = timedelta(seconds=2)
"""How long an idle lane waits for entries. It waits outside a transaction so as not to hold back vacuum."""
WAITS_PER_CHECK: Final = 4
"""After this many waits in vain, a lane writes its heartbeat and looks for missed events and redrives."""
SAVE_DELAY: Final = timedelta(seconds=1)
"""How long a lane passes over events that it does not need before it saves its position."""

STANDBY_INTERVAL: Final = timedelta(seconds=1)
"""Poll interval while the lane is paused or another instance holds its lock."""

STALL_TIMEOUT: Final = timedelta(seconds=25)
"""An instance that stalls in a transaction for this long loses the lane's lock. Its host may be frozen."""

_HANDLER_SECONDS: Final = Histogram("bridge_handler_seconds", "Duration of handler calls.", ["lane"])


@dataclass(frozen=True, slots=True)
class SinkCall:
    """A record of the latest call to the sink, kept so that its events can be retried on failure.

    `last` is the sequence number at which the batch ends.
    """

    events: Sequence[BusEvent] = ()
    last: int = 0
    started_at: float = field(default_factory=perf_counter)


@dataclass(slots=True)
class HandledBatch:
    """The cleanup that a lane must do in Redis after it has committed a batch of events.

    The lane acknowledges `messages`, and resets the failure count of each event whose sequence number is in
    `attempted`.
    """

    messages: list[LaneMessage] = field(default_factory=list)
    attempted: list[int] = field(default_factory=list)
    cached: CachedEvents | None = None  # Events that were handled without being delivered by Redis.


class LaneConsumer(ABC):
    """One instance of a lane, with dedicated PostgreSQL and Redis connections."""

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
        self._is_idle = self._has_requests = False
        self._is_behind = False  # Whether published events were left over after the latest batch.
        self._isolate_until = 0  # Events up to this sequence number are handled one at a time.
        self._needs_recovery = True  # Set on start, after a failure and after another instance held the lock.
        self._max_sequence = 0  # The highest sequence number known to have been assigned.
        self._pending_cursor: str | None = None  # None once all inherited pending entries have been read.

    @abstractmethod
    async def _process_batch(self, position: LanePosition, max_new: int | None = None) -> HandledBatch:
        """Read and handle one batch of events. `max_new` lowers the number of new entries to read.

        The caller must be in a transaction and hold the lane's lock.
        """

    async def run(self, stop: asyncio.Event) -> None:
        """Consume events until `stop` is set.

        If the sink fails, the event is retried. If PostgreSQL or Redis is down, this raises the error.
        """
        backoff = Backoff(outages.INITIAL_RETRY_DELAY, outages.MAX_RETRY_DELAY)
        while not stop.is_set():
            if self._has_requests:
                await self._redriver.poll()
            try:
                if self._is_idle:
                    await self._wait_for_work(stop)
                if not self._is_behind:  # Otherwise a busy relay would keep the lane from catching up.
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

    async def _wait_for_work(self, stop: asyncio.Event) -> None:
        """Wait until an entry needs this lane, or its position or heartbeat is due to be saved.

        Nothing is consumed here. The next iteration reads the entries that were passed over, with the others.
        """
        clock = asyncio.get_running_loop().time
        due_at = clock() + WAITS_PER_CHECK * IDLE_WAIT.total_seconds()
        while (left_s := due_at - clock()) > 0:
            entries = await self._reader.wait(min(IDLE_WAIT, timedelta(seconds=left_s)))
            if self._has_requests or stop.is_set() or not await self._can_pass_over(entries):
                return
            if entries:
                due_at = min(due_at, clock() + SAVE_DELAY.total_seconds())

    async def _can_pass_over(self, entries: Sequence[StreamEntry]) -> bool:
        types = [entry.fields.get(b"type", b"").decode(errors="replace") for entry in entries]
        if not EVENT_POLICY.keys() >= set(types):
            return False
        accepted = [each for each, name in zip(entries, types, strict=True) if name in self._accepted_types]
        return not accepted or await self._are_irrelevant(accepted)

    async def _are_irrelevant(self, entries: Sequence[StreamEntry]) -> bool:
        """Return whether the sink is known to leave out these entries, although it accepts their types."""
        return False

    async def run_once(self) -> bool:
        """Handle one batch of events in a transaction, then acknowledge them in Redis.

        Returns False, without handling anything, if this lane is paused or is running in another process.
        """
        self._sink_call, self._is_idle, self._is_behind = SinkCall(), False, False
        try:
            async with self._conn.transaction():
                position = await checkpoints.lock_lane(self._conn, self._lane)
                if position is None:
                    self._needs_recovery = True
                    self._counters.counts["lock_conflicts"] += 1
                    return False
                self._has_requests = position.has_requests
                if position.is_paused:
                    return False
                self._max_sequence = max(self._max_sequence, position.published_seq)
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
        consumed = len(done.cached.events if done.cached else done.messages)
        self._is_behind = position.read_seq + consumed < position.published_seq
        if done.cached:
            await self._skip(done.cached)
        elif last_entry := self._find_end_of_new(position, done.messages):
            self._reader.mark_seen(last_entry.id)
            self._is_idle = True
        await self._reader.acknowledge([message.entry.id for message in done.messages if message.entry])
        await self._failures.clear(done.attempted)
        self._counters.counts.update(message.outcome for message in done.messages if not message.is_trimmed)
        return True

    def _find_end_of_new(self, position: LanePosition, messages: Sequence[LaneMessage]) -> StreamEntry | None:
        """Return a batch's last entry if it held just the new events, so that nothing is left to do."""
        if not messages or self._is_behind or self._pending_cursor is not None:
            return None
        is_new = all(each.sequence == position.read_seq + n for n, each in enumerate(messages, 1))
        return messages[-1].entry if is_new else None

    async def _process_cached(self, position: LanePosition) -> HandledBatch | None:
        """Handle the next events from the in-memory cache of published events, to avoid a Redis read.

        Returns None if the cache cannot be used. The caller must then read the events from Redis.
        """
        # Redis is told to skip these events only after the commit, so it still delivers them after a crash.
        # After a failover, the cache may hold events that the database has lost.
        count = min(CACHED_BATCH_SIZE, position.published_seq - position.read_seq)
        cached = self._cache.read(position.read_seq + 1, count) if count > 0 else None
        if cached is None or position.read_seq < self._isolate_until:
            return None
        events = [event for event in cached.events if event.envelope.type in self._accepted_types]
        # The failure of a single event counts as an attempt, so its entry must be pending for the retry. It
        # is therefore read from Redis, and many irrelevant events around it are skipped separately.
        if len(events) == 1 and len(cached.events) < MIN_SPLIT_SIZE:
            return None
        if not await self._reader.can_skip(cached.entry_ids[0], cached.entry_ids[-1]):
            return None
        if len(events) == 1 and events[0] is cached.events[0]:
            return await self._process_batch(position, max_new=1)
        limit = await self._sink.get_batch_limit(self._conn, events) if len(events) > 1 else 0
        if limit < len(events):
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
        """Move this lane's Redis read position past events that it has already handled.

        The lane got these events from the in-memory cache, so Redis has not delivered them. If the position
        cannot be moved, Redis delivers them later and the lane discards them as duplicates.
        """
        if await self._reader.skip(cached.entry_ids[0], cached.entry_ids[1:]):
            handled = len(self._sink_call.events)
            self._counters.counts.update(acked=handled, skipped=len(cached.events) - handled)
            self._is_idle = self._cache.read(cached.events[-1].sequence + 1, 1) is None

    async def _recreate_group(self) -> None:
        """Recreate this lane's Redis consumer group after Redis has lost it.

        The list of unacknowledged events is lost with the group. The lane therefore goes back to its last
        saved position and reads the later events again, skipping duplicates.
        """
        async with self._conn.transaction():
            if await checkpoints.lock_lane(self._conn, self._lane) is None:
                return
            await checkpoints.rewind(self._conn, self._lane)
        await self._reader.ensure_group()

    async def _classify(self, entries: Sequence[StreamEntry]) -> list[LaneMessage]:
        """Decode Redis stream entries, and classify each as an event to handle, an event to skip, or invalid.

        An entry is invalid if it is malformed, or if its sequence number is higher than any that Runlane has
        assigned.
        """
        # Accepting such a number would move the lane's saved position past real events.
        messages = [classify_entry(entry, self._accepts) for entry in entries]
        if any(message.sequence > self._max_sequence for message in messages):
            # Read this after the entries, because numbers are committed before they are published.
            self._max_sequence = await checkpoints.get_last_sequence(self._conn)
        return [item if item.sequence <= self._max_sequence else reject_sequence(item) for item in messages]

    async def _handle_idle(self, position: LanePosition) -> HandledBatch:
        """Check for missed events when Redis has no new ones, and handle any that are found.

        An event is missed if Redis deletes it before this lane reads it. It is then read from the outbox
        table.
        """
        if position.published_seq > position.read_seq:
            return await self._backfill(position, position.published_seq)
        await self._save_progress(position, checkpoints.CheckpointUpdate(position.read_seq))
        self._is_idle = True
        return HandledBatch()

    async def _backfill(self, position: LanePosition, until: int) -> HandledBatch:
        """Handle events that are missing from the Redis stream by reading them from the outbox table.

        `until` is the sequence number of the last missing event. If the outbox no longer has an event, the
        event is skipped and counted as lost.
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
        """Pass consecutive events to the sink, and save the lane's new position in the stream.

        A batch that has failed before is retried one event per call, to find the event that caused the
        failure. If the sink raises, the error propagates and the transaction is rolled back.

        `is_new` is True if the lane is reading these events for the first time.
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
        """Shorten a batch to the number of events that the sink can process in one transaction."""
        events = [message.event for message in messages if message.event]
        limit = await self._sink.get_batch_limit(self._conn, events) if len(events) > 1 else len(events)
        if limit == len(events):
            return messages
        end = next(index for index, message in enumerate(messages) if message.event is events[limit])
        return messages[:end]

    @abstractmethod
    async def _save_progress(self, position: LanePosition, progress: checkpoints.CheckpointUpdate) -> None:
        """Save that this lane is done with the events after `position.read_seq`, up to `progress`."""

    @abstractmethod
    async def _deduplicate(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Return the events that this lane has not received before, and remember them as received."""

    async def _deliver(self, events: Sequence[BusEvent]) -> None:
        fresh = await self._deduplicate(events)
        if fresh:
            started = perf_counter()
            await self._sink.handle(self._conn, fresh)
            self._handler_seconds.observe(perf_counter() - started)

    async def _dead_letter(self, message: LaneMessage) -> None:
        """Give up on an event that keeps failing, and store it in the dead-letter table.

        Does nothing if the event is known to have been handled already.
        """
        if message.event and await self._deduplicate([message.event]):
            history = await self._failures.get_history(message.sequence)
            entry_id = message.entry.id if message.entry else None
            await self._dead_letters.write_event(message.event, entry_id, history, MAX_ATTEMPTS)

    async def _record_error(self, error: Exception) -> None:
        """Record that this lane failed to process a batch of events, and prepare the retry.

        If the batch had one event, that event uses up one of its attempts. A larger batch uses up no
        attempts, and its events are retried one at a time. If PostgreSQL or Redis is down, `error` is raised
        instead.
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
