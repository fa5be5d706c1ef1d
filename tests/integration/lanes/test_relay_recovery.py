"""The relay refills the stream after Redis or PostgreSQL loses data or is restored."""

from uuid import UUID

import pytest
from redis.asyncio import Redis

from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    created,
    entries,
    entry_ids,
    produce,
    relay,
    running,
    sequences,
)
from tests.support.bus.outbox_edits import on_event_rows
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.slow]


async def publish(pool: Pool, settings: Settings, workspace_id: UUID, count: int) -> None:
    """Publish `count` events with a relay that stops afterwards."""
    await produce(pool, [created(workspace_id) for _ in range(count)])
    async with running(relay(settings)):
        await until(lambda: are_published(pool))


async def set_checkpoint(pool: Pool, last_seq: int, *, seconds_ago: int = 0, lane: str = "audit") -> None:
    """Set a lane's checkpoint and the age of its heartbeat."""
    await pool.execute(
        "INSERT INTO lane_checkpoints (lane, last_seq, heartbeat_at)"
        " VALUES ($1, $2, clock_timestamp() - make_interval(secs => $3))"
        " ON CONFLICT (lane) DO UPDATE SET last_seq = excluded.last_seq, "
        "heartbeat_at = excluded.heartbeat_at",
        lane,
        last_seq,
        seconds_ago,
    )


async def wait_for_stream_end(redis: Redis, last: int) -> None:
    async def has_it() -> bool:
        found = await sequences(redis)
        return bool(found) and found[-1] == last

    await until(has_it)


async def epoch(pool: Pool) -> int:
    number: int = await pool.fetchval("SELECT epoch FROM bus_state")
    return number


@pytest.mark.core
async def test_flushed_stream_restarts_after_the_slowest_live_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 50)
    await set_checkpoint(pool, 30)
    await set_checkpoint(pool, 40, lane="other")
    async with running(relay(settings)):
        await redis.flushdb()
        await wait_for_stream_end(redis, 50)

    assert await sequences(redis) == list(range(31, 51))
    assert await epoch(pool) == 2
    assert await pool.fetchval("SELECT base_seq FROM bus_state") == 31


async def test_unread_lost_stream_is_refilled_from_the_start(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 50)
    await set_checkpoint(pool, 0)
    await redis.delete(names.EVENT_STREAM)

    async with running(relay(settings)):
        await wait_for_stream_end(redis, 50)

    assert await sequences(redis) == list(range(1, 51))


async def test_fully_handled_stream_restarts_at_the_next_sequence(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 50)
    await set_checkpoint(pool, 50)
    await redis.flushdb()

    async with running(relay(settings)):
        await produce(pool, [created(workspace_id)])
        await wait_for_stream_end(redis, 51)

    assert await sequences(redis) == [51]


@pytest.mark.core
async def test_lost_tail_is_republished(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 120)
    ids_before = [fields[b"id"] for fields in await entries(redis)]
    async with running(relay(settings)):
        await redis.xdel(names.EVENT_STREAM, *(await entry_ids(redis))[-70:])
        await wait_for_stream_end(redis, 120)

    assert await sequences(redis) == list(range(1, 121))
    assert [fields[b"id"] for fields in await entries(redis)] == ids_before
    assert await epoch(pool) == 1


@pytest.mark.core
async def test_stream_ahead_of_a_restored_database_is_recreated(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 50)
    await pool.execute(on_event_rows("DELETE FROM outbox WHERE bus_seq > 20"))
    await pool.execute("UPDATE bus_state SET last_seq = 20")
    await set_checkpoint(pool, 10)
    await produce(pool, [created(workspace_id)])

    async with running(relay(settings)):
        await wait_for_stream_end(redis, 21)

    assert await sequences(redis) == list(range(11, 22))


@pytest.mark.core
async def test_stream_with_different_event_ids_is_recreated(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 50)
    await pool.execute(on_event_rows("UPDATE outbox SET event_id = uuidv7()"))
    await set_checkpoint(pool, 0)

    async with running(relay(settings)):
        await until(lambda: _has_the_ids_of_the_outbox(pool, redis))

    assert await sequences(redis) == list(range(1, 51))


async def _has_the_ids_of_the_outbox(pool: Pool, redis: Redis) -> bool:
    rows = await pool.fetch("SELECT event_id FROM outbox ORDER BY bus_seq")
    return [fields[b"id"].decode() for fields in await entries(redis)] == [
        str(row["event_id"]) for row in rows
    ]


async def test_stream_older_than_the_outbox_is_recreated(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 50)
    await redis.xdel(names.EVENT_STREAM, *(await entry_ids(redis))[10:])
    await pool.execute(on_event_rows("DELETE FROM outbox WHERE bus_seq <= 30"))
    await set_checkpoint(pool, 30)

    async with running(relay(settings)):
        await wait_for_stream_end(redis, 50)

    assert await sequences(redis) == list(range(31, 51))


async def test_refill_ignores_a_lane_beyond_the_lag_limit(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 300)
    await set_checkpoint(pool, 5)
    await set_checkpoint(pool, 290, lane="other")
    await redis.flushdb()

    async with running(relay(settings, cap=100)):
        await wait_for_stream_end(redis, 300)

    assert await sequences(redis) == list(range(291, 301))
