"""Rerouting of batches from queues that have no live worker."""

import asyncio
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.fleet.presence import disconnect_if_gone, open_stream
from runlane.registry.runs.cancel import cancel_run
from runlane.settings import Settings
from tests.support.factories import insert_network
from tests.support.registry.blocked_runs import BLOCKED_REASON, SELECT_REASON
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.run_driver import RunDriver
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll, serve
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.integration

SHARED = names.shared_scan_queue("probe")
DONE = "SELECT bool_and(status = 'completed') FROM jobs"
HOLD = "SELECT id FROM job_histories WHERE id = $1 FOR NO KEY UPDATE"
ALLOW = "UPDATE workspaces SET allow_shared = true WHERE id = $1"


async def disconnect(run_harness: RunHarness, host: FakeScanWorker) -> None:
    """Break the worker's control stream and take it offline."""
    async with run_harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE workers SET stream_seen_at = NULL WHERE id = $1", host.worker_id)
        assert await disconnect_if_gone(conn, host.worker_id, host.incarnation)
    await run_harness.relay()


async def reconnect(run_harness: RunHarness, host: FakeScanWorker) -> None:
    """Reopen the worker's control stream."""
    async with run_harness.pool.acquire() as conn, conn.transaction():
        assert await open_stream(conn, host.worker_id, host.incarnation, "replica")
    await run_harness.relay()


async def test_batch_moves_from_dead_workspace_worker_to_shared_worker(
    run_harness: RunHarness,
) -> None:
    await run_harness.pool.execute(ALLOW, run_harness.workspace_id)
    own = await enroll(run_harness.pool, run_harness.workspace_id)  # Online, but never polls.
    shared = await enroll(run_harness.pool, run_harness.workspace_id, is_shared=True)
    run_id = await run_harness.start(graph(a=[]), count=3)
    await run_harness.until("SELECT count(*) > 0 FROM dispatches")

    async with serve(shared, run_harness.temporal, lambda _step, _job: FakeResult(), queue=SHARED):
        await disconnect(run_harness, own)
        await run_harness.until(DONE)
        await run_harness.relay()  # The workflow nudged itself about the emptied batches.
        status = await run_harness.wait_for_result(run_id)

    assert status == "completed"
    queues = await run_harness.pool.fetch(
        "SELECT DISTINCT d.task_queue FROM job_attempts a JOIN dispatches d ON d.id = a.dispatch_id"
    )
    assert [row["task_queue"] for row in queues] == [SHARED]
    assert await run_harness.value("SELECT bool_and(closed_at IS NOT NULL) FROM dispatches")
    assert await run_harness.value("SELECT count(*) FROM job_attempts") == 3


async def test_batch_moves_from_dead_shared_worker_to_workspace_worker(
    run_harness: RunHarness,
) -> None:
    await run_harness.pool.execute(ALLOW, run_harness.workspace_id)
    shared = await enroll(run_harness.pool, run_harness.workspace_id, is_shared=True)
    own = await enroll(run_harness.pool, run_harness.workspace_id)
    await disconnect(run_harness, own)
    run_id = await run_harness.start(graph(a=[]))
    await run_harness.until("SELECT count(*) = 1 FROM dispatches WHERE task_queue = $1", SHARED)

    await disconnect(run_harness, shared)
    await run_harness.until(f"{SELECT_REASON} WHERE {BLOCKED_REASON} LIKE 'no live worker%'")
    async with serve(own, run_harness.temporal, lambda _step, _job: FakeResult()):
        await reconnect(run_harness, own)
        await run_harness.until(DONE)
        await run_harness.relay()
        status = await run_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await run_harness.value("SELECT worker_id FROM job_attempts") == own.worker_id


async def test_batch_is_not_moved_to_shared_workers_without_opt_in(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    own = await enroll(pool, workspace_id)
    await enroll(pool, workspace_id, is_shared=True)
    run = await dispatched_run(pool, workspace_id, RunShape(batches=2))
    storage = Storage(settings.storage)
    await pool.execute("UPDATE workers SET status = 'offline' WHERE id = $1", own.worker_id)

    result = await RunDriver(pool, storage, workspace_id, run.run_id).request_batches()

    assert result.dispatches == []
    assert await pool.fetchval("SELECT bool_and(dispatch_id IS NOT NULL) FROM jobs")
    assert await pool.fetchval(SELECT_REASON) == ("no live worker for the toolset probe")


async def test_claimed_job_is_not_rerouted(pool: Pool, workspace_id: UUID, settings: Settings) -> None:
    await pool.execute(ALLOW, workspace_id)
    own = await enroll(pool, workspace_id)
    await enroll(pool, workspace_id, is_shared=True)
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=3))
    driver = RunDriver(pool, Storage(settings.storage), workspace_id, run.run_id)
    await pool.execute("UPDATE dispatches SET workflow_id = $1", names.run_workflow_id(run.run_id))
    (claimed,) = (await own.claim(run.dispatches[0], "key", 1)).jobs
    await pool.execute("UPDATE jobs SET dispatch_id = $1", run.dispatches[0])
    await pool.execute("UPDATE workers SET status = 'offline' WHERE id = $1", own.worker_id)

    moved = (await driver.request_batches(min_size=3)).dispatches

    assert [(item.task_queue, item.size) for item in moved] == [(SHARED, 2)]
    assert (
        await pool.fetchval("SELECT dispatch_id FROM jobs WHERE id = $1", claimed.job_id)
        == (run.dispatches[0])
    )


async def test_jobs_of_unserved_network_do_not_block_others(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    network_id = await insert_network(pool, workspace_id, "lab")
    await enroll(pool, workspace_id)
    run = await dispatched_run(pool, workspace_id, RunShape(batches=4))
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    await pool.execute(
        """UPDATE jobs SET network_id = $1, priority = 0
           WHERE id IN (SELECT id FROM jobs ORDER BY created_at, id LIMIT 2)""",
        network_id,
    )
    await pool.execute("UPDATE targets t SET network_id = j.network_id FROM jobs j WHERE j.target_id = t.id")
    driver = RunDriver(pool, Storage(settings.storage), workspace_id, run.run_id)

    result = await driver.request_batches(capacity=2)

    assert len(result.dispatches) == 2
    assert await pool.fetchval(
        "SELECT count(*) = 2 FROM jobs WHERE network_id IS NULL AND dispatch_id IS NOT NULL"
    )
    assert await pool.fetchval(SELECT_REASON) == ("no live worker for the toolset probe in the network lab")


async def test_reroute_does_not_deadlock_with_cancel(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await pool.execute(ALLOW, workspace_id)
    own = await enroll(pool, workspace_id)
    await enroll(pool, workspace_id, is_shared=True)
    run = await dispatched_run(pool, workspace_id, RunShape(batches=2))
    driver = RunDriver(pool, Storage(settings.storage), workspace_id, run.run_id)
    await pool.execute("UPDATE workers SET status = 'offline' WHERE id = $1", own.worker_id)

    async with pool.acquire() as conn, conn.transaction():
        await conn.fetch(HOLD, run.run_id)  # Simulate a cancel that has not locked the jobs yet.
        async with asyncio.timeout(WAIT_S):
            moved = (await driver.request_batches()).dispatches
        cancelled = await cancel_run(conn, workspace_id, run.run_id, AuditContext())

    assert [item.task_queue for item in moved] == [SHARED, SHARED]
    assert cancelled.jobs == 2
