"""The interface between a lane and its sink."""

from collections.abc import Sequence
from typing import Protocol

from runlane.bridge.events import BusEvent, Lane
from runlane.db.connection import Connection


class Sink(Protocol):
    """The handler to which a lane passes its events.

    Events are redelivered after a failure or crash, so side effects must be idempotent or part of the lane's
    transaction. A sink must not commit that transaction. It must not modify an event either, because other
    lanes may receive the same object.

    Source: event bridge specification, "Lanes".
    """

    lane: Lane
    is_ordered: bool = False
    """Whether a failing event blocks later ones. Otherwise it stays pending and is retried after 30 seconds.
    An ordered lane deduplicates by sequence number only, so its sink must ignore repeated event ids."""
    from_oldest: bool = False
    """Whether a newly added lane starts at the oldest retained event instead of the next one."""

    def accepts(self, event_type: str) -> bool:
        """Return whether this sink wants events of this type. Other events are skipped."""

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        """Return how many events from the start of `events` fit in one short transaction (at least 1)."""
        return len(events)

    async def select_relevant(self, conn: Connection, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Return the events that this sink needs. By default, that is all of them.

        Override this to save database writes: to detect duplicates, the lane stores the id of every returned
        event. An event that was left out once must also be left out if it is redelivered.

        It must write nothing, because it may run outside a transaction. An ordered lane does not call it.
        """
        return events

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        """Handle events that this lane has not handled before, given in sequence order."""
