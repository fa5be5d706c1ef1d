"""Exactly-once handling despite lost replies, stalled instances and lost locks."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer import base, unordered
from lanes.consumer.counters import LaneCounters
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.sinks.audit import AuditSink
from lanes.tasks.lane_reports import write_reports
from runlane.bridge.bus import checkpoints
from runlane.bridge.bus.stream import get_pending_summary
from runlane.bridge.events import BusEvent
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    audited,
    cancelled,
    lane,
    produce,
    quick_lanes,
    relay,
    running,
    sequences,
    wait_for_checkpoint,
)
from tests.support.tcp import serve_tcp
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch):
        yield


class ReplyDroppingProxy:
    """A Redis proxy that closes the connection instead of forwarding the first `times` publish replies."""

    def __init__(self, url: str, times: int) -> None:
        self._server = urlsplit(url)
        self.left = times

    @asynccontextmanager
    async def open(self) -> AsyncIterator[str]:
        """Run the proxy and yield its URL."""
        credentials = self._server.netloc.rpartition("@")[0]
        async with serve_tcp(self._serve) as port:
            netloc = f"{credentials}@127.0.0.1:{port}" if credentials else f"127.0.0.1:{port}"
            yield urlunsplit(self._server._replace(netloc=netloc))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection(
            self._server.hostname, self._server.port
        )
        try:
            while request := await reader.read(65_536):
                upstream_writer.write(request)
                reply = await upstream_reader.read(65_536)
                if (b"EVALSHA" in request or b"EXEC" in request) and self.left and not reply.startswith(b"-"):
                    self.left -= 1
                    return
                writer.write(reply)
                await writer.drain()
        finally:
            upstream_writer.close()


@pytest.mark.parametrize("min_transaction_events", [1, 100])
async def test_lost_publish_reply_causes_no_duplicates(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    monkeypatch: pytest.MonkeyPatch,
    min_transaction_events: int,
) -> None:
    monkeypatch.setattr("runlane.bridge.bus.stream.MIN_TRANSACTION_EVENTS", min_transaction_events)
    proxy = ReplyDroppingProxy(settings.redis_url, times=3)

    async with proxy.open() as url:
        proxied = settings.model_copy(update={"redis_url": url})
        async with running(relay(proxied)):
            for _ in range(6):
                await produce(pool, [cancelled(workspace_id) for _ in range(5)])
                await until(lambda: are_published(pool))

    assert proxy.left == 0
    assert await sequences(redis) == list(range(1, 31))


class BlockingSink(AuditSink):
    """An audit sink that blocks in its first call until it is released."""

    def __init__(self) -> None:
        self.is_paused = asyncio.Event()
        self.release = asyncio.Event()
        self.starts = 0

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.starts += 1
        await super().handle(conn, events)
        if not self.is_paused.is_set():
            self.is_paused.set()
            await self.release.wait()


async def publish(pool: Pool, settings: Settings, workspace_id: UUID, count: int) -> None:
    await produce(pool, [cancelled(workspace_id) for _ in range(count)])
    async with running(relay(settings)):
        await until(lambda: are_published(pool))


async def test_stalled_instance_loses_the_lock_without_breaking_order(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(pool, settings, workspace_id, 250)
    paused = BlockingSink()
    monkeypatch.setattr(base, "STALL_TIMEOUT", timedelta(milliseconds=300))

    async with running(lane(settings, paused)):
        await paused.is_paused.wait()
        async with running(lane(settings)):
            await wait_for_checkpoint(pool, 250)
            paused.release.set()
            await publish(pool, settings, workspace_id, 50)
            await wait_for_checkpoint(pool, 300)

    assert await audited(pool) == list(range(1, 301))


async def test_instance_that_loses_its_lock_commits_nothing(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 150)
    evicted = BlockingSink()

    async with running(lane(settings, evicted)):
        await evicted.is_paused.wait()
        await pool.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name ^@ 'runlane-audit '"
        )
        async with running(lane(settings)):
            await wait_for_checkpoint(pool, 150)
            evicted.release.set()
            await publish(pool, settings, workspace_id, 50)
            await wait_for_checkpoint(pool, 200)

    assert await audited(pool) == list(range(1, 201))


async def test_lock_conflicts_and_losses_are_counted_once(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 5)
    evicted, first_counters, second_counters = BlockingSink(), LaneCounters(), LaneCounters()
    urls = (settings.database_system_url, settings.redis_url)
    first, second = (
        LaneConfig(*urls, {"audit": first_counters}),
        LaneConfig(*urls, {"audit": second_counters}),
    )

    async with running(lambda stop: run_lane(evicted, first, stop)):
        await evicted.is_paused.wait()
        async with running(lambda stop: run_lane(AuditSink(), second, stop)):
            await until(lambda: second_counters.counts["lock_conflicts"] > 1)
            await pool.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_locks"
                " WHERE locktype = 'advisory' AND granted AND database ="
                " (SELECT oid FROM pg_database WHERE datname = current_database())"
            )
            evicted.release.set()
            await wait_for_checkpoint(pool, 5)
            await until(lambda: first_counters.counts["locks_lost"])

    for config in (first, second, first):  # A restarted report task must not report the same counts again.
        await write_reports(pool, redis, config.counters)
    async with pool.acquire() as conn:
        (status,) = (await checkpoints.get_bus_status(conn)).lanes
    assert status.lock_conflicts > 1
    assert status.locks_lost == 1


async def test_slow_sink_is_not_run_twice_after_the_retry_delay(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow(BlockingSink):
        is_ordered = False

    monkeypatch.setattr(unordered, "RETRY_DELAY", timedelta(0))
    monkeypatch.setattr(unordered, "RETRY_POLL_INTERVAL", timedelta(0))
    await publish(pool, settings, workspace_id, 5)
    slow, other = Slow(), Slow()

    async with running(lane(settings, slow)):
        await slow.is_paused.wait()
        async with running(lane(settings, other)) as standby:
            await standby.restart()
            slow.release.set()
            await wait_for_checkpoint(pool, 5)

    assert (slow.starts, other.starts) == (1, 0)
    assert await audited(pool) == [1, 2, 3, 4, 5]


async def test_pending_entries_are_counted_if_the_group_exists(redis: Redis) -> None:
    await redis.xgroup_create(names.EVENT_STREAM, "audit", "0", mkstream=True)
    await redis.xadd(names.EVENT_STREAM, {"sequence": "1"})
    await redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"}, count=1)

    assert await get_pending_summary(redis, "missing") == (None, None)
    assert (await get_pending_summary(redis, "audit"))[0] == 1
