"""The lane that updates daily statistics and marks per-target result counts as outdated."""

from collections.abc import Sequence

from lanes.consumer.sink import Sink
from runlane.bridge.events import BusEvent, Lane
from runlane.db.connection import Connection
from runlane.inventory.statistics import daily, summaries
from runlane.inventory.statistics.model import PROJECTED_EVENTS, count_events, find_affected


class ProjectionSink(Sink):
    lane = Lane.PROJECTION
    from_oldest = True

    def accepts(self, event_type: str) -> bool:
        return event_type in PROJECTED_EVENTS

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        """Add events to the daily statistics, and mark the affected targets' result counts as outdated.

        Not idempotent: an event that is passed twice is counted twice.
        """
        await daily.increment_counters(conn, count_events(events))
        await summaries.mark_stale(conn, find_affected(events))
