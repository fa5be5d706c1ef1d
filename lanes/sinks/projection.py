"""The projection lane: adds events to the statistics of their day, and marks summaries that they change."""

from collections.abc import Sequence

from runlane.db.connection import Connection
from runlane.events import BusEvent, Lane
from runlane.statistics import daily, summaries
from runlane.statistics.model import PROJECTED_EVENTS, count_events, find_affected


class ProjectionSink:
    """Sink of the projection lane. Source: Event bridge, Lanes."""

    lane = Lane.PROJECTION
    is_ordered = False
    from_oldest = True

    def accepts(self, event_type: str) -> bool:
        """Whether it changes a statistic or a summary."""
        return event_type in PROJECTED_EVENTS

    async def fitting(self, _conn: Connection, events: Sequence[BusEvent]) -> int:
        """All: an event makes a few rows at most."""
        return len(events)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        """Adds and marks. An event that comes again is stopped by the inbox, in the same transaction."""
        await daily.increment_counters(conn, count_events(events))
        await summaries.mark_stale(conn, find_affected(events))
