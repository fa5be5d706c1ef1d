"""An unordered consumer: a failing event stays pending for a later retry and does not block others.

The checkpoint stays just before the oldest pending entry, and the inbox records the events handled after it.
A separate read position detects gaps. Source: Event bridge, Delivery guarantees, Retry.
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
"""How long a failed entry stays pending before a retry. Source: Event bridge, Delivery guarantees."""

LOOK: Final = timedelta(seconds=5)


class UnorderedLoop(LaneLoop):
    _look_at = 0.0

    async def _attend(self, at: Position) -> Done:
        at = await self._settled(at)
        stalled = await self._stalled()
        # Finish the inherited entries first. New ones would only join them on the pending list.
        is_full = bool(stalled) and self._left_after is not None
        read = [] if is_full else await self._reader.read_new(base.BATCH - len(stalled))
        arrivals = stalled + await self._arrive(read)
        arrivals.sort(key=lambda arrival: arrival.sequence)
        if not arrivals:
            return await self._idle(at)
        if any(arrival.is_ghost for arrival in arrivals):
            # Rewinding makes the lane backfill the trimmed entries from the outbox.
            await checkpoints.rewind(self._conn, self._lane)
            self._left_after = "0"
            return Done([arrival for arrival in arrivals if arrival.is_ghost])
        return await self._hand(at, arrivals, {arrival.sequence for arrival in stalled})

    async def _settled(self, at: Position) -> Position:
        """Return the position with the checkpoint advanced to just before the oldest pending entry."""
        oldest = await self._reader.oldest_pending()
        if oldest is None:
            return replace(at, last_seq=at.read_seq)
        if oldest.sequence is None:
            return at
        return replace(at, last_seq=max(at.last_seq, min(at.read_seq, oldest.sequence - 1)))

    async def _stalled(self) -> list[Arrival]:
        """Read pending entries that are due: inherited ones that never failed, or those past the retry
        delay.
        """
        most = base.BATCH // 2  # Retries fill at most half a batch, so they cannot starve new events.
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
        """Handle redelivered events and the new events that directly follow the read position.

        An event before the checkpoint may still be unhandled, because a Redis crash can lose pending entries.
        The inbox decides.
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
        """Deliver new events as one batch. Deliver retries, and a batch that failed, one event at a time."""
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
        """Deliver or dead-letter one event. Return False if it must stay pending for a retry."""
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
                log.exception("event_failed", lane=self._lane, sequence=sequence)
                reason = describe(error)
                self._tally.note_failure(reason)
                failures = await self._attempts.fail(sequence, reason)
                if failures < MAX_ATTEMPTS:
                    return False
            else:
                failures = 0
        if failures:
            await self._give_up(arrival)
        done.attempted.append(sequence)
        return True

    async def _move(self, at: Position, to: checkpoints.Advance) -> None:
        checkpoint = replace(to, last_seq=at.last_seq)
        await checkpoints.advance(self._conn, self._lane, checkpoint, read_seq=to.last_seq)

    async def _receive(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        by_id = {event.envelope.id: event for event in reversed(events)}
        new = await checkpoints.receive(self._conn, self._lane, [event.envelope.id for event in events])
        return [event for event in events if event.envelope.id in new and by_id[event.envelope.id] is event]
