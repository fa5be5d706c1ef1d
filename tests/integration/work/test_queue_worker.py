"""The complete queue worker against real PostgreSQL and Temporal servers."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest
import pytest_asyncio
from temporalio.client import Client, WorkflowExecutionStatus

from runlane.core import names
from runlane.db.connection import encode_json
from runlane.queue_worker import run_queue_worker
from runlane.settings import Settings
from runlane.worker import connect_temporal, run_core
from tests.support.paths import ROOT
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration

APP = {
    "work_apps": "tests.support.work.sample_handlers,tests.support.work.ordinary_tasks",
    "work_app_dir": ROOT,
    "work_python": sys.executable,
}


@pytest_asyncio.fixture
async def core(settings: Settings) -> AsyncIterator[Client]:
    """Run the workflow worker and yield a Temporal client."""
    stop = asyncio.Event()
    running = asyncio.create_task(run_core(settings, stop))
    yield await connect_temporal(settings)
    stop.set()
    await running


@asynccontextmanager
async def queue_worker(settings: Settings, **changes: object) -> AsyncIterator[None]:
    """Run a queue worker in this process."""
    stop = asyncio.Event()
    values = {"work_slots": 2, "work_extraction_slots": 1, "work_drain_timeout_s": 0.0} | APP | changes
    running = asyncio.create_task(run_queue_worker(settings.model_copy(update=values), stop))
    try:
        yield
    finally:
        stop.set()
        await running


@asynccontextmanager
async def worker_process(settings: Settings) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a queue worker as a subprocess, through the CLI."""
    environment = {
        "RUNLANE_DATABASE_SYSTEM_URL": settings.database_system_url,
        "RUNLANE_TEMPORAL_ADDRESS": settings.temporal_address,
        "RUNLANE_STATE_DIR": str(settings.state_dir),
        "RUNLANE_WORK_SLOTS": "3",
        "RUNLANE_WORK_EXTRACTION_SLOTS": "1",
        "RUNLANE_WORK_DRAIN_TIMEOUT_S": "0",
    } | {f"RUNLANE_{name.upper()}": str(value) for name, value in APP.items()}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "runlane.cli", "worker", "queue"), env=os.environ | environment
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def last_execution(client: Client, lane: str) -> tuple[str, int]:
    """Wait for a lane's workflow to complete, and return its run id and history length."""
    handle = client.get_workflow_handle(names.work_lane_workflow_id(lane))

    async def has_ended() -> bool:
        return (await handle.describe()).status is not WorkflowExecutionStatus.RUNNING

    await until(has_ended)
    found = await handle.describe()
    assert found.status is WorkflowExecutionStatus.COMPLETED
    return str(found.run_id), found.history_length


async def test_worker_completes_immediate_and_delayed_items_in_both_lanes(
    work_runner: RunnerHarness, settings: Settings, core: Client
) -> None:
    early = [await work_runner.enqueue("succeed"), await work_runner.enqueue("succeed", kind="read")]
    async with queue_worker(settings):
        later = [
            await work_runner.enqueue("succeed"),
            await work_runner.enqueue("succeed", delay=timedelta(seconds=1)),
        ]
        follows = await work_runner.enqueue("follow", after=(later[1],))
        for item in [*early, *later, follows]:
            await work_runner.wait_for_status(item, "done")

        async def all_done() -> bool:
            return not await work_runner.pool.fetchval(
                "SELECT count(*) FROM work_items WHERE status <> 'done'"
            )

        await until(all_done)
    assert len(work_runner.log_entries("end")) == 7


@pytest.mark.slow
async def test_idle_lane_is_woken_only_by_its_own_due_items(
    work_runner: RunnerHarness, settings: Settings, core: Client
) -> None:
    async with queue_worker(settings, work_slots=3):
        begun = [
            await work_runner.enqueue("hang"),
            await work_runner.enqueue("hang"),
            await work_runner.enqueue("hang", kind="read"),
        ]
        await work_runner.wait_for_log("begin", 3)
        await work_runner.queue.cancel(*begun)
        await work_runner.wait_for_status(await work_runner.enqueue("succeed", kind="read"), "done")
        reading, others = await last_execution(core, "extraction"), await last_execution(core, "general")
        for _ in range(20):
            await work_runner.pool.execute(f"NOTIFY {names.WORK_CHANNEL}")
        await work_runner.enqueue("succeed", delay=timedelta(days=1))
        await work_runner.enqueue("succeed", kind="unhandled")
        await work_runner.wait_for_status(await work_runner.enqueue("succeed"), "done")
        assert await last_execution(core, "extraction") == reading, "the idle lane must not run"
        assert (await last_execution(core, "general"))[0] != others[0]
    claims = await work_runner.pool.fetchval("SELECT count(*) FROM work_attempts")
    assert claims == 5, "only due items with a handler may be claimed"


@pytest.mark.slow
async def test_items_of_a_killed_worker_are_completed_by_another_before_their_leases_expire(
    work_runner: RunnerHarness, settings: Settings, core: Client
) -> None:
    item = await work_runner.enqueue("block")
    holds_gil = await work_runner.enqueue(
        "", "wait", payload=encode_json({"log": str(work_runner.log), "how": "gil"})
    )
    async with worker_process(settings) as process:
        begun = await work_runner.wait_for_log("begin", 2)
        process.kill()
        await process.wait()
    pids = [int(pid) for entry in begun for pid in entry.removeprefix("1 ").split()]
    await until(lambda: not any(map(is_process_alive, pids)))
    await work_runner.queue.cancel(holds_gil)
    work_runner.gate.touch()
    async with queue_worker(settings):
        row = await work_runner.wait_for_status(item, "done")
    assert row["failures"] == 0
    assert await work_runner.queue.outcomes(item) == ["expired", "done"]


@pytest.mark.slow
async def test_worker_releases_its_items_on_sigterm(
    work_runner: RunnerHarness, settings: Settings, core: Client
) -> None:
    item = await work_runner.enqueue("hang")
    async with worker_process(settings) as process:
        await work_runner.wait_for_log("begin")
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
    assert await work_runner.queue.status(item) == ["runnable"]
    assert await work_runner.queue.outcomes(item) == ["released"]
