"""The relay paces itself for active lanes, but not for lanes that are idle or far behind."""

from collections.abc import AsyncIterator
from datetime import timedelta
from itertools import groupby
from uuid import UUID

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from lanes.relays import backpressure
from lanes.relays.backpressure import AHEAD, READ_LIMIT
from lanes.relays.outbox import CALL_LIMIT, Relay
from runlane.bus import outbox, stream
from runlane.db.connection import Connection, Pool
from runlane.workspaces import service as workspace_service
from tests.support.bus.event_bus import CAP, created, produce, sequences

pytestmark = pytest.mark.integration


@pytest_asyncio.fixture
async def neighbour(pool: Pool) -> UUID:
    async with pool.acquire() as conn, conn.transaction():
        return await workspace_service.create_workspace(conn, "neighbour")


@pytest_asyncio.fixture
async def conn(pool: Pool) -> AsyncIterator[Connection]:
    async with pool.acquire() as conn:
        yield conn


async def write(pool: Pool, workspace_id: UUID, count: int) -> None:
    await produce(pool, [created(workspace_id) for _ in range(count)])


class Paced:
    """A manually stepped relay and a lane whose checkpoint the test sets."""

    def __init__(self, conn: Connection, redis: Redis, cap: int = CAP) -> None:
        self._conn = conn
        self._relay = Relay(conn, stream.Publisher(redis, cap=cap), cap=cap)

    async def lane_is_at(self, last_seq: int, *, seconds_ago: float = 0, read_seq: int | None = None) -> None:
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
        while await self._relay.turn():
            pass


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the relay wait for active lanes for the whole test."""
    monkeypatch.setattr(backpressure, "LONGEST_PACE", timedelta(hours=1))
    monkeypatch.setattr(outbox, "MOVES_WITHIN", timedelta(hours=1))


@pytest.mark.usefixtures("patient")
async def test_stream_stays_close_to_active_lanes(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, neighbour: UUID
) -> None:
    await write(pool, workspace_id, 2 * AHEAD)
    paced = Paced(conn, redis)
    await paced.lane_is_at(0)
    await paced.run()
    waiting = (await sequences(redis))[-1]
    assert AHEAD <= waiting < AHEAD + READ_LIMIT

    await write(pool, neighbour, 1)
    await paced.lane_is_at(CALL_LIMIT + waiting - AHEAD)
    await paced.run()

    events = await outbox.read(conn, waiting + 1, 2 * AHEAD, READ_LIMIT)
    assert events[-1].sequence >= AHEAD + CALL_LIMIT
    assert neighbour in {event.envelope.workspace_id for event in events[:2]}


@pytest.mark.slow
async def test_relay_does_not_wait_for_an_inactive_lane(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID
) -> None:
    await write(pool, workspace_id, 2 * AHEAD)
    paced = Paced(conn, redis)
    await paced.lane_is_at(0, seconds_ago=outbox.MOVES_WITHIN.total_seconds() + 60)

    await paced.run()

    assert await sequences(redis) == list(range(1, 2 * AHEAD + 1))


@pytest.mark.slow
async def test_wait_for_a_slow_lane_is_bounded(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "LONGEST_PACE", timedelta(0))
    await write(pool, workspace_id, 2 * AHEAD)
    paced = Paced(conn, redis)
    await paced.lane_is_at(1)

    await paced.run()

    assert await sequences(redis) == list(range(1, 2 * AHEAD + 1))


@pytest.mark.usefixtures("patient")
async def test_a_small_stream_is_paced_within_its_cap(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID
) -> None:
    await write(pool, workspace_id, 500)
    paced = Paced(conn, redis, cap=200)
    await paced.lane_is_at(0)

    await paced.run()

    assert (await sequences(redis))[-1] == 160
    assert [size for size, _ in groupby(await sequences(redis))] == list(range(1, 161))


@pytest.mark.usefixtures("patient")
async def test_pacing_follows_the_read_position_of_a_retrying_lane(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID
) -> None:
    """The checkpoint stays before a failing event for the 2.5 minutes that its retries take."""
    await write(pool, workspace_id, AHEAD + 100)
    paced = Paced(conn, redis)
    await paced.lane_is_at(1, read_seq=AHEAD)

    await paced.run()

    assert (await sequences(redis))[-1] == AHEAD + 100


@pytest.mark.usefixtures("patient")
async def test_lane_far_behind_does_not_slow_the_relay(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "AHEAD", 100)
    monkeypatch.setattr(backpressure, "FAR", 400)
    await write(pool, workspace_id, 1_000)
    await Paced(conn, redis).run()
    paced = Paced(conn, redis)
    await paced.lane_is_at(200)
    await write(pool, workspace_id, 300)

    await paced.run()

    assert (await sequences(redis))[-1] == 1_300


@pytest.mark.usefixtures("patient")
async def test_refilling_a_lost_stream_is_not_paced(
    pool: Pool, conn: Connection, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The order of sequenced events is fixed, so delaying them would not improve fairness."""
    monkeypatch.setattr(backpressure, "AHEAD", 100)
    await write(pool, workspace_id, 1_000)
    await Paced(conn, redis).run()
    await redis.flushdb()
    paced = Paced(conn, redis)
    await paced.lane_is_at(1)

    await paced.run()

    assert await sequences(redis) == list(range(2, 1_001))
