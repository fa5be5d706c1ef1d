"""A dead scan worker is detected through its control stream, long before its heartbeats time out.

The heartbeat timeout here is 90 seconds, and all results are staged in S3.
"""

from collections.abc import AsyncIterator
from uuid import UUID

import psutil
import pytest
import pytest_asyncio

from runlane.db.connection import Record
from tests.e2e.installation import RUN_LIMIT_S, Installation, open_installation, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

HEARTBEAT_S = 90
DETECTION_TIMEOUT_S = 45.0
"""Longer than the 2 s reconnect grace, but too short for detection by heartbeat or sweep."""


@pytest_asyncio.fixture(scope="module")
async def installation(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Installation]:
    settings = {
        "RUNLANE_WORKER_HEARTBEAT_TIMEOUT_S": str(HEARTBEAT_S),
        "RUNLANE_MAX_INLINE_RESULT_BYTES": "0",
    }
    async with open_installation(tmp_path_factory.mktemp("lost"), settings) as opened:
        yield opened


async def open_attempts(installation: Installation, run_id: UUID) -> list[Record]:
    """Return a run's open attempts that have no staged result."""
    rows: list[Record] = await installation.pool.fetch(
        """SELECT a.job_id, a.attempt FROM job_attempts a JOIN jobs j ON j.id = a.job_id
           WHERE j.run_id = $1 AND a.ended_at IS NULL AND a.staged_at IS NULL""",
        run_id,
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
    run_id = await installation.start_scan_until_busy("worker")

    installation.platform.stack.kill("scan")
    lost = await open_attempts(installation, run_id)

    async def are_released() -> bool:
        return None not in await get_outcomes(installation, lost)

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
