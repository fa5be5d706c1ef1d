"""Hot-path statements use their intended indexes on large tables."""

import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.core.config import DispatchLimits
from runlane.db.connection import Pool
from runlane.db.query import to_sql
from runlane.local.embedded.supervisor import Stack
from runlane.registry.automation import firings, triggers
from runlane.registry.definitions.model import parse_definition
from runlane.registry.fleet import routing
from runlane.registry.inspection import explain, queries
from runlane.registry.lifecycle import waits, wakeups
from runlane.registry.policies import blackouts, fair_share
from runlane.registry.scan_jobs import claims, dispatch, finalization, scope, staging
from tests.support.databases import DatabaseRecycler, populated_recycler
from tests.support.factories import insert_workspace
from tests.support.query_plans import plan

pytestmark = [pytest.mark.breaks_invariants, pytest.mark.slow]  # Rows are inserted without events.


def write_jobs(ids: list[UUID]) -> tuple[str, *tuple[object, ...]]:
    others = ("status", "delay", "charged", "free", "lost", "retryable", "reason", "result_ref")
    arrays = dict.fromkeys(others, [None] * len(ids))
    return to_sql(finalization._WRITE_JOBS, id=ids, attempt=[1] * len(ids), is_outage=False, **arrays)


async def populate(pool: Pool) -> None:
    workspace_id = await insert_workspace(pool, "test", ["127.0.0.0/8"])
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "noop"}}}).as_json()
    run_id: UUID = await pool.fetchval(
        "INSERT INTO job_histories (workspace_id, name, definition) VALUES ($1, 'n', $2) RETURNING id",
        workspace_id,
        definition,
    )
    await pool.execute(
        """INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id)
           VALUES ($1, $2, 'a', 0, 'a', 'noop')""",
        workspace_id,
        run_id,
    )
    await pool.execute(
        """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec,
                             status, completed_at)
           SELECT $1, $2, 'a', 'noop', 'probe', 'bench', gen_random_uuid(), '{}',
                  CASE WHEN n > 10000 THEN 'completed' ELSE 'pending' END,
                  CASE WHEN n > 10000 THEN clock_timestamp() END
           FROM generate_series(1, 30000) n""",
        workspace_id,
        run_id,
    )
    await pool.execute("VACUUM ANALYZE jobs")


@pytest_asyncio.fixture(scope="module")
async def database_recycler(stack: Stack, template: str) -> AsyncIterator[DatabaseRecycler]:
    async with populated_recycler(stack, template, populate) as recycler:
        yield recycler


@pytest_asyncio.fixture
async def workspace_id(pool: Pool) -> UUID:
    return UUID(await pool.fetchval("SELECT id::text FROM workspaces WHERE name = 'test'"))


@pytest_asyncio.fixture
async def many_finished(pool: Pool) -> UUID:
    """A run with 20,000 finished and 10,000 pending jobs."""
    return UUID(await pool.fetchval("SELECT id::text FROM job_histories"))


async def test_due_job_selection_uses_dispatchable_index(pool: Pool, many_finished: UUID) -> None:
    filters = {"has_no_worker": True, "served_zones": [], "exhausted": [], "limit": 100}
    filters |= {"spreads": True, "crowded": ["192.0.2.1"]}
    query_plan = await plan(pool, *to_sql(dispatch._SELECT_DUE, run_id=many_finished, step_id="a", **filters))

    assert "jobs_dispatchable" in query_plan
    assert "Seq Scan" not in query_plan


async def test_dispatch_reads_few_jobs_of_a_step_without_statistics(
    pool: Pool, workspace_id: UUID, many_finished: UUID
) -> None:
    await pool.execute(
        """UPDATE job_histories SET owner = 'owner';
           INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id)
           SELECT workspace_id, run_id, 'b', 1, 'b', 'noop' FROM run_steps;
           UPDATE jobs SET step_id = 'b' WHERE status = 'pending'"""
    )
    rows_read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'jobs'"

    for batches in (0, 2):
        request = dispatch.DispatchRequest(many_finished, workspace_id, "w", "r", "owner", 1, {"b": batches})
        async with pool.acquire() as conn, conn.transaction():
            before = await conn.fetchval(rows_read)
            result = await dispatch.next_batches(conn, request)

            assert await conn.fetchval(rows_read) - before < 1_000
        assert (len(result.dispatches), result.steps[0].has_more) == (batches, True)


async def test_claim_reads_only_rows_of_its_dispatch(pool: Pool, many_finished: UUID) -> None:
    query_plan = await plan(pool, claims._CLAIM, uuid4(), uuid4(), uuid4(), 100, "key", None)

    assert "jobs_dispatched" in query_plan
    assert "Seq Scan on jobs" not in query_plan


async def test_backlog_query_reads_few_buffers_on_a_large_table(pool: Pool, many_finished: UUID) -> None:
    workspace_id = await pool.fetchval("SELECT workspace_id FROM jobs LIMIT 1")
    await pool.execute("ANALYZE")

    async with pool.acquire() as conn:
        rows = await conn.fetch(
            f"EXPLAIN (ANALYZE, TIMING OFF, BUFFERS, FORMAT JSON) {explain._BACKLOG}", workspace_id
        )
        query_plan = await explain.list_backlog(conn, workspace_id)

    text = await plan(pool, explain._BACKLOG, workspace_id)
    assert "jobs_dispatchable" in text
    assert "Seq Scan on jobs" not in text
    assert rows[0][0][0]["Plan"]["Shared Hit Blocks"] < 500
    assert [item.priority for item in query_plan] == ["normal"]


async def test_live_job_check_skips_finished_jobs(pool: Pool, many_finished: UUID) -> None:
    query_plan = await plan(pool, waits._HAS_LIVE_JOBS, many_finished, "a")

    assert "Seq Scan on jobs" not in query_plan
    assert re.search(r"jobs_(live|dispatchable)", query_plan)


async def test_worker_job_count_skips_finished_jobs(
    pool: Pool, workspace_id: UUID, many_finished: UUID
) -> None:
    shown = await plan(pool, queries._COUNT_WORKER_JOBS, workspace_id, uuid4())

    assert "jobs_dispatched" in shown
    assert "Seq Scan" not in shown


async def test_lost_worker_recovery_uses_dispatched_index(pool: Pool, many_finished: UUID) -> None:
    query_plan = await plan(pool, routing._LOST, worker_ids=[uuid4()])

    assert "jobs_dispatched" in query_plan
    assert "Seq Scan on jobs" not in query_plan


async def test_updates_by_id_use_primary_key_despite_stale_statistics(
    pool: Pool, many_finished: UUID
) -> None:
    """With no running jobs at the last ANALYZE, the planner favors partial indexes of live rows."""
    decisions = await plan(pool, *write_jobs([]))
    completions = await plan(pool, finalization._COMPLETE_JOBS, [], [])
    owner, body = [uuid4()] * 3, [None] * 4
    stage = await plan(pool, staging._STAGE, *owner, None, {}, *body)

    assert "jobs_pkey" in decisions
    assert "jobs_pkey" in completions
    assert "jobs_pkey" in stage
    assert "Seq Scan" not in decisions + completions + stage


async def test_finalization_reads_jobs_by_primary_key(pool: Pool, many_finished: UUID) -> None:
    query_plan = await plan(pool, finalization._ATTEMPTS, [uuid4()])

    assert re.findall(r"Scan (.*) jobs\b", query_plan) == ["using jobs_pkey on"]


async def test_suspect_check_uses_suspect_index(pool: Pool, many_finished: UUID) -> None:
    query_plan = await plan(pool, dispatch._IS_SUSPECT_DISPATCHED, uuid4(), "probe")

    assert "jobs_suspect" in query_plan


async def test_shared_usage_reads_only_open_batches(pool: Pool, many_finished: UUID) -> None:
    query_plan = await plan(pool, fair_share._USAGE, "scan.shared.probe", uuid4(), "probe", [])

    assert "dispatches_queued" in query_plan
    assert "Seq Scan on jobs" not in query_plan


async def test_waiting_and_overdue_firings_are_found_by_index(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute(
        """INSERT INTO schedules (workspace_id, name, run, spec, expected_at)
           SELECT $1, n::text, '{}', '{"catch_up_s": 60, "jitter_s": 0}', now() + interval '1 day'
           FROM generate_series(1, 5000) n""",
        workspace_id,
    )
    await pool.execute(
        """INSERT INTO schedule_firings (schedule_id, workspace_id, due_at, outcome)
           SELECT id, workspace_id, to_timestamp(n * 3600), 'skipped'
           FROM schedules, generate_series(1, 5) n"""
    )
    await pool.execute("VACUUM ANALYZE schedules")
    await pool.execute("VACUUM ANALYZE schedule_firings")

    closing = await plan(pool, wakeups._NUDGE_AFTER_RUN, run_id=uuid4())
    overdue = await plan(pool, firings._OVERDUE, uuid4(), 1000)

    assert "schedule_firings_waiting" in closing
    assert "Seq Scan on schedule" not in closing
    assert "schedules_expected" in overdue
    assert "Seq Scan" not in overdue


async def test_blackout_statements_avoid_sequential_scans(pool: Pool, many_finished: UUID) -> None:
    window = {"until": datetime.now(UTC), "scope": {"tags": ["shop"]}, "network_id": None}
    held = await plan(pool, blackouts._DEFER_STEP, **window, run_id=many_finished, step_id="a")
    held += await plan(pool, blackouts._IS_DEFERRED, **window, run_id=many_finished, step_id="a")
    batch = await plan(pool, blackouts._DEFER_DISPATCHED, **window, dispatch_id=uuid4())

    assert "jobs_dispatched" in batch
    assert "Seq Scan on jobs" not in held + batch


async def test_pending_triggers_and_unprepared_targets_are_found_by_index(
    pool: Pool, many_finished: UUID
) -> None:
    await pool.execute(
        """INSERT INTO targets (workspace_id, kind, value)
           SELECT workspace_id, 'domain', 'h' || n FROM job_histories, generate_series(1, 20000) n"""
    )
    await pool.execute(
        "INSERT INTO run_targets (workspace_id, run_id, target_id) SELECT workspace_id, $1, id FROM targets",
        many_finished,
    )
    await pool.execute(
        """INSERT INTO workflow_definitions (workspace_id, name, body)
           SELECT workspace_id, 'd' || n, '{"on": ["target.created"]}'
           FROM job_histories, generate_series(1, 9) n"""
    )
    await pool.execute(
        """INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule, target_id)
           SELECT t.workspace_id, (SELECT min(id::text)::uuid FROM workflow_definitions), 1, 'x', 1, t.id
           FROM targets t"""
    )
    await pool.execute("VACUUM ANALYZE pending_triggers, workflow_definitions, run_targets, targets")

    called = await plan(pool, triggers._CREATE_COMMANDS)
    unprepared = await plan(pool, f"SELECT {scope.is_unprepared_sql('$1::uuid')}", many_finished)
    chunk = to_sql(
        scope._PREPARE_CHUNK, run_id=many_finished, chunk_size=1_000, max_assets=scope.CHUNK_ASSETS
    )
    claimed_jobs = await plan(pool, *chunk)

    assert "pending_triggers_by_definition" in called
    assert "Seq Scan on pending_triggers" not in called
    assert "run_targets_new" in unprepared
    assert "Seq Scan" not in unprepared + claimed_jobs


async def test_large_group_of_results_is_not_compared_with_every_running_job(
    pool: Pool, many_finished: UUID
) -> None:
    """The statistics were gathered while no job was in progress."""
    ids = [uuid4() for _ in range(DispatchLimits().finalize_jobs)]
    attempts = [1] * len(ids)

    async with pool.acquire() as conn, conn.transaction():
        # In a smaller table, the planner prefers a sequential scan by itself.
        await conn.execute("SET LOCAL enable_indexscan = off; SET LOCAL enable_bitmapscan = off")
        sql, *arguments = write_jobs(ids)
        rows = await conn.fetch(f"EXPLAIN {sql}", *arguments)
        rows += await conn.fetch(f"EXPLAIN {finalization._COMPLETE_JOBS}", ids, attempts)

    assert "Nested Loop" not in "\n".join(row[0] for row in rows)
