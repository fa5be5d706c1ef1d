"""Failover to a streaming replica while the old primary keeps its sessions."""

import asyncio
from pathlib import Path

import asyncpg
import pytest

from runlane.db import listener
from runlane.db.connection import open_pool
from tests.support.servers.postgres import open_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_writers_readers_and_listeners_follow_a_promotion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "PROBE_INTERVAL_S", 0.1)
    received: list[str] = []
    subscribed = asyncio.Event()

    async def is_notified() -> bool:
        await writer.execute("NOTIFY news, 'hello'")
        return bool(received)

    async with (
        open_cluster(tmp_path) as cluster,
        await open_pool(url := cluster.environment()["RUNLANE_DATABASE_URL"], size=2) as writer,
        await open_pool(url, size=1) as reader,
        await open_pool(url, size=1) as subscriber,
        asyncio.TaskGroup() as tasks,
    ):
        task = tasks.create_task(
            listener.listen_forever(subscriber, {"news": received.append}, on_connect=subscribed.set)
        )
        await subscribed.wait()
        await cluster.start_replica()
        await writer.execute("CREATE TABLE notes AS SELECT 'before' AS note")

        await cluster.demote()
        with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
            await writer.execute("INSERT INTO notes VALUES ('during')")
        await cluster.promote()

        await writer.execute("INSERT INTO notes VALUES ('after')")
        await until(lambda: reader.fetchval("SELECT array_agg(note) = '{before,after}' FROM notes"))
        await until(is_notified)
        task.cancel()
