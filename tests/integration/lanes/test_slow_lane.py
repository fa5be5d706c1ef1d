"""A slow lane delays no other, and catches up from the outbox."""

from collections.abc import AsyncIterator, Sequence
from uuid import UUID

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from lanes.consumer.base import LaneConsumer
from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.sink import Sink
from lanes.consumer.unordered import UnorderedConsumer
from lanes.relays.outbox import OutboxRelay
from runlane.bridge.bus import checkpoints, stream
from runlane.bridge.events import BusEvent, Lane
from runlane.db.connection import Connection, Pool
from runlane.maintenance import retention
from tests.support.bus.event_bus import cancelled, produce, sequences

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("kind", [OrderedConsumer, UnorderedConsumer])]

CAP = 10
BURST = 250
"""Enough to trim every earlier entry, although Redis trims in blocks of up to 100."""

MAX_ITERATIONS = 50


class RecordingSink(Sink):
    def __init__(self, lane: Lane, batch_limit: int) -> None:
        self.lane = lane
        self.batch_limit = batch_limit
        self.handled: list[int] = []

    def accepts(self, event_type: str) -> bool:
        return event_type == "job.cancelled"

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        return min(len(events), self.batch_limit)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.handled += [event.sequence for event in events]


class Bus:
    """A short stream with a slow and a fast lane, all stepped by the test."""

    def __init__(self, pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID) -> None:
        self._pool, self._conn, self._redis, self._workspace_id = pool, conn, redis, workspace_id
        self.slow = RecordingSink(Lane.PROJECTION, batch_limit=2)
        self.fast = RecordingSink(Lane.AUDIT, batch_limit=BURST)
        self.published: list[int] = []

    async def start(self, kind: type[LaneConsumer], sink: Sink) -> LaneConsumer:
        await checkpoints.ensure(self._conn, sink.lane, from_oldest=True)
        await stream.LaneReader(self._redis, sink.lane).ensure_group()
        return kind(sink, self._conn, self._redis, LaneCounters())

    async def publish_burst(self) -> None:
        """Publish in one iteration of a relay that has just been restarted."""
        await produce(self._pool, [cancelled(self._workspace_id) for _ in range(BURST)])
        await self._conn.execute("UPDATE bus_state SET leader_id = NULL")
        assert await OutboxRelay(self._conn, stream.StreamPublisher(self._redis, cap=CAP), cap=CAP).run_once()
        self.published = list(range(1, len(self.published) + BURST + 1))

    async def catch_up(self, consumer: LaneConsumer, sink: RecordingSink) -> None:
        sink.batch_limit = BURST
        for _ in range(MAX_ITERATIONS):
            await consumer.run_once()
            if self.published[-1] in sink.handled:
                break
        assert sink.handled == self.published


@pytest_asyncio.fixture
async def bus(pool: Pool, redis: Redis, workspace_id: UUID) -> AsyncIterator[Bus]:
    async with pool.acquire() as conn:
        yield Bus(pool, conn, redis, workspace_id)


async def test_other_lanes_finish_first_and_the_slow_one_loses_nothing(
    bus: Bus, redis: Redis, kind: type[LaneConsumer]
) -> None:
    slow, fast = await bus.start(kind, bus.slow), await bus.start(OrderedConsumer, bus.fast)
    for _ in range(3):
        await bus.publish_burst()
        await slow.run_once()
        await bus.catch_up(fast, bus.fast)

    assert len(bus.slow.handled) + 1 < (await sequences(redis))[0]
    await bus.catch_up(slow, bus.slow)


async def test_slow_lane_advances_while_everything_that_it_reads_is_trimmed(
    bus: Bus, kind: type[LaneConsumer]
) -> None:
    slow = await bus.start(kind, bus.slow)
    for _ in range(6):
        await bus.publish_burst()
        await slow.run_once()

    assert bus.slow.handled[:6] == [1, 2, 3, 4, 5, 6]


async def test_slow_lane_survives_its_restart_and_the_loss_of_the_stream(
    bus: Bus, redis: Redis, kind: type[LaneConsumer]
) -> None:
    slow = await bus.start(kind, bus.slow)
    await bus.publish_burst()
    for _ in range(2):
        await slow.run_once()
    await redis.flushdb()
    await bus.publish_burst()

    await bus.catch_up(await bus.start(kind, bus.slow), bus.slow)


async def test_retention_deletes_only_what_the_slow_lane_has_handled(
    bus: Bus, pool: Pool, kind: type[LaneConsumer]
) -> None:
    slow = await bus.start(kind, bus.slow)
    await bus.publish_burst()
    await pool.execute("UPDATE outbox_batches SET created_at = created_at - interval '30 days'")
    bus.slow.batch_limit = 120  # One row of the outbox and a part of the next.
    while not bus.slow.handled:
        await slow.run_once()

    async with pool.acquire() as conn:
        assert await retention.prune_default_partition(conn, limit=100) == 1

    await bus.catch_up(slow, bus.slow)
