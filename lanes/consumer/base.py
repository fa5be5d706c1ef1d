"""The consumer loop shared by ordered and unordered lanes.

Each iteration is one transaction that covers the lane's lock, the sink's writes and the checkpoint. Entries
are acknowledged after the commit. If that fails, the checkpoint or inbox identifies them as duplicates.

New events reach the sink as a batch. A redelivered or backfilled event may have crashed a process, so it is
marked as in flight (see `runlane.bus.retries`). After a failure, events are handled one at a time.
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

from lanes.consumer.counters import Tally
from lanes.consumer.dead_letters import Letters, describe
from lanes.consumer.entries import Arrival, arrive, unbroken, without_place
from lanes.consumer.redrive import Redriver
from lanes.consumer.sink import Sink
from lanes.outages import is_outage, is_transient, is_turn_lost, new_backoff
from runlane.bus import checkpoints, outbox, stream
from runlane.bus.checkpoints import Position
from runlane.bus.retries import Attempts
from runlane.bus.stream import Entry
from runlane.core.backoff import pause
from runlane.db.connection import Connection
from runlane.events import BusEvent, is_subscribed

log = structlog.get_logger(__name__)

MAX_ATTEMPTS: Final = 5
"""Failed or crashed attempts until an event is dead-lettered. Source: Event bridge, Delivery guarantees."""

BATCH: Final = 200
"""Entries per iteration of an unordered lane."""

HEAL_BATCH: Final = 500

BLOCK: Final = timedelta(seconds=2)
"""How long an idle lane waits for entries. It waits outside a transaction so as not to hold back vacuum."""

STANDBY: Final = timedelta(seconds=1)
"""Poll interval while the lane is paused or another instance holds its lock."""

PAUSED: Final = timedelta(seconds=30)
"""An instance that stalls in a transaction for this long loses the lane's lock. Its host may be frozen."""

_HANDLER_SECONDS: Final = Histogram("bridge_handler_seconds", "Duration of handler calls.", ["lane"])


@dataclass(frozen=True, slots=True)
class Tried:
    """The events passed to the sink, and the last sequence number of the batch that they came from."""

    events: Sequence[BusEvent] = ()
    last: int = 0
    since: float = field(default_factory=perf_counter)


@dataclass(slots=True)
class Done:
    """The messages to acknowledge and the failure counts to clear after the commit."""

    arrivals: list[Arrival] = field(default_factory=list)
    attempted: list[int] = field(default_factory=list)


class LaneLoop(ABC):
    """One instance of a lane, with dedicated PostgreSQL and Redis connections."""

    def __init__(self, sink: Sink, conn: Connection, redis: Redis, tally: Tally) -> None:
        self._sink = sink
        self._conn = conn
        self._reader = stream.LaneReader(redis, sink.lane)
        self._attempts = Attempts(redis, sink.lane)
        self._lane: str = sink.lane
        self._tally = tally
        self._handler_seconds = _HANDLER_SECONDS.labels(sink.lane)
        self._letters = Letters(conn, self._reader, sink.lane, tally)
        self._redriver = Redriver(sink, conn, self._reader, Attempts(redis, sink.lane, "redrives"))
        self._tried = Tried()
        self._is_idle = False
        self._careful_until = 0  # Events up to this sequence number are handled one at a time.
        self._is_heir = True  # Set on start, after a failure and after another instance held the lock.
        self._given = 0  # The highest sequence number known to have been assigned.
        self._left_after: str | None = None  # None once all inherited pending entries have been read.

    @abstractmethod
    async def _attend(self, at: Position) -> Done:
        """Read and handle one batch inside the iteration's transaction."""

    async def run(self, stop: asyncio.Event) -> None:
        """Consume events until `stop` is set. Outages are raised; sink errors are counted and retried."""
        backoff = new_backoff()
        while not stop.is_set():
            await self._redriver.look()
            try:
                if self._is_idle:
                    await self._reader.wait(BLOCK)
                is_driving = await self.turn()
            except Exception as error:
                await self._blame(error)
                sequence = self._tried.events[0].sequence if self._tried.events else None
                log.exception("lane_failed", lane=self._lane, sequence=sequence)
                await pause(backoff.next(), stop)
            else:
                backoff.reset()
                if not is_driving:
                    await pause(STANDBY, stop)

    async def turn(self) -> bool:
        """Run one iteration. Return False if the lane is paused or another instance holds its lock."""
        self._tried, self._is_idle = Tried(), False
        try:
            async with self._conn.transaction():
                at = await checkpoints.take_turn(self._conn, self._lane)
                if at is None:
                    self._is_heir = True
                    self._tally.counts["lock_conflicts"] += 1
                    return False
                if at.is_paused:
                    return False
                if self._is_heir:
                    await self._attempts.blame_left()
                    self._left_after, self._is_heir = "0", False
                done = await self._attend(at)
        except stream.GroupLost:
            await self._regroup()
            return True
        except asyncio.CancelledError:
            await self._attempts.put_down()
            raise
        await self._reader.acknowledge([arrival.entry.id for arrival in done.arrivals if arrival.entry])
        await self._attempts.forget(done.attempted)
        self._tally.counts.update(arrival.outcome for arrival in done.arrivals if not arrival.is_ghost)
        return True

    async def _regroup(self) -> None:
        """Recreate the consumer group at the start of the stream.

        The pending list was lost with the group, so the lane first rewinds to its checkpoint. The inbox
        filters out duplicates, and events that are missing from the stream are read from the outbox.
        """
        async with self._conn.transaction():
            if await checkpoints.take_turn(self._conn, self._lane) is None:
                return
            await checkpoints.rewind(self._conn, self._lane)
        await self._reader.ensure_group()

    async def _arrive(self, entries: Sequence[Entry]) -> list[Arrival]:
        """Classify entries. A sequence number that the relay never assigned must not move the checkpoint."""
        arrivals = [arrive(entry, self._wants) for entry in entries]
        if any(arrival.sequence > self._given for arrival in arrivals):
            # Read this after the entries, because numbers are committed before they are published.
            self._given = await checkpoints.given(self._conn)
        return [each if each.sequence <= self._given else without_place(each) for each in arrivals]

    async def _idle(self, at: Position) -> Done:
        """Handle an empty read. Events that were published but never read must have been trimmed."""
        if at.published_seq > at.read_seq:
            return await self._heal(at, at.published_seq)
        await self._move(at, checkpoints.Advance(at.read_seq))
        self._is_idle = True
        return Done()

    async def _heal(self, at: Position, until: int) -> Done:
        """Handle events that are missing from the stream by reading the outbox, or count them as lost."""
        first = at.read_seq + 1
        log.warning("lane_backfilling", lane=self._lane, first=first, last=until)
        self._left_after = "0"
        events = await outbox.read(self._conn, first, until, HEAL_BATCH)
        if events and events[0].sequence == first:
            arrivals = [Arrival(e.sequence, e if self._wants(e.envelope.type) else None) for e in events]
            return await self._hand_in_order(at, unbroken(arrivals), is_new=False)
        last = events[0].sequence - 1 if events else until
        log.error("events_lost", lane=self._lane, first=first, last=last)
        self._tally.counts["lost"] += last - at.read_seq
        await self._move(at, checkpoints.Advance(last, lost=last - at.read_seq))
        return Done()

    async def _hand_in_order(self, at: Position, run: list[Arrival], *, is_new: bool) -> Done:
        """Pass consecutive events to the sink and advance the checkpoint. A failure aborts the iteration.

        `is_new` means that none of them was delivered before. If the first one has failed before, the batch
        is handled one event at a time to isolate the cause.
        """
        run = await self._fit(run)
        done = Done(run)
        events = [arrival.event for arrival in run if arrival.event]
        if events:
            first = events[0].sequence
            failures = 0
            if not is_new or first <= self._careful_until:
                failures = await self._attempts.take_in_hand(first)
                done.attempted.append(first)
            if failures:
                self._careful_until = max(self._careful_until, run[-1].sequence)
            if first <= self._careful_until:
                done.arrivals = run = [arrival for arrival in run if arrival.sequence <= first]
                events = events[:1]
            self._tried = Tried(events, run[-1].sequence)
            if failures >= MAX_ATTEMPTS:
                await self._give_up(run[-1])
            else:
                await self._deliver(events)
        await self._letters.reject(run)
        entry = run[-1].entry
        await self._move(at, checkpoints.Advance(run[-1].sequence, entry.id if entry else None))
        return done

    async def _fit(self, arrivals: list[Arrival]) -> list[Arrival]:
        """Shorten a batch to the size that the sink can handle in one transaction."""
        events = [arrival.event for arrival in arrivals if arrival.event]
        number = await self._sink.fitting(self._conn, events) if len(events) > 1 else len(events)
        if number == len(events):
            return arrivals
        return arrivals[
            : next(index for index, arrival in enumerate(arrivals) if arrival.event is events[number])
        ]

    @abstractmethod
    async def _move(self, at: Position, to: checkpoints.Advance) -> None:
        """Write the lane's progress."""

    @abstractmethod
    async def _receive(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Record events as received and return those that the lane has not handled before."""

    async def _deliver(self, events: Sequence[BusEvent]) -> None:
        fresh = await self._receive(events)
        if fresh:
            began = perf_counter()
            await self._sink.handle(self._conn, fresh)
            self._handler_seconds.observe(perf_counter() - began)

    async def _give_up(self, arrival: Arrival) -> None:
        """Dead-letter an event and record it as received, unless it has already been handled."""
        if arrival.event and await self._receive([arrival.event]):
            story = await self._attempts.story(arrival.sequence)
            entry_id = arrival.entry.id if arrival.entry else None
            await self._letters.give_up(arrival.event, entry_id, story, MAX_ATTEMPTS)

    async def _blame(self, error: Exception) -> None:
        """Count a failed iteration against its event, or re-raise the error if it was an outage."""
        tried = self._tried
        self._is_heir = True
        if is_outage(error) or (not tried.events and is_transient(error)):
            if is_turn_lost(error):
                self._tally.counts["locks_lost"] += 1
            if perf_counter() - tried.since < PAUSED.total_seconds():
                await self._attempts.put_down()
            # Otherwise PostgreSQL ended a stalled transaction, and the next instance counts a crash.
            raise error
        reason = describe(error)
        if len(tried.events) == 1:
            await self._attempts.fail(tried.events[0].sequence, reason)
        else:
            await self._attempts.put_down()
        self._tally.note_failure(reason)
        self._careful_until = max(self._careful_until, tried.last)

    def _wants(self, event_type: str) -> bool:
        return is_subscribed(self._sink.lane, event_type) and self._sink.accepts(event_type)
