"""Counts stale summaries of targets, and keeps a snapshot of each workspace a day."""

import asyncio
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import pause
from runlane.db.connection import Pool, open_pool
from runlane.db.locks import SUMMARIES, try_lock
from runlane.settings import Settings
from runlane.statistics import daily, summaries

log = structlog.get_logger(__name__)

EVERY: Final = timedelta(seconds=2)

SHARE: Final = 4
"""It rests so many times as long as it counted: a large target that changes all the time is no load."""

PAGE: Final = 50


async def run_summaries(settings: Settings, stop: asyncio.Event) -> None:
    """Counts until `stop` is set.

    Raises:
        OSError, asyncpg.PostgresError: the database is away; the supervisor starts it again.
    """
    pool = await open_pool(settings.database_system_url, size=1, name="runlane-summaries")
    clock = asyncio.get_running_loop().time
    try:
        while not stop.is_set():
            began = clock()
            told = await tell_of_runs(pool)
            counted = await turn(pool)
            spent = timedelta(seconds=clock() - began)
            is_done = counted < PAGE and not told
            await pause(max(EVERY, SHARE * spent) if is_done else SHARE * spent, stop)
    finally:
        await pool.close()


async def tell_of_runs(pool: Pool) -> int:
    """Tells a portion of summaries of the runs on their targets; returns how many. One instance at a time."""
    async with pool.acquire() as conn, conn.transaction():
        return await summaries.apply_queued_runs(conn) if await try_lock(conn, SUMMARIES) else 0


async def turn(pool: Pool) -> int:
    """Counts a page of what is stale, and takes snapshots that are due; returns how many were counted.

    One instance at a time does it; the others count nothing. Repeated, it does what is left.
    """
    async with pool.acquire() as conn, conn.transaction():
        if not await try_lock(conn, SUMMARIES):
            return 0
        counted = await summaries.refresh_stale(conn, PAGE)
        taken = await daily.take_snapshots(conn, PAGE)
    if taken:
        log.info("snapshots_taken", workspaces=taken)
    return counted
