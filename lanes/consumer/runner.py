"""The entry point of a lane, which opens its connections and runs its loop."""

import asyncio
from dataclasses import dataclass, field

from lanes.consumer import base
from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.sink import Sink
from lanes.consumer.unordered import UnorderedConsumer
from lanes.publish_cache import PublishCache
from runlane.bridge.bus import checkpoints, stream
from runlane.db import connection


@dataclass(frozen=True, slots=True)
class LaneConfig:
    database_url: str
    redis_url: str
    counters: dict[str, LaneCounters] = field(default_factory=dict)
    cache: PublishCache = field(default_factory=PublishCache)


async def run_lane(sink: Sink, config: LaneConfig, stop: asyncio.Event) -> None:
    """Run one lane until `stop` is set.

    An outage of PostgreSQL or Redis raises an exception, so that the caller can restart the lane.
    """
    try:
        async with (
            stream.open_client(config.redis_url, block_s=base.IDLE_WAIT.total_seconds()) as redis,
            await connection.open_pool(config.database_url, size=1, name=f"runlane-{sink.lane}") as pool,
            pool.acquire() as conn,
        ):
            await checkpoints.set_stall_timeout(conn, base.STALL_TIMEOUT)
            await checkpoints.ensure(conn, sink.lane, from_oldest=sink.from_oldest)
            consumer = OrderedConsumer if sink.is_ordered else UnorderedConsumer
            counters = config.counters.setdefault(sink.lane, LaneCounters())
            await consumer(sink, conn, redis, counters, config.cache).run(stop)
    finally:
        # The lane may have stalled on a cached event. Only attempts on a pending entry are counted.
        config.cache.clear()
