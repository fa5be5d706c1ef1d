"""The task that refreshes stale target summaries and takes a daily snapshot of each workspace."""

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
"""Ratio of sleep time to work time, which bounds the load caused by a large, constantly changing target."""

PAGE: Final = 50


async def run_summaries(pool: Pool, stop: asyncio.Event) -> None:
    clock = asyncio.get_running_loop().time
    while not stop.is_set():
        started = clock()
        updated = await tell_of_runs(pool)
        refreshed = await turn(pool)
        delay = SHARE * timedelta(seconds=clock() - started)
        await pause(delay if updated or refreshed >= PAGE else max(EVERY, delay), stop)


async def tell_of_runs(pool: Pool) -> int:
    """Apply one chunk of run changes to target summaries.

    Return its size, or 0 if another instance is busy.
    """
    async with pool.acquire() as conn, conn.transaction():
        return await summaries.apply_queued_runs(conn) if await try_lock(conn, SUMMARIES) else 0


async def turn(pool: Pool) -> int:
    """Refresh one page of stale summaries and take the snapshots that are due.

    Returns the number of refreshed summaries, or 0 if another instance holds the lock.
    """
    async with pool.acquire() as conn, conn.transaction():
        if not await try_lock(conn, SUMMARIES):
            return 0
        counted = await summaries.refresh_stale(conn, PAGE)
        taken = await daily.take_snapshots(conn, PAGE)
    if taken:
        log.info("snapshots_taken", workspaces=taken)
    return counted
