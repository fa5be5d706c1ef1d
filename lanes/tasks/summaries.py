"""The task that recounts targets' assets and findings after changes, and saves daily workspace totals."""

import asyncio
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import pause
from runlane.db.connection import Pool
from runlane.db.locks import SUMMARIES, try_lock
from runlane.inventory.statistics import daily, summaries

log = structlog.get_logger(__name__)

POLL_INTERVAL: Final = timedelta(seconds=4)

SLEEP_RATIO: Final = 4
"""Ratio of sleep time to work time, which bounds the load caused by a large, constantly changing target."""

PAGE_SIZE: Final = 200
"""Targets per recount. With fewer, the transactions cost more than counting small targets does."""

PAGES_PER_ROUND: Final = summaries.TARGETS_PER_RUN // PAGE_SIZE
"""Enough to keep pace with a large run, whose recounts would otherwise pile up ahead of other workspaces'."""

SNAPSHOT_PAGE_SIZE: Final = 50


async def run_summaries(pool: Pool, stop: asyncio.Event) -> None:
    clock = asyncio.get_running_loop().time
    while not stop.is_set():
        started = clock()
        has_more = await update_summaries(pool)
        delay = SLEEP_RATIO * timedelta(seconds=clock() - started)
        await pause(delay if has_more else max(POLL_INTERVAL, delay), stop)


async def update_summaries(pool: Pool) -> bool:
    """Apply one batch of changed runs and recount stale targets. Return whether more work may be waiting."""
    updated = await apply_run_changes(pool)
    for _ in range(PAGES_PER_ROUND):
        if await refresh_stale(pool) < PAGE_SIZE:
            return updated > 0
    return True


async def apply_run_changes(pool: Pool) -> int:
    """Update the "latest run" shown for each target, after the target's runs have changed.

    One call updates one batch of targets and returns its size. Returns 0 if another process is updating
    target summaries.
    """
    async with pool.acquire() as conn, conn.transaction():
        return await summaries.apply_queued_runs(conn) if await try_lock(conn, SUMMARIES) else 0


async def refresh_stale(pool: Pool) -> int:
    """Recount the assets and findings of one batch of targets whose stored counts are outdated.

    Returns the number of targets recounted, or 0 if another process is already doing this. Also saves each
    workspace's totals once a day.
    """
    async with pool.acquire() as conn, conn.transaction():
        if not await try_lock(conn, SUMMARIES):
            return 0
        refreshed = await summaries.refresh_stale(conn, PAGE_SIZE)
        snapshots = await daily.take_snapshots(conn, SNAPSHOT_PAGE_SIZE)
    if snapshots:
        log.info("snapshots_taken", workspaces=snapshots)
    return refreshed
