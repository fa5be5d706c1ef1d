"""The task that refreshes the summaries of targets and hosts, and saves daily workspace totals."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import pause
from runlane.db.connection import Pool
from runlane.db.locks import SUMMARIES, try_lock
from runlane.inventory.lists import host_summaries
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


@dataclass(frozen=True, slots=True)
class AppliedChanges:
    targets: int = 0
    """The targets whose latest run was updated."""
    has_more: bool = False


async def run_summaries(pool: Pool, stop: asyncio.Event) -> None:
    clock = asyncio.get_running_loop().time
    while not stop.is_set():
        started = clock()
        has_more = await update_summaries(pool)
        delay = SLEEP_RATIO * timedelta(seconds=clock() - started)
        await pause(delay if has_more else max(POLL_INTERVAL, delay), stop)


async def update_summaries(pool: Pool) -> bool:
    """Apply one batch of changed hosts, runs and targets. Return whether more work may be waiting."""
    applied = await apply_changes(pool)
    for _ in range(PAGES_PER_ROUND):
        if await refresh_stale(pool) < PAGE_SIZE:
            return applied.has_more
    return True


async def apply_changes(pool: Pool) -> AppliedChanges:
    """Refresh one batch of changed hosts, and the "latest run" of one batch of targets.

    Does nothing if another process is updating summaries.
    """
    async with pool.acquire() as conn, conn.transaction():
        if not await try_lock(conn, SUMMARIES):
            return AppliedChanges()
        # Hosts go first, because the lane waits for the targets' rows once they are locked.
        has_more_hosts = await host_summaries.refresh_pending(conn)
        targets = await summaries.apply_queued_runs(conn)
    return AppliedChanges(targets, has_more_hosts or targets > 0)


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
