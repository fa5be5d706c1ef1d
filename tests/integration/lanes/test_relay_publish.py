"""The relay publishes every committed event exactly once, with consecutive sequence numbers."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import AsyncMock
from uuid import UUID, uuid4

import asyncpg
import pytest
from cloudevents.core.v1.event import CloudEvent
from redis.asyncio import Redis
from redis.exceptions import ConnectionError as RedisConnectionError

from lanes.outages import is_transient
from lanes.relays import outbox as relay_module
from runlane.bridge.bus import outbox
from runlane.bridge.events import Envelope
from runlane.core import names
from runlane.core.errors import UnknownEvent
from runlane.db.connection import Pool, open_pool
from runlane.local.embedded.supervisor import Stack
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    cancelled,
    created,
    entries,
    produce,
    relay,
    running,
    sequences,
)
from tests.support.bus.redis_servers import INSTALLED, RedisServer, run_server
from tests.support.databases import Database
from tests.support.servers.sources import valkey_server
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]


async def published(pool: Pool, redis: Redis, count: int) -> None:
    async def are_there() -> bool:
        return await redis.xlen("oasm:events") >= count and await are_published(pool)

    await until(are_there)


async def test_busy_relay_collects_events_until_enough_are_waiting(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual_interval = relay_module.MAX_INTERVAL
    for name in ("LINGER_PER_EVENT", "MAX_INTERVAL"):
        monkeypatch.setattr(relay_module, name, timedelta(hours=1))
    monkeypatch.setattr(relay_module, "READY_EVENTS", 30)
    await produce(pool, [created(workspace_id) for _ in range(5)])

    async with running(relay(settings)):
        await published(pool, redis, 5)
        await pool.execute(f"NOTIFY {names.OUTBOX_CHANNEL}, 'not a number'")
        await produce(pool, [created(workspace_id) for _ in range(10)])
        await asyncio.sleep(usual_interval.total_seconds())
        assert len(await sequences(redis)) == 5

        await produce(pool, [created(workspace_id) for _ in range(20)])
        await published(pool, redis, 35)


async def test_backlog_of_large_events_is_published_without_pauses(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("LINGER_PER_EVENT", "MAX_INTERVAL"):
        monkeypatch.setattr(relay_module, name, timedelta(hours=1))
    data: dict[str, object] = {"text": "x" * 200_000}
    count = outbox.MAX_READ_LENGTH // 200_000 + 5
    await produce(pool, [created(workspace_id)._replace(data=data) for _ in range(count)])

    async with running(relay(settings)):
        await published(pool, redis, count)


async def test_events_are_published_in_insertion_order(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    jobs = [uuid4() for _ in range(150)]
    await produce(pool, [created(workspace_id, job) for job in jobs])
    await produce(pool, [cancelled(workspace_id, job) for job in jobs])

    async with running(relay(settings)):
        await published(pool, redis, 300)

    stream = await entries(redis)
    assert [int(fields[b"sequence"]) for fields in stream] == list(range(1, 301))
    assert [fields[b"type"] for fields in stream] == [b"job.created"] * 150 + [b"job.cancelled"] * 150
    assert [fields[b"subject"].decode() for fields in stream[:150]] == [f"job/{job}" for job in jobs]


async def test_an_entry_is_a_cloud_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    event = cancelled(workspace_id, reason="asked for")
    await produce(pool, [event])

    async with running(relay(settings)):
        await published(pool, redis, 1)

    (fields,) = await entries(redis)
    text = {name.decode(): value.decode() for name, value in fields.items()}
    data = text.pop("data")
    moment = datetime.fromisoformat(text["time"])
    CloudEvent({**text, "time": moment}, data)
    assert text["id"] == str(event.id)
    assert text["source"] == "oasm://core-api"
    assert text["specversion"] == "1.0"
    assert text["workspaceid"] == str(workspace_id)
    assert text["sequence"] == "00000000000000000001"
    assert text["datacontenttype"] == "application/json"
    assert text["time"].endswith("Z")
    assert abs((datetime.now(UTC) - moment).total_seconds()) < 60


async def test_rolled_back_event_leaves_no_entry_or_gap(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    async with running(relay(settings)):
        async with pool.acquire() as conn:
            transaction = conn.transaction()
            await transaction.start()
            await outbox.insert(conn, [created(workspace_id)])
            await transaction.rollback()
        kept = created(workspace_id)
        await produce(pool, [kept])
        await published(pool, redis, 1)

    assert [fields[b"id"].decode() for fields in await entries(redis)] == [str(kept.id)]
    assert await sequences(redis) == [1]


async def test_a_transaction_that_commits_late_is_published_late(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    late, early = created(workspace_id), created(workspace_id)
    async with running(relay(settings)):
        async with pool.acquire() as conn, conn.transaction():
            await outbox.insert(conn, [late])
            await produce(pool, [early])
            await until(lambda: _is_on_stream(redis, early))
        await published(pool, redis, 2)

    assert [fields[b"id"].decode() for fields in await entries(redis)] == [str(early.id), str(late.id)]
    assert await sequences(redis) == [1, 2]


async def test_open_transaction_does_not_stall_a_relay_that_must_add_a_partition(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox, "PARTITION_DAYS_AHEAD", outbox.PARTITION_DAYS_AHEAD + 1)
    await produce(pool, [created(workspace_id)])

    async with pool.acquire() as backup, backup.transaction():
        await backup.execute("LOCK outbox_batches IN ACCESS SHARE MODE")
        async with running(relay(settings)):
            await published(pool, redis, 1)


async def _is_on_stream(redis: Redis, event: Envelope) -> bool:
    return str(event.id).encode() in [fields[b"id"] for fields in await entries(redis)]


async def test_standby_relay_takes_over_from_the_leader(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    async with running(relay(settings)) as first, running(relay(settings)):
        await produce(pool, [created(workspace_id) for _ in range(700)])
        await published(pool, redis, 700)
        assert await _leaders(pool) == 1
        await first.kill()
        await produce(pool, [created(workspace_id) for _ in range(700)])
        await published(pool, redis, 1400)
        assert await _leaders(pool) == 1

    assert await sequences(redis) == list(range(1, 1401))


async def _leaders(pool: Pool) -> int:
    found: int = await pool.fetchval(
        "SELECT count(*) FROM bus_state b JOIN pg_stat_activity a ON a.pid = b.leader_pid"
    )
    return found


async def test_relay_recovers_from_a_lost_connection(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    async with running(relay(settings)):
        for round_number in range(1, 4):
            await produce(pool, [created(workspace_id) for _ in range(120)])
            await published(pool, redis, 120 * round_number)
            await pool.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE application_name ^@ 'runlane-relay ' AND datname = current_database()"
            )

    assert await sequences(redis) == list(range(1, 361))


@pytest.fixture
async def server(redis_server: str, stack: Stack, tmp_path: Path) -> AsyncIterator[RedisServer]:
    """Run a private, persistent Redis server. The shared one would be restarted automatically."""
    program = str(valkey_server()) if redis_server == stack.urls.redis else INSTALLED
    async with run_server(program, tmp_path, "--appendonly", "yes", "--appendfsync", "always") as own:
        yield own


async def test_events_written_during_a_redis_outage_are_published_afterwards(
    pool: Pool, settings: Settings, workspace_id: UUID, server: RedisServer
) -> None:
    starts = 0

    async def counted(stop: asyncio.Event) -> None:
        nonlocal starts
        starts += 1
        await relay(settings.model_copy(update={"redis_url": server.url}))(stop)

    async with running(counted):
        await produce(pool, [created(workspace_id) for _ in range(100)])
        await until(lambda: are_published(pool))
        before = starts
        await server.kill()
        await produce(pool, [created(workspace_id) for _ in range(100)])
        await until(lambda: starts >= before + 2)  # One lost connection, then one refused reconnect.
        assert not await are_published(pool)
        await server.start()
        await until(lambda: are_published(pool))

    async with Redis.from_url(server.url, protocol=2) as redis:
        assert await sequences(redis) == list(range(1, 201))


async def test_relay_creates_upcoming_partitions(
    pool: Pool, redis: Redis, settings: Settings, database: Database
) -> None:
    owner = await asyncpg.connect(database.owner)
    last = await owner.fetchval(
        "SELECT max(inhrelid::regclass::text) FROM pg_inherits"
        " WHERE inhparent = 'outbox_batches'::regclass AND inhrelid::regclass::text <> 'outbox_default'"
    )
    await owner.execute(f"DROP TABLE {last}")
    await owner.close()

    is_back = "SELECT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = to_regclass($1))"
    async with running(relay(settings)):
        await until(lambda: pool.fetchval(is_back, last))


async def test_outbox_rejects_an_unknown_event_type(pool: Pool, workspace_id: UUID) -> None:
    event = Envelope(uuid4(), "job.invented", workspace_id, "job/x", {})

    with pytest.raises(UnknownEvent, match=r"job\.invented"):
        await produce(pool, [event])
    assert not await pool.fetchval("SELECT count(*) FROM outbox")


async def test_the_api_role_writes_events_of_its_own_workspace_only(
    database: Database, workspace_id: UUID
) -> None:
    async with await open_pool(database.api, size=1) as api, api.acquire() as conn:
        await conn.execute("SELECT set_config('runlane.workspace', $1, false)", str(workspace_id))

        await outbox.insert(conn, [created(workspace_id)])
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await outbox.insert(conn, [created(uuid4())])


def test_only_server_errors_are_transient() -> None:
    assert is_transient(asyncpg.InterfaceError("connection is closed"))
    assert is_transient(TimeoutError())
    assert is_transient(RedisConnectionError())
    assert not is_transient(asyncpg.DataError("bad argument"))
    assert not is_transient(ValueError())


async def test_every_chunk_of_a_batch_is_published_in_one_round(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    mark_published = AsyncMock(wraps=outbox.mark_published)
    monkeypatch.setattr(outbox, "mark_published", mark_published)
    monkeypatch.setattr(relay_module, "PUBLISH_CHUNK_SIZE", 2)
    await produce(pool, [created(workspace_id) for _ in range(5)])

    async with running(relay(settings)):
        await published(pool, redis, 5)

    assert {call.args[1] for call in mark_published.call_args_list} - {0} == {5}
