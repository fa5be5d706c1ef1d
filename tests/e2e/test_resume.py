"""Resuming runs whose workflow was lost, and cancelling runs."""

from collections.abc import AsyncIterator
from uuid import UUID

import psutil
import pytest
import pytest_asyncio

from runlane.core import names
from tests.e2e.installation import RUN_LIMIT_S, Installation, open_installation, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

EXIT_TIMEOUT_S = 60.0
"""A generous timeout. `./dev chaos --times` measures the actual latency."""


@pytest_asyncio.fixture(scope="module")
async def installation(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Installation]:
    async with open_installation(tmp_path_factory.mktemp("resume"), {}) as opened:
        yield opened


async def test_cli_resumes_run_with_terminated_workflow(installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy("resume")
    workflow = installation.temporal.get_workflow_handle(names.run_workflow_id(run_id))

    await workflow.terminate("terminated by the test")
    output = await installation.command("run", "resume", str(run_id))

    assert str(run_id) in output
    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)


async def test_locked_job_is_claimed_after_the_lock_is_released(
    installation: Installation,
) -> None:
    stack = installation.platform.stack
    await stack.stop_process("core")
    run_id = await installation.begin_scan("locked")

    async with installation.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT 1 FROM jobs WHERE run_id = $1 FOR UPDATE", run_id)
        await stack.resume_process("core")
        await until(lambda: installation.has_requested_batches(run_id), 60)

    await until(lambda: installation.is_claimed(run_id), 60)
    await installation.command("run", "cancel", str(run_id))
    await assert_cancelled(installation, run_id)


async def test_cancelled_run_kills_its_tools_at_once(installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy("cancel")

    await installation.command("run", "cancel", str(run_id), "--reason", "enough")

    await until(installation.has_no_tools, EXIT_TIMEOUT_S)
    await assert_cancelled(installation, run_id)


async def test_results_delivered_after_a_cancel_are_discarded(
    installation: Installation,
) -> None:
    run_id = await installation.start_scan_until_busy("frozen")
    worker = await suspend_busy_worker(installation, run_id)

    await installation.command("run", "cancel", str(run_id), "--reason", "enough")
    jobs = await installation.jobs(run_id)
    worker.resume()

    await until(installation.has_no_tools, EXIT_TIMEOUT_S)
    assert jobs["cancelled"]
    await assert_cancelled(installation, run_id)
    assert await installation.jobs(run_id) == jobs


async def suspend_busy_worker(installation: Installation, run_id: UUID) -> psutil.Process:
    """Suspend the scan worker, retrying until it is caught with jobs in progress."""
    worker = psutil.Process(installation.platform.stack.pid("scan"))
    while True:
        worker.suspend()
        if await installation.is_busy(run_id):
            return worker
        worker.resume()
        await until(lambda: installation.is_busy(run_id), RUN_LIMIT_S)


async def assert_cancelled(installation: Installation, run_id: UUID) -> None:
    """Assert that the run and its unfinished jobs are cancelled and left nothing behind."""
    assert await installation.run_status(run_id) == "cancelled"
    assert set(await installation.jobs(run_id)) <= {"completed", "cancelled"}
    await installation.wait_workflow_ended(run_id)
    await installation.assert_at_rest(run_id)
    assert set(await installation.outcomes(run_id)) <= {"completed", "cancelled"}
