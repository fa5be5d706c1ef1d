"""A strictly ordered consumer: a failing event blocks later ones until it succeeds or is dead-lettered.

Pending entries are read before new ones. Events up to the checkpoint are never handled again, so this
consumer needs no inbox. Source: Event bridge, Delivery guarantees, Ordering.
"""

from collections.abc import Sequence
from typing import Final

from lanes.consumer.base import Done, LaneLoop
from lanes.consumer.entries import NOWHERE, unbroken
from runlane.bus import checkpoints
from runlane.bus.checkpoints import Position
from runlane.bus.stream import Entry
from runlane.events import BusEvent

BATCH: Final = 500
"""Entries per iteration. Batches are large because the commit dominates the cost."""

CAREFUL_BATCH: Final = 20
"""Pending entries to read per iteration while events are retried one at a time."""


class OrderedLoop(LaneLoop):
    async def _attend(self, at: Position) -> Done:
        """Handle the events that directly follow the checkpoint."""
        entries, is_new = await self._next(at)
        arrivals = await self._arrive(entries)
        old = [arrival for arrival in arrivals if arrival.sequence <= at.last_seq]
        fresh = [arrival for arrival in arrivals if arrival.sequence > at.last_seq]
        await self._letters.reject([arrival for arrival in old if arrival.sequence == NOWHERE])
        if not fresh and old:
            done = Done()
        elif not fresh:
            self._left_after = "0"  # Another instance may have left entries pending.
            done = await self._idle(at)
        elif fresh[0].sequence > at.last_seq + 1:
            done = await self._fill(at, fresh[0].sequence - 1, is_new=is_new)
        else:
            done = await self._hand_in_order(at, unbroken(fresh), is_new=is_new)
            if len(done.arrivals) < len(fresh):
                self._left_after = "0"
        return Done(old + done.arrivals, done.attempted)

    async def _next(self, at: Position) -> tuple[list[Entry], bool]:
        """Read pending entries or, if there are none, new ones. The flag is True for new entries."""
        if self._left_after is not None:
            is_careful = at.last_seq < self._careful_until
            left = await self._reader.read_pending(CAREFUL_BATCH if is_careful else BATCH)
            if left:
                return left, False
            self._left_after = None
        return await self._reader.read_new(BATCH), True

    async def _fill(self, at: Position, until: int, *, is_new: bool) -> Done:
        """Look for missing events in the pending list first, and then in the outbox."""
        if is_new:
            self._left_after = "0"
            return Done()
        return await self._heal(at, until)

    async def _move(self, at: Position, to: checkpoints.Advance) -> None:
        await checkpoints.advance(self._conn, self._lane, to, read_seq=to.last_seq)

    async def _receive(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        return events
