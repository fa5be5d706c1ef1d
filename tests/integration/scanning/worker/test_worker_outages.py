"""Server outages during a scan neither lose nor repeat jobs."""

import asyncio
from pathlib import Path

import pytest

from runlane.local.embedded.supervisor import Stack
from tests.support.scanner.worker_harness import WorkerHarness, is_false, is_true
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_jobs_survive_api_restart(full_deployment: WorkerHarness) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(3, {"sleep_ms": 3_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))

        await full_deployment.stop_api()
        await full_deployment.start_api()

        assert await full_deployment.wait_for_run(run_id) == "completed"
    assert await full_deployment.attempts(run_id) == {"completed": 3}


async def test_results_are_spooled_during_api_outage(full_deployment: WorkerHarness) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(3, {"sleep_ms": 3_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))

        await full_deployment.stop_api()
        spool = full_deployment.folder / "one" / "spool"
        await until(lambda: is_true(_packages(spool)))
        await full_deployment.start_api()

        assert await full_deployment.wait_for_run(run_id) == "completed"
        await until(lambda: is_false(_packages(spool)))
    assert await full_deployment.attempts(run_id) == {"completed": 3}


async def test_jobs_survive_temporal_restart(full_deployment: WorkerHarness, stack: Stack) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(3, {"sleep_ms": 3_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))

        await stack.wait_for_restart("temporal", stack.kill("temporal"))

        assert await full_deployment.wait_for_run(run_id) == "completed"
    assert await full_deployment.attempts(run_id) == {"completed": 3}


async def test_jobs_survive_database_restart(full_deployment: WorkerHarness, stack: Stack) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(3, {"sleep_ms": 3_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))

        await stack.wait_for_restart("postgres", stack.kill("postgres"))

        assert await full_deployment.wait_for_run(run_id) == "completed"
    assert await full_deployment.attempts(run_id) == {"completed": 3}


async def _packages(folder: Path) -> list[Path]:
    return await asyncio.to_thread(lambda: list(folder.glob("*.result")))
