"""Drives a lane: opens its connections, and turns in the way its sink wants."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from lanes.consumer import base
from lanes.consumer.base import LaneLoop, open_bus
from lanes.consumer.counters import Tallies
from lanes.consumer.ordered import OrderedLoop
from lanes.consumer.sink import Sink
from lanes.consumer.unordered import UnorderedLoop
from runlane.bus import checkpoints, stream
from runlane.db import connection


@dataclass(frozen=True, slots=True)
class LaneConfig:
    """Where a lane reads and writes."""

    database_url: str
    redis_url: str
    tallies: Tallies = field(default_factory=Tallies)
    """Where it counts what it does."""


async def run_lane(sink: Sink, config: LaneConfig, stop: asyncio.Event) -> None:
    """Drives the lane until `stop`, or until a server goes away: then it raises and is to be run again."""
    async with _open(sink, config) as loop:
        await loop.run(stop)


@asynccontextmanager
async def _open(sink: Sink, config: LaneConfig) -> AsyncIterator[LaneLoop]:
    redis = stream.connect(config.redis_url, block_s=base.BLOCK.total_seconds())
    try:
        source = await connection.open_pool(config.database_url, size=1, name=f"runlane-{sink.lane}")
        async with source, source.acquire() as conn:
            await checkpoints.bound_turns(conn, base.PAUSED)
            await checkpoints.ensure(conn, sink.lane, from_oldest=sink.from_oldest)
            kind = OrderedLoop if sink.is_ordered else UnorderedLoop
            yield kind(sink, conn, open_bus(redis, sink.lane), config.tallies.of(sink.lane))
    finally:
        await redis.aclose()
