"""Runs that lose their scan worker, object storage or workflow, and runs that are cancelled.

The heartbeat timeout here is 90 seconds, and all results are staged in S3.
"""

from collections.abc import AsyncIterator
from uuid import UUID

import psutil
import pytest
import pytest_asyncio

from runlane.core import names
from runlane.db.connection import Record
from runlane.local.embedded.fork_server import ForkServer
from tests.chaos.endless_runs import endless_run, make_targets
from tests.e2e.installation import EXIT_TIMEOUT_S, RUN_LIMIT_S, Installation, open_installation, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

HEARTBEAT_S = 90
DETECTION_TIMEOUT_S = 45.0
"""Longer than the 2 s reconnect grace, but too short for detection by heartbeat or sweep."""


@pytest_asyncio.fixture(scope="module")
async def installation(
    tmp_path_factory: pytest.TempPathFactory, fork_server: ForkServer | None
) -> AsyncIterator[Installation]:
    settings = {
        "TEST_HEARTBEAT_TIMEOUT_S": str(HEARTBEAT_S),
        "RUNLANE_MAX_INLINE_RESULT_BYTES": "0",
    }
    async with open_installation(
        tmp_path_factory.mktemp("lost"), settings, scenario="small", fork_server=fork_server
    ) as opened:
        yield opened


@pytest_asyncio.fixture
async def long_scans(installation: Installation) -> AsyncIterator[Installation]:
    """The installation with the full lab, whose scan cannot finish before a command cancels it."""
    async with installation.with_lab("full") as opened:
        yield opened


async def open_attempts(installation: Installation, *run_ids: UUID) -> list[Record]:
    """Return the runs' open attempts that have no staged result."""
    rows: list[Record] = await installation.pool.fetch(
        """SELECT a.job_id, a.attempt FROM job_attempts a JOIN jobs j ON j.id = a.job_id
           WHERE j.run_id = ANY ($1) AND a.ended_at IS NULL AND a.staged_at IS NULL""",
        run_ids,
    )
    return rows


async def get_outcomes(installation: Installation, attempts: list[Record]) -> list[str | None]:
    """Return the outcome of each attempt, or None if it is still open."""
    rows = await installation.pool.fetch(
        """SELECT a.outcome FROM job_attempts a
           JOIN unnest($1::uuid[], $2::int[]) AS m (job_id, attempt) USING (job_id, attempt)""",
        [row["job_id"] for row in attempts],
        [row["attempt"] for row in attempts],
    )
    return [row["outcome"] for row in rows]


async def test_killed_worker_loses_its_jobs_before_heartbeat_timeout(
    installation: Installation,
) -> None:
    """The worker's death is detected through its control stream."""

    async def are_released() -> bool:
        return None not in await get_outcomes(installation, lost)

    # The endless job is certain to be lost, even if the worker has just delivered all results of the scan.
    async with endless_run(installation, "noop", (await make_targets(installation))[:1]) as endless:
        run_id = await installation.start_scan_until_busy("worker")
        installation.platform.stack.kill("scan")
        lost = await open_attempts(installation, run_id, endless)
        await until(are_released, DETECTION_TIMEOUT_S)

    outcomes = set(await get_outcomes(installation, lost))
    assert "lost" in outcomes
    assert outcomes <= {"lost", "completed"}  # A result that was already in flight is accepted.
    # A batch that the worker had received but not yet claimed has no attempt, so only its heartbeats end it.
    await installation.wait_closed(run_id, HEARTBEAT_S + RUN_LIMIT_S)
    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id, after_sweep=True)
    assert not await installation.pool.fetchval("SELECT bool_or(charged) FROM job_attempts")


async def test_batches_restart_when_the_launcher_is_killed(installation: Installation) -> None:
    """Batches send no heartbeats until the launcher is back, so this needs the long heartbeat timeout."""
    run_id = await installation.start_scan_until_busy("launcher")
    scan_worker = psutil.Process(installation.platform.stack.pid("scan"))
    (launcher,) = scan_worker.children()

    launcher.kill()

    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)
    assert scan_worker.is_running()
    assert await installation.outcomes(run_id) == {
        "completed": sum((await installation.jobs(run_id)).values())
    }


async def test_results_survive_an_object_storage_outage(installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy("bucket")

    await installation.kill("s3")

    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id, after_sweep=True)


async def test_cli_resumes_run_with_terminated_workflow(installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy("resume")
    workflow = installation.temporal.get_workflow_handle(names.run_workflow_id(run_id))

    await workflow.terminate("terminated by the test")
    output = await installation.command("run", "resume", str(run_id))

    assert str(run_id) in output
    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)


async def test_locked_job_is_claimed_after_the_lock_is_released(
    long_scans: Installation,
) -> None:
    stack = long_scans.platform.stack
    await stack.stop_process("core")
    run_id = await long_scans.begin_scan("locked")

    async with long_scans.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT 1 FROM jobs WHERE run_id = $1 FOR UPDATE", run_id)
        await stack.restart("core")
        await until(lambda: long_scans.has_requested_batches(run_id), 60)

    await until(lambda: long_scans.is_claimed(run_id), 60)
    await long_scans.command("run", "cancel", str(run_id))
    await assert_cancelled(long_scans, run_id)


async def test_cancelled_run_kills_its_tools_at_once(long_scans: Installation) -> None:
    run_id = await long_scans.start_scan_until_busy("cancel")

    await long_scans.command("run", "cancel", str(run_id), "--reason", "enough")

    await until(long_scans.has_no_tools, EXIT_TIMEOUT_S)
    await assert_cancelled(long_scans, run_id)


async def test_results_delivered_after_a_cancel_are_discarded(
    long_scans: Installation,
) -> None:
    run_id = await long_scans.start_scan_until_busy("frozen")
    worker = await suspend_busy_worker(long_scans, run_id)

    await long_scans.command("run", "cancel", str(run_id), "--reason", "enough")
    jobs = await long_scans.jobs(run_id)
    worker.resume()

    await until(long_scans.has_no_tools, EXIT_TIMEOUT_S)
    assert jobs["cancelled"]
    await assert_cancelled(long_scans, run_id)
    assert await long_scans.jobs(run_id) == jobs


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
    await installation.assert_at_rest(run_id, after_sweep=True)
    assert set(await installation.outcomes(run_id)) <= {"completed", "cancelled"}
