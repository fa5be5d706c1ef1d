"""A lane whose events do not wait for each other: what fails is set aside and tried again when it was idle.

Stalled entries come before new ones, and never take more than half of a turn. The checkpoint is what comes
before the oldest entry that is pending; how far the lane has *read* is kept apart, so that a gap is noticed.
What was handled behind the checkpoint, the inbox says.
Source: Event bridge, Delivery guarantees, Retry.
"""

import asyncio
from collections.abc import Container, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

import structlog

from lanes.consumer import base
from lanes.consumer.base import MAX_ATTEMPTS, Done, LaneLoop, Tried
from lanes.consumer.dead_letters import describe
from lanes.consumer.entries import NOWHERE, Arrival, unbroken
from lanes.outages import is_outage
from runlane.bus import checkpoints
from runlane.bus.checkpoints import Position
from runlane.events import BusEvent

log = structlog.get_logger(__name__)

IDLE: Final = timedelta(seconds=30)
"""How long a stalled entry rests until it is tried again. Source: Event bridge, Delivery guarantees."""

LOOK: Final = timedelta(seconds=5)
"""How often stalled entries are looked for."""

STALLED_SHARE: Final = 2
"""At most one in so many entries of a turn is a stalled one: a failing set does not starve what is new."""


class UnorderedLoop(LaneLoop):
    """One instance of a lane that sets failures aside."""

    _look_at = 0.0

    async def _attend(self, at: Position) -> Done:
        at = await self._settled(at)
        stalled = await self._stalled()
        # what was left comes first: more would only be left with it
        is_full = bool(stalled) and self._left_after is not None
        read = [] if is_full else await self._reader.read_new(base.BATCH - len(stalled))
        arrivals = stalled + await self._arrive(read)
        arrivals.sort(key=lambda arrival: arrival.sequence)
        if not arrivals:
            return await self._idle(at)
        if any(arrival.is_ghost for arrival in arrivals):
            # what was trimmed while it was pending is read from the outbox, from the checkpoint on
            await checkpoints.rewind(self._conn, self._lane)
            self._left_after = "0"
            return Done([arrival for arrival in arrivals if arrival.is_ghost])
        return await self._hand(at, arrivals, {arrival.sequence for arrival in stalled})

    async def _settled(self, at: Position) -> Position:
        """With the checkpoint where nothing before is pending."""
        oldest = await self._reader.oldest_pending()
        if oldest is None:
            return replace(at, last_seq=at.read_seq)
        if oldest.sequence is None:
            return at
        return replace(at, last_seq=max(at.last_seq, min(at.read_seq, oldest.sequence - 1)))

    async def _stalled(self) -> list[Arrival]:
        """What is pending and whose time has come: it never failed, as after a crash, or was idle."""
        most = base.BATCH // STALLED_SHARE
        if self._left_after is not None:
            page = await self._reader.read_pending(most, after=self._left_after)
            self._left_after = page[-1].id if len(page) == most else None
            left = await self._arrive(page)
            failed = await self._attempts.failed_of([arrival.sequence for arrival in left])
            return [arrival for arrival in left if arrival.sequence not in failed]
        now = asyncio.get_running_loop().time()
        if now < self._look_at:
            return []
        claimed = await self._reader.claim_idle(most, IDLE)
        if len(claimed) < most:
            self._look_at = now + LOOK.total_seconds()
        return await self._arrive(claimed)

    async def _hand(self, at: Position, arrivals: list[Arrival], stalled: Container[int]) -> Done:
        """Hands on what follows what was read, without a gap, and what was read before.

        That an event is before the checkpoint does not say that it was handled: a server that lost its last
        second has forgotten what was pending. The inbox says.
        """
        await self._letters.reject([arrival for arrival in arrivals if arrival.sequence == NOWHERE])
        done = Done([arrival for arrival in arrivals if arrival.sequence <= at.old_seq])
        again = [arrival for arrival in arrivals if at.old_seq < arrival.sequence <= at.read_seq]
        fresh = [arrival for arrival in arrivals if arrival.sequence > at.read_seq]
        if fresh and fresh[0].sequence > at.read_seq + 1:
            healed = await self._heal(at, fresh[0].sequence - 1)
            return Done(done.arrivals, healed.attempted)
        part = await self._fit(again + unbroken(fresh))
        if len(part) < len(again) + len(fresh):
            self._left_after = "0"
        await self._hand_freely(done, part, stalled)
        run = [arrival for arrival in part if arrival.sequence > at.read_seq]
        await self._letters.reject(run)
        await self._move(at, checkpoints.Advance(run[-1].sequence if run else at.read_seq))
        return done

    async def _hand_freely(self, done: Done, arrivals: list[Arrival], stalled: Container[int]) -> None:
        """Hands what came for the first time to the sink at once; if that fails, and the rest, one by one."""
        first = [a.event for a in arrivals if a.event and a.sequence not in stalled]
        is_done = await self._take_together(first)
        for arrival in arrivals:
            is_taken = not arrival.event or (is_done and arrival.sequence not in stalled)
            if is_taken or await self._take_alone(done, arrival):
                done.arrivals.append(arrival)

    async def _take_together(self, events: Sequence[BusEvent]) -> bool:
        if len(events) < 2 or events[0].sequence <= self._careful_until:
            return False
        self._tried = Tried(events, events[-1].sequence)
        try:
            async with self._conn.transaction():
                await self._deliver(events)
        except Exception as error:
            if is_outage(error):
                raise
            log.warning("batch_failed", lane=self._lane, events=len(events), error=describe(error))
            return False
        return True

    async def _take_alone(self, done: Done, arrival: Arrival) -> bool:
        """Tries one event; False when it is to be tried again later."""
        event, sequence = arrival.event, arrival.sequence
        failures = await self._attempts.take_in_hand(sequence)
        if event and failures < MAX_ATTEMPTS:
            self._tried = Tried([event], sequence)
            try:
                async with self._conn.transaction():
                    await self._deliver([event])
            except Exception as error:
                if is_outage(error):
                    raise
                failures = await self._note_failure(sequence, error)
                if failures < MAX_ATTEMPTS:
                    return False
            else:
                failures = 0
        if failures:
            await self._give_up(arrival)
        done.attempted.append(sequence)
        return True

    async def _note_failure(self, sequence: int, error: Exception) -> int:
        reason = describe(error)
        log.exception("event_failed", lane=self._lane, sequence=sequence)
        self._tally.note_failure(reason)
        return await self._attempts.fail(sequence, reason)

    async def _move(self, at: Position, to: checkpoints.Advance) -> None:
        await checkpoints.advance(
            self._conn,
            self._lane,
            checkpoints.Advance(at.last_seq, to.entry_id, to.lost),
            read_seq=to.last_seq,
        )

    async def _receive(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        by_id = {event.envelope.id: event for event in reversed(events)}
        new = await checkpoints.receive(self._conn, self._lane, [event.envelope.id for event in events])
        return [event for event in events if event.envelope.id in new and by_id[event.envelope.id] is event]
