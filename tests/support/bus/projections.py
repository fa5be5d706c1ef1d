"""Drive the statistics projection without a running consumer."""

from collections.abc import Sequence

from lanes.sinks.projection import ProjectionSink
from lanes.tasks import summaries
from runlane.bridge.bus import checkpoints
from runlane.bridge.events import BusEvent, Envelope
from runlane.db.connection import Pool


async def project_events(pool: Pool, events: Sequence[Envelope]) -> None:
    """Pass one batch to the projection sink, deduplicated by the lane's inbox."""
    async with pool.acquire() as conn, conn.transaction():
        now = await conn.fetchval("SELECT clock_timestamp()")
        new = await checkpoints.add_to_inbox(conn, "projection", list({event.id for event in events}))
        by_id = {event.id: event for event in events if event.id in new}
        await ProjectionSink().handle(conn, [BusEvent(event, 1, now) for event in by_id.values()])


async def refresh_summaries(pool: Pool) -> None:
    while (await summaries.apply_changes(pool)).has_more or await summaries.refresh_stale(pool):
        pass


async def refresh_hosts(pool: Pool) -> None:
    """Refresh the summaries of all hosts that are out of date."""
    while await pool.fetch("SELECT FROM pending_summary_hosts LIMIT 1"):
        await summaries.apply_changes(pool)
        assert not await pool.fetch("SELECT * FROM parked_units")
