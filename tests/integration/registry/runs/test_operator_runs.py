"""Operator actions on runs whose workflows are running."""

import asyncio
from uuid import UUID

import pytest
from temporalio.api.enums.v1 import EventType

from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core.outcomes import Outcome
from runlane.registry.bulk.job_operations import CancelFilter, begin_cancel
from runlane.registry.lifecycle.blocked_reasons import PAUSED_RECHECK_S
from runlane.registry.policies import pauses
from runlane.registry.policies.pauses import NewPause
from runlane.registry.runs.cancel import cancel_job, cancel_step
from runlane.registry.runs.rerun import rerun_job, rerun_run
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from tests.support.registry.blocked_runs import BLOCKED_REASON, SELECT_REASON
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = [pytest.mark.integration, pytest.mark.slow]

AUDIT = AuditContext(name="ops", reason="because")
DISPATCHED = "SELECT count(*) = $2 FROM jobs WHERE run_id = $1 AND dispatch_id IS NOT NULL"


def completed(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult()


async def test_run_closes_without_a_worker_when_its_last_job_is_cancelled(
    run_harness: RunHarness,
) -> None:
    """A step whose jobs were all cancelled counts as cancelled, so its dependents are skipped."""
    run_id = await run_harness.start(graph(a=[], b=["a"], side=[]))
    await run_harness.until(DISPATCHED, run_id, 2)

    async with run_harness.pool.acquire() as conn, conn.transaction():
        filters = CancelFilter(run_id=run_id, step_id="a")
        assert (await begin_cancel(conn, run_harness.workspace_id, filters, AUDIT)).changed == 1
        job_id = await conn.fetchval("SELECT id FROM jobs WHERE step_id = 'side'")
        assert await cancel_job(conn, run_harness.workspace_id, job_id, AUDIT)
    await run_harness.relay()

    assert await run_harness.wait_for_result(run_id) == "cancelled"
    ends = (
        "SELECT array_agg(type) FROM outbox WHERE type IN ('workflow.run.cancelled', 'workflow.run.failed')"
    )
    assert await run_harness.value(ends) == ["workflow.run.cancelled"]
    assert await run_harness.count_jobs(run_id) == {"cancelled": 2}
    steps = await run_harness.pool.fetch("SELECT step_id, status FROM run_steps ORDER BY step_id")
    assert [tuple(row) for row in steps] == [("a", "cancelled"), ("b", "skipped"), ("side", "cancelled")]
    assert await run_harness.value("SELECT count(*) FROM outbox WHERE type = 'workflow.step.cancelled'") == 2
    assert await run_harness.value("SELECT count(*) FROM dispatches WHERE closed_at IS NULL") == 0


async def test_cancelling_a_step_skips_only_its_dependents(
    run_harness: RunHarness,
) -> None:
    gate = Gate()
    async with run_harness.host(gate.tool):
        run_id = await run_harness.start(graph(a=[], b=["a"], side=[]), count=2)
        await gate.entered()
        async with run_harness.pool.acquire() as conn, conn.transaction():
            done = await cancel_step(conn, StepIdentity(run_harness.workspace_id, run_id, "a"), AUDIT)
        await run_harness.relay()
        await run_harness.until("SELECT status = 'skipped' FROM run_steps WHERE step_id = 'b'")
        gate.open()
        status = await run_harness.wait_for_result(run_id)

    assert (done.jobs, status) == (2, "cancelled")
    assert await run_harness.count_jobs(run_id) == {"cancelled": 2, "completed": 2}


async def test_successful_rerun_prevents_the_step_from_failing(run_harness: RunHarness) -> None:
    gate = Gate()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        if step_id == "b" or job.spec["host"] != "h1.lab.test":
            return await gate.tool(step_id, job)
        is_first = await run_harness.value("SELECT generation = 0 FROM jobs WHERE id = $1", job.job_id)
        return FakeResult(Outcome.FATAL, error="no") if is_first else FakeResult()

    async with run_harness.host(tool):
        run_id = await run_harness.start(graph(a=[], b=["a"]), count=2)
        await gate.entered()
        await run_harness.until("SELECT EXISTS (SELECT FROM jobs WHERE status = 'failed')")
        failed = await run_harness.pool.fetchval("SELECT id FROM jobs WHERE status = 'failed'")
        async with run_harness.pool.acquire() as conn, conn.transaction():
            again = await rerun_job(conn, run_harness.workspace_id, failed, AUDIT)
        await run_harness.relay()
        await run_harness.until("SELECT status = 'completed' FROM jobs WHERE id = $1", again.job_id)
        gate.open()
        status = await run_harness.wait_for_result(run_id)

    assert (again.run_id, status) == (run_id, "completed")
    row = await run_harness.row("SELECT jobs_total, jobs_failed FROM run_steps WHERE step_id = 'a'")
    assert row == (2, 0)


async def test_rerun_from_a_step_creates_a_run_on_the_same_targets(run_harness: RunHarness) -> None:
    async with run_harness.host(completed):
        run_id = await run_harness.start(graph(a=[], b=["a"], c=["b"]), count=2)
        assert await run_harness.wait_for_result(run_id) == "completed"
        late = "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'late.test')"
        await run_harness.pool.execute(late, run_harness.workspace_id)
        async with run_harness.pool.acquire() as conn, conn.transaction():
            again = await rerun_run(conn, run_harness.workspace_id, run_id, AUDIT, from_step="b")
            await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
        await run_harness.relay()

        assert await run_harness.wait_for_result(again.run_id) == "completed"
    assert await run_harness.count_jobs(again.run_id) == {"completed": 4}
    assert await run_harness.value("SELECT rerun_of FROM job_histories WHERE id = $1", again.run_id) == run_id


async def test_paused_run_releases_jobs_uncharged_and_sleeps_until_resumed(
    run_harness: RunHarness,
) -> None:
    """Polling every minute would fill the history of a run that is paused for weeks."""
    run_id = await run_harness.start(graph(a=[]), count=2)
    await run_harness.until(DISPATCHED, run_id, 2)
    async with run_harness.pool.acquire() as conn, conn.transaction():
        paused = await pauses.create_pause(conn, NewPause(run_harness.workspace_id, run_id), AUDIT)
    await run_harness.relay()

    async with run_harness.host(completed):
        await run_harness.until(f"{SELECT_REASON} WHERE {BLOCKED_REASON} = 'paused' AND id = $1", run_id)
        await run_harness.until("SELECT bool_and(closed_at IS NOT NULL) FROM dispatches")
        await run_harness.until_timer(run_id)
        async with run_harness.pool.acquire() as conn, conn.transaction():
            await pauses.end_pause(conn, run_harness.workspace_id, paused.row.id, AUDIT)
        await run_harness.relay()
        status = await run_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await run_harness.value("SELECT bool_and(attempt = 1 AND free_attempts = 0) FROM jobs")
    history = await run_harness.handle(run_id).fetch_history()
    timers = [
        event.timer_started_event_attributes.start_to_fire_timeout.ToTimedelta().total_seconds()
        for event in history.events
        if event.event_type == EventType.EVENT_TYPE_TIMER_STARTED
    ]
    assert PAUSED_RECHECK_S in timers
    assert PAUSED_RECHECK_S >= 3600


@pytest.mark.parametrize("level", ["toolset", "workspace", "platform"])
async def test_paused_jobs_cannot_be_claimed(run_harness: RunHarness, level: str) -> None:
    run_id = await run_harness.start(graph(a=[]))
    await run_harness.until(DISPATCHED, run_id, 1)
    host = await enroll(run_harness.pool, run_harness.workspace_id)
    workspace_id = None if level == "platform" else run_harness.workspace_id
    request = NewPause(workspace_id, toolset="probe" if level == "toolset" else None)
    dispatch_id = UUID(str(await run_harness.value("SELECT dispatch_id FROM jobs")))
    async with run_harness.pool.acquire() as conn, conn.transaction():
        paused = await pauses.create_pause(conn, request, AUDIT)

    response = await host.claim(dispatch_id, "key", 1)

    assert response.jobs == ()
    assert await run_harness.value("SELECT dispatch_id IS NULL AND attempt = 0 FROM jobs")
    async with run_harness.pool.acquire() as conn, conn.transaction():
        await pauses.end_pause(conn, workspace_id, paused.row.id, AUDIT)
    nudges = "SELECT count(*) FROM commands WHERE kind = 'nudge' AND workflow_id = 'run/' || $1::uuid"
    assert await run_harness.value(nudges, run_id) == 1
    await run_harness.cancel(run_id)
    assert await asyncio.wait_for(run_harness.wait_for_result(run_id), 60) == "cancelled"
