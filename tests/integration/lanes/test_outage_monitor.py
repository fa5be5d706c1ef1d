"""The outage monitor records when a server is unavailable."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from lanes.tasks.outage_monitor import run_outage_monitor
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.integration

OPEN = "SELECT count(*) = 1 FROM outages WHERE server = 'temporal' AND ended_at IS NULL"
ENDED = "SELECT count(*) = 1 FROM outages WHERE server = 'temporal' AND ended_at > started_at"


@asynccontextmanager
async def forwarded(port: int, address: str) -> AsyncIterator[None]:
    """Forward connections from a local port to another address."""
    host, _, target = address.rpartition(":")

    async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(host, int(target))
        await asyncio.gather(pipe(reader, far_writer), pipe(far_reader, writer), return_exceptions=True)

    server = await asyncio.start_server(serve, "127.0.0.1", port)
    try:
        yield
    finally:
        server.close()


async def test_start_and_end_of_a_temporal_outage_are_recorded(settings: Settings, pool: Pool) -> None:
    port = free_port()
    stop = asyncio.Event()
    proxied = settings.model_copy(update={"temporal_address": f"127.0.0.1:{port}"})
    monitor = asyncio.create_task(run_outage_monitor(proxied, stop))

    await until(lambda: pool.fetchval(OPEN))
    async with forwarded(port, settings.temporal_address):
        await until(lambda: pool.fetchval(ENDED))
        stop.set()
        await monitor

    assert await pool.fetchval("SELECT count(*) FROM outages") == 1
