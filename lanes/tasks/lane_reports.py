"""The task that periodically saves each lane's statistics, such as its backlog, in PostgreSQL."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Final

from redis.asyncio import Redis
from redis.exceptions import RedisError

from lanes.consumer.counters import LaneCounters
from lanes.consumer.runner import LaneConfig
from runlane.bridge.bus import checkpoints, stream
from runlane.bridge.bus.checkpoints import LaneReport
from runlane.core.backoff import pause
from runlane.db import parking
from runlane.db.connection import Pool

REPORT_INTERVAL: Final = timedelta(seconds=5)
_LOOP: Final = parking.Loop("lane reports")


async def run_reports(pool: Pool, config: LaneConfig, stop: asyncio.Event) -> None:
    """Periodically save the lanes' counters to the database, and once more when `stop` is set."""
    async with stream.open_client(config.redis_url) as redis:
        while not stop.is_set():
            await write_reports(pool, redis, config.counters)
            await pause(REPORT_INTERVAL, stop)
        await write_reports(pool, redis, config.counters)


async def write_reports(pool: Pool, redis: Redis, counters_by_lane: dict[str, LaneCounters]) -> None:
    """Add each lane's in-memory event counts (handled, failed, etc.) to its totals in the database."""
    reports = []
    for lane, counters in list(counters_by_lane.items()):
        pending = oldest_s = None
        with suppress(RedisError, OSError):
            pending, oldest_s = await stream.get_pending_summary(redis, lane)
        reports.append(LaneReport(lane, pending, oldest_s, counters.counts.copy(), counters.last_error))
    written = []
    async with pool.acquire() as conn, conn.transaction():
        for report in sorted(reports, key=lambda report: report.lane):
            async with parking.isolate(conn, _LOOP, report.lane) as outcome:
                await checkpoints.write_report(conn, report)
            if not outcome.is_parked:
                written.append(report)
    for report in written:
        counters = counters_by_lane[report.lane]
        counters.counts.subtract(report.counts)
        if counters.last_error == report.last_error:
            counters.last_error = None
