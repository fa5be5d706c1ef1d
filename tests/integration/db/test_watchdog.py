"""Pools replace connections that are read-only or were silently dropped."""

import asyncio
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

import asyncpg
import pytest

from runlane.db import connection, listener, watchdog
from runlane.db.connection import Pool, open_pool
from runlane.db.errors import DRIVER_ERRORS, is_unavailable
from tests.support.databases import Database
from tests.support.link import Link
from tests.support.waiting import until

WRITE = "UPDATE bus_state SET epoch = epoch"


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "COMMAND_TIMEOUT_S", 3600)  # No test may pass by reaching it.
    monkeypatch.setattr(watchdog, "CHECK_AFTER_S", 0.2)
    monkeypatch.setattr(watchdog, "CLEANUP_TIMEOUT_S", 1)
    monkeypatch.setattr(watchdog, "READ_ONLY_LIFETIME_S", 0.05)
    monkeypatch.setattr(listener, "PROBE_INTERVAL_S", 0.05)


@pytest.fixture
async def link(database: Database) -> AsyncIterator[Link]:
    async with Link.to("127.0.0.1", urlsplit(database.system).port or 0) as opened:
        yield opened


@pytest.fixture
async def linked(database: Database, link: Link) -> AsyncIterator[Pool]:
    url = database.system.replace(f":{urlsplit(database.system).port}/", f":{link.port}/")
    async with await open_pool(url, size=2, name="linked") as opened:
        yield opened


async def test_rejected_write_replaces_every_connection(linked: Pool) -> None:
    async with linked.acquire() as first, linked.acquire() as second:
        for conn in (first, second):
            await conn.execute("SET default_transaction_read_only = on")
        with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
            await first.execute(WRITE)

    assert list(await asyncio.gather(linked.execute(WRITE), linked.execute(WRITE))) == ["UPDATE 1"] * 2


async def test_pool_that_only_reads_leaves_a_read_only_server(linked: Pool) -> None:
    await linked.execute("SET default_transaction_read_only = on")

    await until(lambda: linked.fetchval("SELECT current_setting('transaction_read_only') = 'off'"))


async def test_dropped_connection_fails_and_releases_its_locks(linked: Pool, link: Link) -> None:
    async def write() -> None:
        async with linked.acquire() as conn, conn.transaction():
            await conn.execute(WRITE)
            link.drop_silently()
            await conn.fetchval("SELECT 1")

    with pytest.raises(DRIVER_ERRORS) as raised:
        await write()

    assert is_unavailable(raised.value)
    assert await linked.execute(WRITE) == "UPDATE 1"


async def test_slow_statement_is_left_alone(linked: Pool) -> None:
    assert await linked.fetchval("SELECT 1 FROM pg_sleep(3)") == 1


async def test_timeout_and_close_do_not_wait_for_an_unreachable_server(linked: Pool, link: Link) -> None:
    link.cut()

    with pytest.raises(TimeoutError):
        await linked.execute(WRITE, timeout=0.05)
    await linked.close()

    assert linked.get_size() == 0


async def test_listener_subscribes_again_after_a_silent_drop(linked: Pool, link: Link, pool: Pool) -> None:
    received: list[str] = []
    connected = asyncio.Semaphore(0)
    task = asyncio.create_task(
        listener.listen_forever(linked, {"news": received.append}, on_connect=connected.release)
    )
    try:
        await connected.acquire()
        link.drop_silently()
        await connected.acquire()
        await pool.execute("NOTIFY news, 'hello'")
        await until(lambda: received == ["hello"])
    finally:
        task.cancel()
        await asyncio.wait([task])
