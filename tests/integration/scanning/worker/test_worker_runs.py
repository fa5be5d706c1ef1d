"""Runs executed by a real scan worker against the real API, PostgreSQL and Temporal."""

import os
import signal
from uuid import UUID

import pytest
from temporalio.client import Client

from runlane.core import names
from runlane.registry.lifecycle.states import Priority
from runlane.registry.runs.cancel import cancel_job, cancel_run
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.confinement import marked_processes
from runlane.settings import Settings
from tests.support.scanner.worker_harness import WorkerHarness, is_false, is_true, run_core_services
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def worker_id(full_deployment: WorkerHarness, name: str = "one") -> str:
    return str(await full_deployment.pool.fetchval("SELECT id FROM workers WHERE name = $1", name))


async def tool_pids(full_deployment: WorkerHarness, name: str = "one") -> list[int]:
    """Return the PIDs of a worker's tool processes."""
    prefix = f"{await worker_id(full_deployment, name)}/"
    return [pid for pid, mark in marked_processes() if mark.startswith(prefix)]


async def has_jobs_in_progress(full_deployment: WorkerHarness, worker: str, count: int) -> bool:
    held: int = await full_deployment.pool.fetchval(
        "SELECT count(*) FROM jobs WHERE worker_id = $1 AND status = 'in_progress'", UUID(worker)
    )
    return held == count


async def test_run_completes_through_the_worker(full_deployment: WorkerHarness) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(30)

        assert await full_deployment.wait_for_run(run_id) == "completed"

    assert await full_deployment.statuses(run_id) == {"completed": 30}
    assert await full_deployment.attempts(run_id) == {"completed": 30}
    assert await full_deployment.pool.fetchval("SELECT array_agg(DISTINCT argv[2]) FROM job_attempts") == [
        "noop"
    ]


@pytest.mark.slow
async def test_jobs_of_a_killed_probe_process_are_repeated_singly_and_uncharged(
    deployment: WorkerHarness,
) -> None:
    settings = deployment.settings.model_copy(update={"dispatch_min_batch_size": 3})
    async with run_core_services(settings), deployment.scan_worker():
        run_id = await deployment.start_run(3, {"hang_first": 1})
        await until(lambda: deployment.has_status(run_id, "in_progress", 3))
        await until(lambda: is_true(tool_pids(deployment)))
        (pid,) = await tool_pids(deployment)

        os.kill(pid, signal.SIGKILL)

        assert await deployment.wait_for_run(run_id) == "completed"

    assert await deployment.attempts(run_id) == {"lost": 3, "completed": 3}
    summary = "SELECT sum(failures), count(DISTINCT dispatch_id) FROM jobs WHERE run_id = $1"
    assert [tuple(row) for row in await deployment.pool.fetch(summary, run_id)] == [(0, 3)]


@pytest.mark.slow
async def test_urgent_run_passes_a_run_that_holds_every_slot(full_deployment: WorkerHarness) -> None:
    async with full_deployment.scan_worker(slots=1):
        large = await full_deployment.start_run(3, {"sleep_ms": 600_000})
        await until(lambda: full_deployment.has_status(large, "in_progress", 1))

        urgent = await full_deployment.start_run(4, priority=Priority.HIGH)  # Only its fourth target is new.

        assert await full_deployment.wait_for_run(urgent) == "completed"


@pytest.mark.slow
async def test_running_batch_sends_heartbeats(full_deployment: WorkerHarness, settings: Settings) -> None:
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)

    async def has_heartbeat(run_id: UUID) -> bool:
        description = await client.get_workflow_handle(names.run_workflow_id(run_id)).describe()
        pending = description.raw_description.pending_activities
        return any(b"incarnation" in p.data for a in pending for p in a.heartbeat_details.payloads)

    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(1, {"sleep_ms": 6_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 1))
        await until(lambda: has_heartbeat(run_id))

        assert await full_deployment.wait_for_run(run_id) == "completed"


async def test_cancelled_run_kills_its_tools_at_once(full_deployment: WorkerHarness) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(3, {"sleep_ms": 600_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))
        await until(lambda: is_true(tool_pids(full_deployment)))

        async with full_deployment.pool.acquire() as conn, conn.transaction():
            await cancel_run(conn, full_deployment.workspace_id, run_id)

        await until(lambda: is_false(tool_pids(full_deployment)))
        assert await full_deployment.statuses(run_id) == {"cancelled": 3}


@pytest.mark.slow
async def test_cancelling_job_does_not_restart_its_siblings(
    full_deployment: WorkerHarness,
) -> None:
    async with full_deployment.scan_worker(slots=1):
        run_id = await full_deployment.start_run(8, {"sleep_ms": 2_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 2))
        job_id = await full_deployment.pool.fetchval(
            "SELECT id FROM jobs WHERE run_id = $1 AND status = 'in_progress' LIMIT 1", run_id
        )

        async with full_deployment.pool.acquire() as conn, conn.transaction():
            await cancel_job(conn, full_deployment.workspace_id, job_id)

        assert await full_deployment.wait_for_run(run_id) == "completed"
    assert await full_deployment.statuses(run_id) == {"cancelled": 1, "completed": 7}
    assert await full_deployment.attempts(run_id) == {"cancelled": 1, "completed": 7}


@pytest.mark.slow
async def test_drained_worker_releases_unfinished_jobs(full_deployment: WorkerHarness) -> None:
    async with full_deployment.scan_worker() as stop:
        run_id = await full_deployment.start_run(3, {"hang_first": 1})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))
        stop.set()
        await until(lambda: full_deployment.has_status(run_id, "pending", 3))

    async with full_deployment.scan_worker("two"):
        assert await full_deployment.wait_for_run(run_id) == "completed"
    assert await full_deployment.attempts(run_id) == {"released": 3, "completed": 3}
    assert await full_deployment.pool.fetchval("SELECT status FROM workers WHERE name = 'one'") == "offline"


@pytest.mark.slow
async def test_stopped_worker_releases_jobs_without_charging_attempts(
    full_deployment: WorkerHarness,
) -> None:
    full_deployment.limits = ScanLimits()
    async with full_deployment.scan_worker() as stop:
        run_id = await full_deployment.start_run(3, {"sleep_ms": 600_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))
        one = await worker_id(full_deployment)

        async with full_deployment.scan_worker("two"):
            stop.set()
            two = await worker_id(full_deployment, "two")
            await until(lambda: has_jobs_in_progress(full_deployment, two, 3))

            rows = await full_deployment.pool.fetch(
                "SELECT worker_id, outcome, charged FROM job_attempts ORDER BY attempt, job_id"
            )
            assert {(str(row["worker_id"]), row["outcome"], row["charged"]) for row in rows} == {
                (one, "released", False),
                (two, None, False),
            }
            async with full_deployment.pool.acquire() as conn, conn.transaction():
                await cancel_run(conn, full_deployment.workspace_id, run_id)


@pytest.mark.slow
async def test_killed_workers_tools_exit_and_jobs_are_reassigned(
    full_deployment: WorkerHarness,
) -> None:
    process = await full_deployment.spawn_scan_worker()
    run_id = await full_deployment.start_run(3, {"hang_first": 1})
    await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))
    await until(lambda: is_true(tool_pids(full_deployment)))

    process.kill()
    await process.wait()

    await until(lambda: is_false(tool_pids(full_deployment)))
    async with full_deployment.scan_worker("two"):
        assert await full_deployment.wait_for_run(run_id) == "completed"
    outcomes = await full_deployment.attempts(run_id)
    assert outcomes.pop("completed") == 3
    assert sum(outcomes.values()) == 3
    assert set(outcomes) <= {"lost", "released"}


@pytest.mark.slow
async def test_killed_worker_resumes_after_restart(full_deployment: WorkerHarness) -> None:
    process = await full_deployment.spawn_scan_worker()
    run_id = await full_deployment.start_run(3, {"hang_first": 1})
    await until(lambda: full_deployment.has_status(run_id, "in_progress", 3))
    process.kill()
    await process.wait()

    process = await full_deployment.spawn_scan_worker()
    status = await full_deployment.wait_for_run(run_id)
    process.terminate()

    assert status == "completed"
    assert await process.wait() == 0
    assert await full_deployment.pool.fetchval("SELECT count(*) FROM workers") == 1


@pytest.mark.breaks_invariants  # The test increments the attempt without a claim.
@pytest.mark.slow
async def test_heartbeat_cancels_stale_attempts(
    full_deployment: WorkerHarness,
) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(2, {"sleep_ms": 600_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 2))
        await until(lambda: is_true(tool_pids(full_deployment)))

        await full_deployment.pool.execute("UPDATE jobs SET attempt = attempt + 1 WHERE run_id = $1", run_id)

        await until(lambda: is_false(tool_pids(full_deployment)))
