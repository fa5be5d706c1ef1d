"""Tells how the scans of targets ended once their runs are closed, portion by portion."""

import asyncio

from lanes.tasks.runner import work_off
from runlane.db.connection import Pool
from runlane.registry.runs import events as run_events
from runlane.settings import Settings


async def run_target_scans(settings: Settings, stop: asyncio.Event) -> None:
    """Tells until `stop` is set. Several may do so: each has a run of its own.

    Raises:
        OSError, asyncpg.PostgresError: the database is away; the supervisor starts it again.
    """
    await work_off(settings, "runlane-target-scans", tell, stop)


async def tell(pool: Pool) -> bool:
    """Tells of one portion; False when no run waits."""
    async with pool.acquire() as conn, conn.transaction():
        return await run_events.emit_scan_events(conn)
