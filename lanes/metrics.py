"""The event bridge metrics that are read from PostgreSQL and Redis on each Prometheus scrape."""

from contextlib import suppress

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily
from redis.exceptions import RedisError

from runlane.bridge.bus import checkpoints, stream
from runlane.bridge.bus.metrics import bus_metrics
from runlane.db.connection import Pool


async def collect_bus_metrics(pool: Pool, redis_url: str) -> list[Metric]:
    async with pool.acquire() as conn:
        bus = await checkpoints.get_bus_status(conn)
    retention_s = None
    with suppress(RedisError, OSError):
        async with stream.open_client(redis_url) as redis:
            retention_s = await stream.get_oldest_entry_age_s(redis)
    retention = GaugeMetricFamily("bridge_retention_seconds", "Age of the oldest stream entry.", retention_s)
    return [*bus_metrics(bus), retention]
