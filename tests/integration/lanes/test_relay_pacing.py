"""The relay paces itself for active lanes, but not for lanes that are idle or far behind."""

from collections.abc import AsyncIterator
from datetime import timedelta
from itertools import groupby
from uuid import UUID

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from lanes.relays import backpressure
from lanes.relays.backpressure import MAX_LEAD, MIN_CAPACITY, READ_LIMIT
from lanes.relays.outbox import PUBLISH_CHUNK_SIZE, OutboxRelay
from runlane.bridge.bus import outbox, stream
from runlane.db.connection import Connection, Pool
from runlane.workspaces import service as workspace_service
from tests.support.bus.event_bus import CAP, created, produce, sequences

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest_asyncio.fixture
async def neighbor(pool: Pool) -> UUID:
    async with pool.acquire() as conn, conn.transaction():
        return await workspace_service.create_workspace(conn, "neighbour")


@pytest_asyncio.fixture
async def conn(pool: Pool) -> AsyncIterator[Connection]:
    async with pool.acquire() as conn:
        yield conn


async def write(pool: Pool, workspace_id: UUID, count: int) -> None:
    await produce(pool, [created(workspace_id) for _ in range(count)])


class PacingHarness:
    """A manually stepped relay and a lane whose checkpoint the test sets."""

    def __init__(self, conn: Connection, redis: Redis, cap: int = CAP) -> None:
        self._conn = conn
        self._relay = OutboxRelay(conn, stream.StreamPublisher(redis, cap=cap), cap=cap)

    async def set_checkpoint(
        self, last_seq: int, *, seconds_ago: float = 0, read_seq: int | None = None
    ) -> None:
        await self._conn.execute(
            "INSERT INTO lane_checkpoints (lane, last_seq, read_seq, heartbeat_at, updated_at)"
            " VALUES ('audit', $1, $2, clock_timestamp(), clock_timestamp() - make_interval(secs => $3))"
            " ON CONFLICT (lane) DO UPDATE SET last_seq = excluded.last_seq, read_seq = excluded.read_seq,"
            "   updated_at = excluded.updated_at",
            last_seq,
            last_seq if read_seq is None else read_seq,
            seconds_ago,
        )

    async def run(self) -> None:
        while await self._relay.run_once():
            pass


@pytest.fixture
def unbounded_pacing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the relay wait for active lanes for the whole test."""
    monkeypatch.setattr(backpressure, "MAX_PACE_TIME", timedelta(hours=1))
    monkeypatch.setattr(outbox, "LANE_ACTIVE_WITHIN", timedelta(hours=1))


@pytest.mark.usefixtures("unbounded_pacing")
async def test_stream_stays_close_to_active_lanes(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, neighbor: UUID
) -> None:
    await write(pool, workspace_id, 2 * MAX_LEAD)
    harness = PacingHarness(conn, redis)
    await harness.set_checkpoint(0)
    await harness.run()
    waiting = (await sequences(redis))[-1]
    assert MAX_LEAD - MIN_CAPACITY < waiting <= MAX_LEAD

    await write(pool, neighbor, 1)
    await harness.set_checkpoint(MIN_CAPACITY + waiting - MAX_LEAD)
    await harness.run()

    events = await outbox.read(conn, waiting + 1, 2 * MAX_LEAD, READ_LIMIT)
    assert events[-1].sequence >= MAX_LEAD + PUBLISH_CHUNK_SIZE
    assert neighbor in {event.envelope.workspace_id for event in events[:2]}


async def test_relay_does_not_wait_for_an_inactive_lane(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID
) -> None:
    await write(pool, workspace_id, 2 * MAX_LEAD)
    harness = PacingHarness(conn, redis)
    await harness.set_checkpoint(0, seconds_ago=outbox.LANE_ACTIVE_WITHIN.total_seconds() + 60)

    await harness.run()

    assert await sequences(redis) == list(range(1, 2 * MAX_LEAD + 1))


async def test_wait_for_a_slow_lane_is_bounded(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "MAX_PACE_TIME", timedelta(0))
    await write(pool, workspace_id, 2 * MAX_LEAD)
    harness = PacingHarness(conn, redis)
    await harness.set_checkpoint(1)

    await harness.run()

    assert await sequences(redis) == list(range(1, 2 * MAX_LEAD + 1))


@pytest.mark.usefixtures("unbounded_pacing")
async def test_a_small_stream_is_paced_within_its_cap(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID
) -> None:
    await write(pool, workspace_id, 500)
    harness = PacingHarness(conn, redis, cap=200)
    await harness.set_checkpoint(0)

    await harness.run()

    assert (await sequences(redis))[-1] == 160
    assert [size for size, _ in groupby(await sequences(redis))] == list(range(1, 161))


@pytest.mark.usefixtures("unbounded_pacing")
async def test_pacing_follows_the_read_position_of_a_retrying_lane(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID
) -> None:
    """The checkpoint stays before a failing event for the 2.5 minutes that its retries take."""
    await write(pool, workspace_id, MAX_LEAD + 100)
    harness = PacingHarness(conn, redis)
    await harness.set_checkpoint(1, read_seq=MAX_LEAD)

    await harness.run()

    assert (await sequences(redis))[-1] == MAX_LEAD + 100


@pytest.mark.usefixtures("unbounded_pacing")
async def test_lane_far_behind_does_not_slow_the_relay(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "MAX_LEAD", 100)
    monkeypatch.setattr(backpressure, "MAX_PACED_LAG", 400)
    await write(pool, workspace_id, 1_000)
    await PacingHarness(conn, redis).run()
    await conn.execute("UPDATE bus_state SET leader_id = NULL")
    harness = PacingHarness(conn, redis)
    await harness.set_checkpoint(200)
    await write(pool, workspace_id, 300)

    await harness.run()

    assert (await sequences(redis))[-1] == 1_300


@pytest.mark.usefixtures("unbounded_pacing")
async def test_refilling_a_lost_stream_is_not_paced(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The order of sequenced events is fixed, so delaying them would not improve fairness."""
    monkeypatch.setattr(backpressure, "MAX_LEAD", 100)
    await write(pool, workspace_id, 1_000)
    await PacingHarness(conn, redis).run()
    await conn.execute("UPDATE bus_state SET leader_id = NULL")
    await redis.flushdb()
    harness = PacingHarness(conn, redis)
    await harness.set_checkpoint(1)

    await harness.run()

    assert await sequences(redis) == list(range(2, 1_001))
