"""What every lane does in a turn: read, hand on, keep the checkpoint; what it meets on the way is said here.

One transaction per turn holds everything: the lock that makes the instance the only one, the sink's rows and
the checkpoint. The acknowledgement follows the commit; when it is lost, the entry comes again, and what is in
the transaction says that it was handled.

What comes for the first time goes to the sink together. What was pending before, or comes from the outbox,
may have failed or ended a process: it is in hand meanwhile (see `runlane.bus.retries`), one by one if it failed.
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
"""Entries of one turn of a lane without order."""

HEAL_BATCH: Final = 500
"""Events of one turn that are read from the outbox."""

BLOCK: Final = timedelta(seconds=2)
"""How long an idle lane waits for an entry until it looks around. It waits between turns: an open transaction
would keep the server from tidying up behind all others."""

STANDBY: Final = timedelta(seconds=1)
"""Pause of an instance while another drives the lane, or nobody may."""

PAUSED: Final = timedelta(seconds=30)
"""An instance that stands still for so long in the middle of a turn loses it: its host may be frozen."""

_HANDLER_SECONDS: Final = Histogram("bridge_handler_seconds", "Duration of handler calls.", ["lane"])


@dataclass(frozen=True, slots=True)
class Tried:
    """What a turn tries: the events of the sink's call, and up to where what was read with them reaches."""

    events: Sequence[BusEvent] = ()
    last: int = 0
    since: float = field(default_factory=perf_counter)


@dataclass(slots=True)
class Done:
    """What may be acknowledged once the turn is committed: entries, and events whose attempts are over."""

    arrivals: list[Arrival] = field(default_factory=list)
    attempted: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Bus:
    """What a lane has of the stream's server."""

    reader: stream.LaneReader
    attempts: Attempts
    redrives: Attempts
    """At letters, which are handled apart from the turns."""


def open_bus(redis: Redis, lane: str) -> Bus:
    """Over one connection of the lane's own."""
    return Bus(stream.LaneReader(redis, lane), Attempts(redis, lane), Attempts(redis, lane, "redrives"))


class LaneLoop(ABC):
    """One instance of a lane, on one connection to each server."""

    def __init__(self, sink: Sink, conn: Connection, bus: Bus, tally: Tally) -> None:
        self._sink = sink
        self._conn = conn
        self._reader = bus.reader
        self._attempts = bus.attempts
        self._lane: str = sink.lane
        self._tally = tally
        self._handler_seconds = _HANDLER_SECONDS.labels(sink.lane)
        self._letters = Letters(conn, bus.reader, sink.lane, tally)
        self._redriver = Redriver(sink, conn, bus.reader, bus.redrives)
        self._tried = Tried()
        self._is_idle = False
        """Whether nothing was there to be done in the last turn."""
        self._careful_until = 0
        """Up to this sequence events go one by one: one of them has failed before."""
        self._is_heir = True
        """Whether somebody else drove the lane, or a turn failed: what is pending is to be looked at."""
        self._given = 0
        """The newest number that the bus is known to have given."""
        self._left_after: str | None = None
        """Id behind which entries that were left pending are still to be picked up; None: all are."""

    @abstractmethod
    async def _attend(self, at: Position) -> Done:
        """Reads and handles once, inside the turn's transaction; returns what may be acknowledged."""

    async def run(self, stop: asyncio.Event) -> None:
        """Turns until `stop`. An error of a server is raised, one of the sink is counted and tried again."""
        backoff = new_backoff()
        while not stop.is_set():
            await self._redriver.look()
            try:
                if self._is_idle:
                    await self._reader.wait(BLOCK)
                is_driving = await self.turn()
            except Exception as error:
                await self._blame(error)
                log.exception("lane_failed", lane=self._lane, sequence=self._first_tried())
                await pause(backoff.next(), stop)
            else:
                backoff.reset()
                if not is_driving:
                    await pause(STANDBY, stop)

    async def turn(self) -> bool:
        """Reads and handles once; False when another instance drives the lane, or it is paused."""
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
                    await self._inherit()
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

    async def _inherit(self) -> None:
        await self._attempts.blame_left()
        self._left_after = "0"
        self._is_heir = False

    async def _regroup(self) -> None:
        """Makes the group anew, from the start of the stream.

        What was pending is forgotten with the group, so the lane first goes back to its checkpoint: what was
        handled behind it the inbox knows, what does not come again is read from the outbox.
        """
        async with self._conn.transaction():
            if await checkpoints.take_turn(self._conn, self._lane) is None:
                return
            await checkpoints.rewind(self._conn, self._lane)
        await self._reader.ensure_group()

    async def _arrive(self, entries: Sequence[Entry]) -> list[Arrival]:
        """Looks at entries. One whose number the bus has not given is of a stranger, and moves nothing."""
        arrivals = [arrive(entry, self._wants) for entry in entries]
        if any(arrival.sequence > self._given for arrival in arrivals):
            # read after the entries: numbers are committed before they are published
            self._given = await checkpoints.given(self._conn)
        return [each if each.sequence <= self._given else without_place(each) for each in arrivals]

    async def _idle(self, at: Position) -> Done:
        """Nothing came. What had been published all the same must have been trimmed: it is in the outbox."""
        if at.published_seq > at.read_seq:
            return await self._heal(at, at.published_seq)
        await self._move(at, checkpoints.Advance(at.read_seq))
        self._is_idle = True
        return Done()

    async def _heal(self, at: Position, until: int) -> Done:
        """Handles what the stream no longer had from the outbox, in order, or counts it as lost."""
        first = at.read_seq + 1
        log.warning("lane_heals", lane=self._lane, first=first, last=until)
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
        """Hands events to the sink and moves the checkpoint behind them; the first that fails ends the turn.

        `is_new`: none of them was delivered before. A run whose first event has failed goes one by one, to
        find the one that fails.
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
        """The first of `arrivals`, no more than the sink handles in one turn."""
        events = [arrival.event for arrival in arrivals if arrival.event]
        number = await self._sink.fitting(self._conn, events) if len(events) > 1 else len(events)
        if number == len(events):
            return arrivals
        return arrivals[: next(at for at, arrival in enumerate(arrivals) if arrival.event is events[number])]

    @abstractmethod
    async def _move(self, at: Position, to: checkpoints.Advance) -> None:
        """Writes how far the lane came."""

    @abstractmethod
    async def _receive(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Those of `events` that the lane has not handled before; it has received all of them from now on."""

    async def _deliver(self, events: Sequence[BusEvent]) -> None:
        fresh = await self._receive(events)
        if fresh:
            began = perf_counter()
            await self._sink.handle(self._conn, fresh)
            self._handler_seconds.observe(perf_counter() - began)

    async def _give_up(self, arrival: Arrival) -> None:
        """Sets an event aside that failed for good, unless it was handled after all: from now on it was."""
        if arrival.event and await self._receive([arrival.event]):
            story = await self._attempts.story(arrival.sequence)
            entry_id = arrival.entry.id if arrival.entry else None
            await self._letters.give_up(arrival.event, entry_id, story, MAX_ATTEMPTS)

    async def _blame(self, error: Exception) -> None:
        """Notes whose fault a failed turn was. Raises the error again when it was a server's."""
        tried = self._tried
        self._is_heir = True
        if is_outage(error) or (not tried.events and is_transient(error)):
            if is_turn_lost(error):
                self._tally.counts["locks_lost"] += 1
            if perf_counter() - tried.since < PAUSED.total_seconds():
                await self._attempts.put_down()
            # else it stood still until the server ended its turn: to whoever comes next, it has crashed
            raise error
        reason = describe(error)
        if len(tried.events) == 1:
            await self._attempts.fail(tried.events[0].sequence, reason)
        else:
            await self._attempts.put_down()
        self._tally.note_failure(reason)
        self._careful_until = max(self._careful_until, tried.last)

    def _first_tried(self) -> int | None:
        return self._tried.events[0].sequence if self._tried.events else None

    def _wants(self, event_type: str) -> bool:
        return is_subscribed(self._sink.lane, event_type) and self._sink.accepts(event_type)
