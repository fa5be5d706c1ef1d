"""Run progress, and filtering and sorting of the run list."""

import asyncio
from datetime import UTC, datetime, timedelta
from uuid import UUID

import asyncpg
import pytest
from sqlalchemy import desc

from runlane.db.connection import Pool
from runlane.db.query import explain
from runlane.registry.inspection import progress
from runlane.registry.inspection.progress import JobCountCache
from runlane.registry.inspection.queries import RunFilter, select_runs
from runlane.registry.lifecycle.states import JobStatus, RunStatus
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem

# Rows are written without their events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants, pytest.mark.ci]

LONG_AGO = datetime(2026, 1, 1, tzinfo=UTC)


async def _add_jobs(pool: Pool, run_id: str, count: int, ended_s_ago: float) -> None:
    await pool.execute(
        """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec,
                             status, completed_at)
           SELECT workspace_id, run_id, step_id, tool_id, toolset, category, gen_random_uuid(), '{}',
                  'completed', clock_timestamp() - make_interval(secs => $3)
           FROM (SELECT * FROM jobs WHERE run_id = $1 LIMIT 1) j, generate_series(1, $2)""",
        UUID(run_id),
        count,
        ended_s_ago,
    )


async def test_progress_reports_counts_and_estimates(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))
    await pool.execute("UPDATE run_steps SET opened_at = opened_at - interval '10 min' WHERE position = 0")

    first = (await caller.http.get(f"/v1/runs/{run_id}/progress")).json()
    await _add_jobs(pool, run_id, 60, 1.0)
    later = (await caller.http.get(f"/v1/runs/{run_id}/progress")).json()

    assert (first["total"], first["ended"]) == (1, 0)
    assert first["steps"][0]["estimate"]["unknown"] == "too few jobs have finished"
    assert first["steps"][1]["estimate"]["unknown"] == "the step has not started"
    assert (later["total"], later["ended"]) == (61, 60)
    assert later["steps"][0]["jobs"] == {"completed": 60, "pending": 1}
    assert later["steps"][0]["estimate"] == {"left_s": 1.0, "per_minute": 60.0, "unknown": None}
    assert later["estimate"]["unknown"] == "steps not yet started: 10"
    run = (await caller.http.get(f"/v1/runs/{run_id}")).json()
    assert run["jobs"] == {"completed": 60, "pending": 1}
    async with api.caller("theirs") as other:
        assert_problem(await other.http.get(f"/v1/runs/{run_id}/progress"), 404, "run.not_found")


async def test_cached_counts_avoid_reading_old_jobs(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))
    run = (caller.workspace_id, UUID(run_id))
    cache = JobCountCache()
    await _add_jobs(pool, run_id, 20_000, 3_600.0)
    async with pool.acquire() as conn:
        await cache.count_jobs(conn, *run)
        await _add_jobs(pool, run_id, 30, 61.0)  # Older than the window that is recounted.
        await _add_jobs(pool, run_id, 40, 5.0)
        # Jobs backdated into the cached period are found only by the next full count.
        cached = await cache.count_jobs(conn, *run)
        fresh = await JobCountCache().count_jobs(conn, *run)
        await conn.execute("VACUUM ANALYZE jobs")
        rows = await conn.fetch(
            f"EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF) {progress._COUNT_JOBS}",
            *run,
            datetime.now(UTC) - timedelta(seconds=60),
            60.0,
        )
    plan = "\n".join(row[0] for row in rows)

    key = ("subdomains", JobStatus.COMPLETED)
    assert fresh.jobs[key] == 20_070
    assert cached.jobs[key] in (20_040, 20_070)
    assert cached.recent == fresh.recent == {"subdomains": 40}
    assert "jobs_ended" in plan
    assert "Seq Scan" not in plan


async def test_runs_can_be_filtered_and_sorted(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    target = await api.add_target(caller)
    ids = [await api.start_run(caller, target) for _ in range(3)]
    for run_id, name, kind, by, days in (
        (ids[0], "weekly external", "workflow", "ana", 3),
        (ids[1], "100% of it", "discovery", "ben", 2),
        (ids[2], "Weekly internal", "workflow", "ana", 1),
    ):
        await pool.execute(
            """UPDATE job_histories SET name = $2, kind = $3, created_by = $4,
                      created_at = $5::timestamptz + make_interval(days => $6) WHERE id = $1""",
            UUID(run_id),
            name,
            kind,
            by,
            LONG_AGO,
            days,
        )

    async def list_runs(query: str) -> list[int]:
        response = await caller.http.get(f"/v1/runs{query}")
        assert response.status_code == 200, response.text
        return [ids.index(row["id"]) for row in response.json()["items"]]

    assert await list_runs("") == [0, 1, 2]  # the newest first
    assert await list_runs("?sort=created_at") == [2, 1, 0]
    assert await list_runs("?sort=name") in ([1, 0, 2], [1, 2, 0])  # depends on the collation
    assert await list_runs("?sort=-started_by") == [1, 0, 2]
    assert await list_runs("?name=WEEKLY") == [0, 2]
    assert await list_runs("?name=100%25") == [1]
    assert await list_runs("?kind=scan&started_by=ana&until=2026-01-03T00:00:00Z") == [2]
    assert await list_runs("?since=2026-01-03T00:00:00%2B00:00") == [0, 1]
    assert await list_runs("?limit=2&sort=status") == [2, 1]
    for query in ("?since=2026-01-03T00:00:00", "?since=0001-01-01T00:00:00%2B14:00", "?name=a%00", "?by=x"):
        assert_problem(await caller.http.get(f"/v1/runs{query}"), 422, "request.invalid")


async def test_run_list_uses_its_index_without_sorting(
    caller: Caller, pool: Pool, settings: Settings
) -> None:
    await pool.execute(
        """INSERT INTO job_histories (workspace_id, name, definition, created_at)
           SELECT $1, 'n', '{}', $2::timestamptz + make_interval(mins => n)
           FROM generate_series(1, 20000) n""",
        caller.workspace_id,
        LONG_AGO,
    )
    owner = await asyncpg.connect(settings.database_url)
    await owner.execute("ANALYZE job_histories")
    await owner.close()
    combined = RunFilter(
        [RunStatus.ACCEPTED], "scan", "n", since=LONG_AGO, until=LONG_AGO + timedelta(days=2)
    )
    for filters in (RunFilter(), combined):
        statement = (
            select_runs(caller.workspace_id, filters).order_by(desc("created_at"), desc("id")).limit(51)
        )
        async with pool.acquire() as conn:
            plan = await explain(conn, statement)

        assert "job_histories_list" in plan
        assert "Sort" not in plan


async def test_concurrent_polls_count_each_job_once(
    api: ApiHarness, caller: Caller, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))
    run = (caller.workspace_id, UUID(run_id))
    cache = JobCountCache()
    async with pool.acquire() as first, pool.acquire() as second:
        await cache.count_jobs(first, *run)
        await _add_jobs(pool, run_id, 3, 1.0)
        monkeypatch.setattr(progress, "RECENT_S", 0.0)  # The next poll caches the new jobs.

        polls = await asyncio.gather(cache.count_jobs(first, *run), cache.count_jobs(second, *run))
        later = await cache.count_jobs(first, *run)

    assert [counts.by_status()[JobStatus.COMPLETED] for counts in (*polls, later)] == [3, 3, 3]
