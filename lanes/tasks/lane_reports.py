"""The task that periodically saves each lane's statistics, such as its backlog, in PostgreSQL."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Final

import structlog
from redis.asyncio import Redis
from redis.exceptions import RedisError

from lanes.consumer.counters import LaneCounters
from lanes.consumer.runner import LaneConfig
from runlane.bridge.bus import checkpoints, stream
from runlane.bridge.bus.checkpoints import LaneReport
from runlane.core.backoff import pause
from runlane.db.connection import Pool

log = structlog.get_logger(__name__)

REPORT_INTERVAL: Final = timedelta(seconds=5)

CLEANUP_INTERVAL: Final = timedelta(hours=1)
"""How often idle consumers are deleted, and how long they must have been idle."""


async def run_reports(pool: Pool, config: LaneConfig, stop: asyncio.Event) -> None:
    """Periodically save the lanes' counters to the database, and once more when `stop` is set."""
    clock, next_cleanup = asyncio.get_running_loop().time, 0.0
    async with stream.open_client(config.redis_url) as redis:
        while not stop.is_set():
            await write_reports(pool, redis, config.counters)
            if clock() >= next_cleanup:
                next_cleanup = clock() + CLEANUP_INTERVAL.total_seconds()
                await _delete_idle_consumers(redis, list(config.counters))
            await pause(REPORT_INTERVAL, stop)
        await write_reports(pool, redis, config.counters)


async def write_reports(pool: Pool, redis: Redis, counters_by_lane: dict[str, LaneCounters]) -> None:
    """Add each lane's in-memory event counts (handled, failed, etc.) to its totals in the database."""
    for lane, counters in list(counters_by_lane.items()):
        pending = oldest_s = None
        with suppress(RedisError, OSError):
            pending, oldest_s = await stream.get_pending_summary(redis, lane)
        counts, error = counters.counts.copy(), counters.last_error
        async with pool.acquire() as conn:
            await checkpoints.write_report(conn, LaneReport(lane, pending, oldest_s, counts, error))
        counters.counts.subtract(counts)
        if counters.last_error == error:
            counters.last_error = None


async def _delete_idle_consumers(redis: Redis, lanes: list[str]) -> None:
    """Remove unused consumer names from the Redis consumer groups named in `lanes`.

    Such names are left behind by earlier Runlane versions and by operators who read the stream manually.
    """
    for lane in lanes:
        with suppress(RedisError, OSError):
            if deleted := await stream.delete_idle_consumers(redis, lane, CLEANUP_INTERVAL):
                log.info("idle_consumers_deleted", lane=lane, consumers=deleted)
