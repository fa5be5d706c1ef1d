"""Cancellation of runs and steps that have more jobs than fit in one chunk."""

import asyncio
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

import pytest

from activities.job_events import build_job_events
from lanes.tasks.backlogs import advance_operations
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.bridge.events import Actor
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.registry.bulk.job_operations import abort, advance
from runlane.registry.inspection.explain import explain_job
from runlane.registry.lifecycle.pending_reason import PendingReason
from runlane.registry.runs import cancel as run_cancel
from runlane.registry.runs.cancel import CancelResult, cancel_run, cancel_step
from runlane.registry.scan_jobs import finalization
from runlane.registry.scan_jobs.claims import ClaimRequest, claim_jobs
from runlane.registry.scan_jobs.dispatch import DispatchRequest, DispatchResult, next_batches
from tests.support.factories import insert_pending_run
from tests.support.registry.dispatched_run import OWNER, RunShape, dispatched_run
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

CHUNK: Final = 2
AUDIT: Final = AuditContext(Actor("key", "api_key"), "ops", "wrong scope")
CANCEL_EVENTS: Final = """
SELECT count(*), count(DISTINCT subject), bool_and(attributes ->> 'cause' = $1),
       bool_and(attributes ->> 'actorid' = 'key'), bool_and(data ->> 'reason' = 'wrong scope')
FROM outbox WHERE type = 'job.cancelled'
"""
STATES: Final = "SELECT status, count(*) FROM jobs GROUP BY status"
PENDING_DISPATCH: Final = "SELECT dispatch_id FROM jobs WHERE status = 'pending' LIMIT 1"


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_cancel, "CHUNK_SIZE", CHUNK)


async def cancel(pool: Pool, workspace_id: UUID, run_id: UUID) -> CancelResult:
    async with pool.acquire() as conn, conn.transaction():
        return await cancel_run(conn, workspace_id, run_id, AUDIT)


async def states(pool: Pool) -> dict[str, int]:
    """Count jobs by status."""
    return {row[0]: row[1] for row in await pool.fetch(STATES)}


async def finish_operations(pool: Pool) -> int:
    """Process all bulk operations and return the number of chunks."""
    return await advance_operations(pool, asyncio.Event())


async def dispatch(pool: Pool, workspace_id: UUID, run_id: UUID) -> DispatchResult:
    """Request batches like a workflow that has not yet seen the cancellation."""
    workflow_id = names.run_workflow_id(run_id)
    owner = OWNER.workflow_run_id
    call = DispatchRequest(run_id, workspace_id, workflow_id, owner, owner, 1_000_000, {"only": 4})
    async with pool.acquire() as conn, conn.transaction():
        return await next_batches(conn, call)


async def test_large_cancellation_emits_one_event_per_job_despite_a_crash(
    pool: Pool, workspace_id: UUID
) -> None:
    run_id = await insert_pending_run(pool, workspace_id, 7)

    first = await cancel(pool, workspace_id, run_id)
    again = await cancel(pool, workspace_id, run_id)

    assert (first.jobs, again.jobs) == (7, 0)
    assert await pool.fetchval("SELECT status FROM job_histories") == "cancelled"
    assert await states(pool) == {"cancelled": CHUNK, "pending": 7 - CHUNK}
    async with pool.acquire() as conn:  # Simulate a crash before the commit.
        transaction = conn.transaction()
        await transaction.start()
        await advance(conn)
        await transaction.rollback()
    await asyncio.gather(*(finish_operations(pool) for _ in range(2)))
    assert await states(pool) == {"cancelled": 7}
    assert tuple(await pool.fetchrow(CANCEL_EVENTS, "run") or ()) == (7, 7, True, True, True)
    assert await pool.fetchval("SELECT data -> 'jobs' FROM outbox WHERE type = 'operator.acted'") == 7
    row = await pool.fetchrow(
        "SELECT count(*), min(action), bool_and(finished_at IS NOT NULL) FROM operations"
    )
    assert tuple(row or ()) == (1, "run.cancel", True)


async def test_run_of_few_jobs_is_cancelled_in_one_transaction(pool: Pool, workspace_id: UUID) -> None:
    run_id = await insert_pending_run(pool, workspace_id, CHUNK)

    done = await cancel(pool, workspace_id, run_id)

    assert (done.jobs, await states(pool)) == (CHUNK, {"cancelled": CHUNK})
    assert await pool.fetchval("SELECT count(*) FROM operations") == 0


async def test_running_jobs_are_cancelled_first_and_the_rest_cannot_be_claimed(
    pool: Pool, workspace_id: UUID
) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(batches=3, jobs_each=2))
    host = await enroll(pool, workspace_id)
    last = run.dispatches[-1]
    assert (await host.claim(last, "key", 1)).jobs

    await cancel(pool, workspace_id, run.run_id)

    assert await pool.fetchval("SELECT status FROM jobs WHERE dispatch_id = $1", last) == "cancelled"
    responses = [await host.claim(item, f"late/{item}", 1) for item in run.dispatches]
    assert not any(response.jobs for response in responses)
    assert (await dispatch(pool, workspace_id, run.run_id)).is_closed
    waiting = await pool.fetchval("SELECT id FROM jobs WHERE status = 'pending' LIMIT 1")
    async with pool.acquire() as conn:
        explanation = (await explain_job(conn, workspace_id, waiting)).explanation
    assert explanation is not None
    assert explanation.reason is PendingReason.CANCELLED
    await finish_operations(pool)
    assert await states(pool) == {"cancelled": 6}


async def test_step_that_is_being_cancelled_is_neither_dispatched_nor_claimed(
    pool: Pool, workspace_id: UUID
) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(batches=3, jobs_each=2))
    host = await enroll(pool, workspace_id)
    await pool.execute("UPDATE jobs SET dispatch_id = NULL WHERE dispatch_id = $1", run.dispatches[0])

    async with pool.acquire() as conn, conn.transaction():
        done = await cancel_step(conn, StepIdentity(workspace_id, run.run_id, "only"), AUDIT)

    batches = await dispatch(pool, workspace_id, run.run_id)
    responses = [await host.claim(item, f"late/{item}", 1) for item in run.dispatches]
    assert done.jobs == 6
    assert (batches.is_closed, batches.dispatches, [step.is_live for step in batches.steps]) == (
        False,
        [],
        [False],
    )
    assert not any(response.jobs for response in responses)
    await finish_operations(pool)
    assert await states(pool) == {"cancelled": 6}
    assert tuple(await pool.fetchrow(CANCEL_EVENTS, "step") or ()) == (6, 6, True, True, True)


async def test_job_claimed_between_chunks_is_cancelled_by_a_later_chunk(
    pool: Pool, workspace_id: UUID
) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(batches=4))
    host = await enroll(pool, workspace_id)

    async with pool.acquire() as conn, conn.transaction(isolation="repeatable_read"):
        await conn.execute("SELECT FROM jobs")  # The claim's snapshot still shows the run as open.
        await cancel(pool, workspace_id, run.run_id)
        dispatch_id = await pool.fetchval(PENDING_DISPATCH)
        request = ClaimRequest(dispatch_id, "key", host.worker_id, host.incarnation, 1)
        (job,) = (await claim_jobs(conn, request)).jobs
    assert await states(pool) == {"cancelled": CHUNK, "in_progress": 1, "pending": 1}

    await finish_operations(pool)

    assert await states(pool) == {"cancelled": 4}
    attempts = await pool.fetch("SELECT job_id, outcome FROM job_attempts")
    assert [tuple(row) for row in attempts] == [(job.job_id, "cancelled")]
    assert tuple(await pool.fetchrow(CANCEL_EVENTS, "run") or ()) == (4, 4, True, True, True)


async def test_large_cancellation_skips_jobs_that_a_merge_has_locked(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=4))
    host = await enroll(pool, workspace_id)
    await host.claim(run.dispatches[0], "key", 4)

    async with pool.acquire() as conn, conn.transaction():
        attempts = await finalization.lock_attempts(
            conn, (await finalization.list_open_attempts(conn, run.dispatches))[:CHUNK]
        )
        await cancel(pool, workspace_id, run.run_id)
        decisions = [finalization.decide(attempt, Outcome.FATAL, "no") for attempt in attempts]
        await finalization.write_decisions(conn, decisions)
        await outbox.insert(conn, build_job_events(decisions, datetime.now(UTC)))
    await finish_operations(pool)

    assert await states(pool) == {"cancelled": 4 - CHUNK, "failed": CHUNK}
    assert tuple(await pool.fetchrow(CANCEL_EVENTS, "run") or ()) == (4 - CHUNK, 4 - CHUNK, True, True, True)


async def test_cancel_of_a_run_cannot_be_aborted(pool: Pool, workspace_id: UUID) -> None:
    run_id = await insert_pending_run(pool, workspace_id, 5)
    await cancel(pool, workspace_id, run_id)
    operation_id = await pool.fetchval("SELECT id FROM operations")

    with pytest.raises(Conflict) as rejected:
        async with pool.acquire() as conn, conn.transaction():
            await abort(conn, workspace_id, operation_id, AuditContext())

    assert rejected.value.code == "operation.final"
    await finish_operations(pool)
    assert await states(pool) == {"cancelled": 5}


async def test_run_closes_after_the_last_chunk_of_its_cancelled_step(run_harness: RunHarness) -> None:
    run_id = await run_harness.start(graph(a=[], b=["a"]), count=7)
    await run_harness.until("SELECT blocked_reasons <> '[]' FROM job_histories")  # no worker
    async with run_harness.pool.acquire() as conn, conn.transaction():
        done = await cancel_step(conn, StepIdentity(run_harness.workspace_id, run_id, "a"), AUDIT)
    await run_harness.relay()
    await run_harness.until("SELECT status = 'skipped' FROM run_steps WHERE step_id = 'b'")
    is_open = await run_harness.value("SELECT closed_at IS NULL FROM job_histories")

    chunks = await finish_operations(run_harness.pool)
    await run_harness.relay()

    assert (done.jobs, is_open, chunks) == (7, True, 3)
    assert await run_harness.wait_for_result(run_id) == "cancelled"
    assert await run_harness.count_jobs(run_id) == {"cancelled": 7}
