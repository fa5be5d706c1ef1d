"""The bus keeps moving when its leader freezes or Redis is full."""

from datetime import timedelta
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from redis.asyncio import Redis

from api.health.model import CheckLevel
from lanes.relays import outbox
from runlane.bridge.bus import leadership, stream
from runlane.bridge.bus.outbox import assign_sequences
from runlane.db.connection import Pool, open_connection
from runlane.local.doctor.servers import check_redis
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    CAP,
    are_published,
    audited,
    cancelled,
    lane,
    produce,
    publish,
    quick_lanes,
    relay,
    running,
    sequences,
    wait_for_checkpoint,
)
from tests.support.bus.redis_servers import run_server
from tests.support.health import run_check
from tests.support.servers.sources import valkey_server
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def test_frozen_leader_is_reported_replaced_and_fenced(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leadership, "LEASE", timedelta(hours=1))
    async with pool.acquire() as conn:
        frozen, standby = (
            outbox.OutboxRelay(conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP) for _ in range(2)
        )
        await frozen.run_once()
        await produce(pool, [cancelled(workspace_id)])
        assert await standby.run_once() == 0

        await pool.execute("UPDATE bus_state SET leader_until = clock_timestamp()")
        assert (await run_check(settings, "lanes")).level is CheckLevel.FAIL
        assert await standby.run_once() == 1
        assert (await run_check(settings, "lanes")).level is CheckLevel.OK

        await produce(pool, [cancelled(workspace_id)])
        assert [await frozen.run_once() for _ in range(3)] == [0, 0, 0]
        assert await standby.run_once() == 1
    assert await sequences(redis) == [1, 2]


async def test_leader_frozen_in_a_transaction_is_replaced(
    pool: Pool, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leadership, "TRANSACTION_TIMEOUT", timedelta(seconds=1))
    # The frozen connection is not pooled, because a pool's reset would race with the server closing it.
    async with open_connection(settings.database_system_url) as frozen, pool.acquire() as conn:
        await leadership.acquire(frozen, leader := uuid4())
        await frozen.execute("BEGIN")
        assert await assign_sequences(frozen, 1, leader_id=leader)

        await until(lambda: leadership.acquire(conn, uuid4()))
        await until(frozen.is_closed)


@pytest.mark.slow
@pytest.mark.parametrize("headroom", [100_000, -100_000])
async def test_full_redis_is_trimmed_without_losing_events(
    pool: Pool,
    settings: Settings,
    workspace_id: UUID,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    headroom: int,
) -> None:
    async with (
        run_server(str(valkey_server()), tmp_path) as server,
        stream.connect(server.url) as redis,
    ):
        settings = settings.model_copy(update={"redis_url": server.url})
        await publish(pool, settings, [cancelled(workspace_id) for _ in range(1500)])
        await redis.config_set("maxmemory", (await redis.info())["used_memory"] + headroom)
        checks = {check.name for check in await check_redis(settings)}
        await produce(pool, [cancelled(workspace_id) for _ in range(2000)])

        with quick_lanes(monkeypatch):
            async with running(relay(settings)), running(lane(settings)):
                await until(lambda: are_published(pool))
                await wait_for_checkpoint(pool, 3500)

    assert "redis memory" in checks
    assert await audited(pool) == list(range(1, 3501))
