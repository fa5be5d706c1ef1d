"""The outage monitor records when a server is unavailable."""

import asyncio

import pytest

from lanes.tasks.outage_monitor import run_outage_monitor
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.ports import free_port
from tests.support.tcp import serve_proxy
from tests.support.waiting import until

pytestmark = pytest.mark.integration

OPEN = "SELECT count(*) = 1 FROM outages WHERE server = 'temporal' AND ended_at IS NULL"
ENDED = "SELECT count(*) = 1 FROM outages WHERE server = 'temporal' AND ended_at > started_at"


async def test_start_and_end_of_a_temporal_outage_are_recorded(settings: Settings, pool: Pool) -> None:
    port = free_port()
    stop = asyncio.Event()
    proxied = settings.model_copy(update={"temporal_address": f"127.0.0.1:{port}"})
    monitor = asyncio.create_task(run_outage_monitor(proxied, stop))

    await until(lambda: pool.fetchval(OPEN))
    host, _, temporal_port = settings.temporal_address.rpartition(":")
    async with serve_proxy(host, int(temporal_port), port=port):
        await until(lambda: pool.fetchval(ENDED))
        stop.set()
        await monitor

    assert await pool.fetchval("SELECT count(*) FROM outages") == 1
