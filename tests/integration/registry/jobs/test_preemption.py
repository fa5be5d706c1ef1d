"""Preemption of a job on a real scan worker by a blackout window."""

from datetime import UTC, datetime, timedelta

import pytest

from lanes.tasks.backlogs import interrupt_all
from runlane.bridge.bus.audit import AuditContext
from runlane.registry.policies.blackout_windows import BlackoutPolicy, OneOffPeriod
from runlane.registry.policies.blackouts import NewWindow, create_window, delete_window
from runlane_sdk import Scope
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def test_preempted_job_runs_again_after_window_is_deleted(
    full_deployment: WorkerHarness,
) -> None:
    async with full_deployment.scan_worker():
        run_id = await full_deployment.start_run(2, {"sleep_ms": 600_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 2))
        # Make the next attempt short.
        await full_deployment.pool.execute("UPDATE run_steps SET config = '{}' WHERE run_id = $1", run_id)
        target = await full_deployment.pool.fetchval("SELECT target_id FROM jobs ORDER BY id LIMIT 1")
        now = datetime.now(UTC)
        when = OneOffPeriod(now - timedelta(hours=1), now + timedelta(days=1))
        async with full_deployment.pool.acquire() as conn, conn.transaction():
            request = NewWindow(
                full_deployment.workspace_id, when, Scope(targets=[target]), policy=BlackoutPolicy.CANCEL
            )
            window = await create_window(conn, request, AuditContext(name="me"))

        released = await interrupt_all(full_deployment.pool)
        # The covered job is deferred while the other one keeps running.
        held = await full_deployment.statuses(run_id)
        async with full_deployment.pool.acquire() as conn, conn.transaction():
            await delete_window(conn, full_deployment.workspace_id, window.id, AuditContext())
        await until(lambda: full_deployment.has_status(run_id, "completed", 1))
        going_on = await full_deployment.statuses(run_id)
        attempts = await full_deployment.attempts(run_id)

    assert released == 1
    assert held == {"pending": 1, "in_progress": 1}
    assert going_on == {"completed": 1, "in_progress": 1}
    assert attempts == {"released": 1, "completed": 1, "open": 1}
