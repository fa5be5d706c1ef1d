"""Result staging, both inline and through the bucket."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from uuid import UUID

import pytest

from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.processes.temporal_workers import run_core, run_results
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.settings import Settings
from tests.support.factories import insert_target
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness
from tests.support.tcp import serve_tcp
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@asynccontextmanager
async def core_without_results(settings: Settings) -> AsyncIterator[None]:
    """Run without the result worker, so that results stay staged."""
    stop = asyncio.Event()
    tasks = [asyncio.create_task(run_core(settings, stop))]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)


@asynccontextmanager
async def results(settings: Settings) -> AsyncIterator[None]:
    stop = asyncio.Event()
    task = asyncio.create_task(run_results(settings, stop))
    try:
        yield
    finally:
        stop.set()
        await task


@asynccontextmanager
async def listening() -> AsyncIterator[int]:
    """Listen on a loopback port and yield its number."""
    async with serve_tcp(lambda _reader, _writer: asyncio.sleep(0)) as port:
        yield port


async def scan(harness: WorkerHarness, port: int) -> UUID:
    """Start a run that scans one loopback port."""
    definition = parse_definition(
        {"name": "test", "jobs": {"ports": {"run": "portprobe", "config": {"ports": str(port)}}}}
    )
    async with harness.pool.acquire() as conn, conn.transaction():
        target_id = await insert_target(conn, harness.workspace_id, "ip", "127.0.0.1")
        started = await start_run(
            conn, StartRun(harness.workspace_id, definition, ScanOptions([target_id]), "test")
        )
        await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
    return started.run_id


@pytest.mark.parametrize(
    ("inline_bytes", "is_object"), [(65_536, False), (0, True)], ids=["inline", "object"]
)
@pytest.mark.slow
async def test_inline_limit_decides_where_result_is_staged(
    settings: Settings, pool: Pool, tmp_path: Path, inline_bytes: int, is_object: bool
) -> None:
    storage = Storage(settings.storage)
    changed = settings.model_copy(update={"max_inline_result_bytes": inline_bytes})
    async with AsyncExitStack() as running:
        harness = await running.enter_async_context(open_worker_harness(changed, pool, tmp_path))
        await running.enter_async_context(core_without_results(harness.settings))
        port = await running.enter_async_context(listening())
        await running.enter_async_context(harness.scan_worker())
        run_id = await scan(harness, port)
        await until(lambda: pool.fetchval("SELECT EXISTS (SELECT FROM job_results)"))
        staged = await pool.fetchrow("SELECT object_key IS NOT NULL, body IS NULL FROM job_results")
        objects = await storage.keys(f"{harness.workspace_id}/")
        await running.enter_async_context(results(harness.settings))

        status = await harness.wait_for_run(run_id)

    assert tuple(staged or ()) == (is_object, is_object)
    assert len(objects) == is_object
    assert status == "completed"
    assert await pool.fetchval("SELECT port FROM asset_services") == port
    assert await pool.fetchval("SELECT count(*) FROM job_results") == 0
    assert await storage.keys(f"{harness.workspace_id}/") == []
