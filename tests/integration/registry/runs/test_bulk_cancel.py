"""Bulk cancellation by filter, which updates each job and emits its event exactly once."""

import asyncio
import re
from datetime import UTC, datetime
from uuid import UUID

import asyncpg
import pytest

from activities.job_events import build_job_events
from lanes.tasks.backlogs import advance_operations, run_bulk_operations
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Actor
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.local.embedded.supervisor import Stack
from runlane.registry.bulk import job_operations
from runlane.registry.bulk.job_operations import CancelFilter, abort, advance, begin_cancel
from runlane.registry.runs import cancel
from runlane.registry.runs.cancel import cancel_job
from runlane.registry.scan_jobs import finalization, run_hooks
from runlane.settings import Settings
from tests.support.databases import Database, open_loader
from tests.support.factories import add_jobs, insert_pending_run, insert_workspace
from tests.support.query_plans import plan
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

JOB_COUNT = 100_000

_COUNT_TOUCHES = """
CREATE TABLE touches (id uuid);
CREATE FUNCTION count_touch() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN INSERT INTO touches VALUES (new.id); RETURN NULL; END $$;
GRANT ALL ON touches TO runlane_system;
CREATE TRIGGER count_touch AFTER UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION count_touch();
"""


_IS_LISTENING = """
SELECT EXISTS (SELECT FROM pg_stat_activity
               WHERE datname = current_database() AND query LIKE 'LISTEN%operations%')
"""
_IS_BLOCKED = """
SELECT EXISTS (SELECT FROM pg_stat_activity
               WHERE datname = current_database() AND wait_event_type = 'Lock')
"""


async def list_open_attempts(pool: Pool, dispatch_ids: list[UUID]) -> list[finalization.OpenAttempt]:
    async with pool.acquire() as conn:
        return await finalization.list_open_attempts(conn, dispatch_ids)


async def as_owner(database: Database, sql: str) -> None:
    """Run SQL as the schema owner."""
    conn = await asyncpg.connect(database.owner)
    await conn.execute(sql)
    await conn.close()


async def begin(pool: Pool, workspace_id: UUID, filters: CancelFilter) -> cancel.OperationRow:
    """Begin a bulk cancellation in its own transaction."""
    audit = AuditContext(Actor("key", "api_key"), "ops", "wrong scope")
    async with pool.acquire() as conn, conn.transaction():
        return await begin_cancel(conn, workspace_id, filters, audit)


@pytest.mark.slow
async def test_100000_jobs_are_each_cancelled_exactly_once(
    stack: Stack, pool: Pool, workspace_id: UUID, database: Database
) -> None:
    async with await open_loader(stack, database) as loader:
        run_id = await insert_pending_run(loader, workspace_id, JOB_COUNT)
    await pool.execute("ANALYZE jobs")
    await as_owner(database, _COUNT_TOUCHES)

    operation = await begin(pool, workspace_id, CancelFilter(run_id=run_id))
    assert (operation.changed, operation.finished_at) == (cancel.CHUNK_SIZE, None)
    await add_jobs(pool, workspace_id, run_id, 3)

    async with pool.acquire() as conn:  # Simulate a crash before the commit.
        transaction = conn.transaction()
        await transaction.start()
        await advance(conn)
        await transaction.rollback()
    chunks = await asyncio.gather(*(advance_operations(pool, asyncio.Event()) for _ in range(2)))

    row = await pool.fetchrow("SELECT matched, changed, finished_at FROM operations")
    assert row is not None
    assert (row["matched"], row["changed"]) == (JOB_COUNT, JOB_COUNT)
    assert row["finished_at"] is not None
    assert sum(chunks) == JOB_COUNT // cancel.CHUNK_SIZE
    statuses = await pool.fetch("SELECT status, count(*) FROM jobs GROUP BY status")
    assert dict(map(tuple, statuses)) == {"cancelled": JOB_COUNT, "pending": 3}
    assert await pool.fetchval("SELECT count(*) FROM touches") == JOB_COUNT
    events = """SELECT count(*), count(DISTINCT subject), bool_and(attributes ->> 'cause' = 'operation'),
                       bool_and(attributes ->> 'actorid' = 'key') FROM outbox WHERE type = 'job.cancelled'"""
    assert tuple(await pool.fetchrow(events) or ()) == (JOB_COUNT, JOB_COUNT, True, True)
    assert await pool.fetchval("SELECT count(*) FROM commands WHERE kind = 'nudge'") == 1


async def test_background_task_picks_up_a_new_operation(
    pool: Pool, workspace_id: UUID, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "CHUNK_SIZE", 2)
    stop = asyncio.Event()
    lane = asyncio.create_task(run_bulk_operations(pool, stop))
    await until(lambda: pool.fetchval(_IS_LISTENING))
    run_id = await insert_pending_run(pool, workspace_id, 7)

    operation = await begin(pool, workspace_id, CancelFilter(run_id=run_id))

    assert operation.finished_at is None
    await until(lambda: pool.fetchval("SELECT finished_at IS NOT NULL FROM operations"))
    assert await pool.fetchval("SELECT changed FROM operations") == 7
    stop.set()
    await lane


async def test_cancel_is_rejected_after_waiting_for_a_concurrent_finalization(
    pool: Pool, workspace_id: UUID
) -> None:
    run = await dispatched_run(pool, workspace_id)
    host = await enroll(pool, workspace_id)
    (job,) = (await host.claim(run.dispatches[0], "key", 1)).jobs
    (attempt,) = await list_open_attempts(pool, run.dispatches)

    async def cancel_it() -> bool:
        async with pool.acquire() as conn, conn.transaction():
            return await cancel_job(conn, workspace_id, job.job_id)

    async with pool.acquire() as conn, conn.transaction():
        await finalization.lock_attempts(conn, [attempt])
        cancelling = asyncio.create_task(cancel_it())
        await until(lambda: pool.fetchval(_IS_BLOCKED))
        decision = finalization.decide(attempt, Outcome.FATAL, "no")
        await finalization.write_decisions(conn, [decision])
        await outbox.insert(conn, build_job_events([decision], datetime.now(UTC)))

    with pytest.raises(Conflict) as late:
        await cancelling
    assert late.value.code == "job.final"
    assert await pool.fetchval("SELECT status FROM jobs") == "failed"


async def test_small_operation_cancels_matching_jobs_immediately(pool: Pool, workspace_id: UUID) -> None:
    mine, other = [await insert_pending_run(pool, workspace_id, 5) for _ in range(2)]

    done = await begin(pool, workspace_id, CancelFilter(run_id=mine, tool_id="noop", status="pending"))

    assert done.finished_at is not None
    assert (done.matched, done.changed) == (5, 5)
    left = await pool.fetch("SELECT DISTINCT run_id FROM jobs WHERE status = 'pending'")
    assert [row["run_id"] for row in left] == [other]
    assert await pool.fetchval("SELECT data ->> 'reason' FROM outbox WHERE type = 'operator.acted'") == (
        "wrong scope"
    )


async def test_empty_or_cross_workspace_filter_is_rejected(pool: Pool, workspace_id: UUID) -> None:
    other_tenant = await insert_workspace(pool, "other")
    run_id = await insert_pending_run(pool, workspace_id, 1)

    with pytest.raises(Invalid) as empty:
        await begin(pool, workspace_id, CancelFilter())
    with pytest.raises(NotFound) as cross_tenant:
        await begin(pool, other_tenant, CancelFilter(run_id=run_id))

    assert (empty.value.code, cross_tenant.value.code) == ("filter.empty", "run.not_found")
    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'pending'") == 1


@pytest.mark.checks_route_event("POST /v1/operations/{operation_id}/abort")
async def test_aborted_operation_leaves_remaining_jobs_pending(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "CHUNK_SIZE", 2)
    run_id = await insert_pending_run(pool, workspace_id, 5)
    operation = await begin(pool, workspace_id, CancelFilter(run_id=run_id))
    operation_id = operation.id

    async with pool.acquire() as conn, conn.transaction():
        first = await abort(conn, workspace_id, operation_id, AuditContext())
        again = await abort(conn, workspace_id, operation_id, AuditContext())

    assert first == again
    abort_events = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'jobs.cancel.abort'"
    assert await pool.fetchval(abort_events) == 1
    assert await advance_operations(pool, asyncio.Event()) == 0
    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'pending'") == 3
    done = await begin(pool, workspace_id, CancelFilter(step_id="a"))
    await advance_operations(pool, asyncio.Event())
    with pytest.raises(Conflict) as late:
        async with pool.acquire() as conn:
            await abort(conn, workspace_id, done.id, AuditContext())
    assert late.value.code == "operation.finished"


@pytest.mark.breaks_invariants  # rows are written without their events
async def test_cancel_queries_do_not_read_finished_jobs(pool: Pool, workspace_id: UUID) -> None:
    run_id = await insert_pending_run(pool, workspace_id, 100)
    await pool.execute(
        """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec,
                             status, completed_at)
           SELECT $1, $2, 'a', 'noop', 'probe', 'bench', gen_random_uuid(), '{}', 'completed', now()
           FROM generate_series(1, 20000)""",
        workspace_id,
        run_id,
    )
    await pool.execute("VACUUM ANALYZE jobs")

    for sql, arguments in (
        (job_operations._MATCHING_JOBS, [workspace_id, *[None] * 5, datetime.now(UTC), 1000]),
        (cancel._FIRST_CHUNK, [run_id, "a", 1000]),
        (job_operations._REMAINING_JOBS, [run_id, None, 1000]),
        (run_hooks._EMPTY_DISPATCHES, [run_id, "run/x"]),
    ):
        found = await plan(pool, sql, *arguments)

        assert re.search(r"jobs_(live|dispatched)", found), found
        assert "Seq Scan on jobs" not in found
