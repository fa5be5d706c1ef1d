"""A lane in strict order: what is pending is read before what is new, and the first failure stops it.

The checkpoint is the last event that was handled, so order holds until an event has failed five times and is
dead-lettered. It says also what was handled: nothing at or before it is handled again, so there is no inbox.
Source: Event bridge, Delivery guarantees, Ordering.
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
"""Entries of one turn: its commit is what costs, and what fails is read again in small portions."""

CAREFUL_BATCH: Final = 20
"""Entries that are read again while they go one by one."""


class OrderedLoop(LaneLoop):
    """One instance of an ordered lane."""

    async def _attend(self, at: Position) -> Done:
        """Handles what follows the checkpoint without a gap."""
        entries, is_new = await self._next(at)
        arrivals = await self._arrive(entries)
        old = [arrival for arrival in arrivals if arrival.sequence <= at.last_seq]
        fresh = [arrival for arrival in arrivals if arrival.sequence > at.last_seq]
        await self._letters.reject([arrival for arrival in old if arrival.sequence == NOWHERE])
        if not fresh and old:
            done = Done()
        elif not fresh:
            self._left_after = "0"  # once more now and then: another instance may have left something
            done = await self._idle(at)
        elif fresh[0].sequence > at.last_seq + 1:
            done = await self._fill(at, fresh[0].sequence - 1, is_new=is_new)
        else:
            done = await self._hand_in_order(at, unbroken(fresh), is_new=is_new)
            if len(done.arrivals) < len(fresh):
                self._left_after = "0"
        return Done(old + done.arrivals, done.attempted)

    async def _next(self, at: Position) -> tuple[list[Entry], bool]:
        """What was left pending, as long as there is any; then what is new, and that this is it."""
        if self._left_after is not None:
            is_careful = at.last_seq < self._careful_until
            left = await self._reader.read_pending(CAREFUL_BATCH if is_careful else BATCH)
            if left:
                return left, False
            self._left_after = None
        return await self._reader.read_new(BATCH), True

    async def _fill(self, at: Position, until: int, *, is_new: bool) -> Done:
        """Closes a gap: what is missing may be pending; if it is not, it is in the outbox."""
        if is_new:
            self._left_after = "0"
            return Done()
        return await self._heal(at, until)

    async def _move(self, at: Position, to: checkpoints.Advance) -> None:
        await checkpoints.advance(self._conn, self._lane, to, read_seq=to.last_seq)

    async def _receive(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        return events
