"""The API for pending reasons and the backlog."""

from uuid import UUID, uuid4

import asyncpg
import pytest

from runlane.core import names
from runlane.db.connection import Pool
from runlane.db.query import to_sql
from runlane.registry.inspection import explain
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.dispatched_run import RunShape, dispatched_run

# Rows are changed without their events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants, pytest.mark.ci]

WORKER = """
INSERT INTO workers (tenancy, workspace_id, name, token_digest, incarnation, status, toolsets, slots)
VALUES ('workspace', $1, 'edge', $2, uuidv7(), $3, '{probe}', '{"probe": 4}')
ON CONFLICT DO NOTHING
"""


async def _explain(caller: Caller, job_id: object) -> tuple[str | None, str]:
    response = await caller.http.get(f"/v1/jobs/{job_id}/pending-reasons")
    assert response.status_code == 200, response.text
    found = response.json()
    explanation = found["explanation"]
    return (explanation["reason"] if explanation else None), found["text"]


async def test_pending_reason_tracks_state_changes(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    workspace_id = caller.workspace_id
    run = await dispatched_run(pool, workspace_id, RunShape(batches=1, jobs_each=2))
    job_id = await pool.fetchval("SELECT id FROM jobs ORDER BY created_at, id LIMIT 1")
    last_id = await pool.fetchval("SELECT id FROM jobs ORDER BY created_at DESC, id DESC LIMIT 1")
    queue = names.scan_queue(workspace_id, "probe")

    reason, text = await _explain(caller, job_id)
    assert (reason, text) == ("no_worker", "no live worker for the toolset probe")

    await pool.execute(WORKER, workspace_id, b"d" * 32, "draining")
    assert (await _explain(caller, job_id))[1] == "no live worker for the toolset probe (1 draining)"

    await pool.execute("UPDATE workers SET status = 'online'")
    reason, text = await _explain(caller, job_id)
    assert reason == "queued"
    assert text.startswith(f"dispatched; waiting on {queue} since ")

    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    assert await _explain(caller, last_id) == ("in_line", "in line; jobs ahead in its step: 1")

    await pool.execute("UPDATE jobs SET due_at = clock_timestamp() + interval '1 hour', failures = 2")
    reason, text = await _explain(caller, job_id)
    assert reason == "back_off"
    assert text.endswith("after failure 2 of 4")

    await pool.execute("UPDATE jobs SET target_id = NULL")
    assert (await _explain(caller, job_id))[0] == "target_deleted"

    for level, of_workspace, of_run, expected in (
        ("run", workspace_id, run.run_id, "run_paused"),
        ("workspace", workspace_id, None, "workspace_paused"),
        ("platform", None, None, "maintenance"),
    ):
        await pool.execute(
            """INSERT INTO pauses (level, workspace_id, run_id, reason, created_by)
               VALUES ($1, $2, $3, 'upgrade', 'ana')""",
            level,
            of_workspace,
            of_run,
        )
        reason, text = await _explain(caller, job_id)
        assert reason == expected
        assert "by ana" in text
        assert text.endswith(": upgrade")


async def test_job_that_is_not_pending_reports_its_status(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await dispatched_run(pool, caller.workspace_id)
    await pool.execute(WORKER, caller.workspace_id, b"d" * 32, "online")
    job_id = await pool.fetchval(
        """UPDATE jobs SET status = 'in_progress', attempt = 1, picked_at = clock_timestamp(),
                           worker_id = (SELECT id FROM workers) RETURNING id"""
    )

    reason, text = await _explain(caller, job_id)
    assert reason is None
    assert text.startswith("in progress on edge since ")

    await pool.execute(
        "UPDATE jobs SET status = 'failed', completed_at = clock_timestamp(), reason = 'budget'"
    )
    assert (await _explain(caller, job_id))[1].endswith("UTC: budget")


async def test_run_groups_its_jobs_by_pending_reason(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    target = await api.add_target(caller)
    run_id = await api.start_run(caller, target)
    accepted = (await caller.http.get(f"/v1/runs/{run_id}/pending-reasons")).json()
    await pool.execute("UPDATE job_histories SET status = 'running', started_at = clock_timestamp()")

    found = (await caller.http.get(f"/v1/runs/{run_id}/pending-reasons")).json()
    one = (await caller.http.get(f"/v1/runs/{run_id}/pending-reasons", params={"step": "ports"})).json()

    assert accepted["steps"][0]["groups"][0]["explanation"]["reason"] == "run_not_started"
    groups = {
        step["step_id"]: [(group["jobs"], group["explanation"]["reason"]) for group in step["groups"]]
        for step in found["steps"]
    }
    assert groups == {
        "subdomains": [(1, "no_worker")],
        **{
            step: [(0, "upstream")]
            for step in ("ports", "http", "findings", "dns_checks", "service_checks", "udp_checks")
        },
        **{step: [(0, "upstream")] for step in ("nmap", "nmap_scripts", "httpx", "nuclei")},
    }
    assert [step["groups"][0]["explanation"]["text"] for step in one["steps"]] == ["waiting for subdomains"]


async def test_job_or_run_of_another_workspace_returns_404(api: ApiHarness, caller: Caller) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))
    job_id = (await caller.http.get("/v1/jobs")).json()["items"][0]["id"]

    async with api.caller("theirs") as other:
        for path, code in (
            (f"/v1/jobs/{job_id}/pending-reasons", "job.not_found"),
            (f"/v1/runs/{run_id}/pending-reasons", "run.not_found"),
            (f"/v1/jobs/{uuid4()}/pending-reasons", "job.not_found"),
        ):
            assert_problem(await other.http.get(path), 404, code)
    assert UUID(run_id)


async def test_diagnosis_queries_use_indexes(caller: Caller, pool: Pool, settings: Settings) -> None:
    run = await dispatched_run(pool, caller.workspace_id, RunShape(batches=1, jobs_each=2))
    job_id = await pool.fetchval("SELECT id FROM jobs LIMIT 1")
    await pool.execute(
        """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec,
                             status, completed_at)
           SELECT workspace_id, run_id, step_id, tool_id, toolset, category, gen_random_uuid(), '{}',
                  'completed', clock_timestamp()
           FROM (SELECT * FROM jobs LIMIT 1) j, generate_series(1, 20000)"""
    )
    owner = await asyncpg.connect(settings.database_url)
    await owner.execute("ANALYZE jobs")
    await owner.close()

    async def plan(statement: str, *args: object) -> str:
        rows = await pool.fetch(f"EXPLAIN (COSTS OFF) {statement}", *args)
        return "\n".join(row[0] for row in rows)

    params = {"workspace_id": caller.workspace_id, "run_id": run.run_id, "job_id": job_id}
    plans = [
        await plan(*to_sql(explain._JOB_STATE, exhausted=[], **params)),
        await plan(*to_sql(explain._RUN_STATE, exhausted=[], **params)),
        await plan(explain._JOBS_AHEAD, caller.workspace_id, job_id),
        await plan(explain._BATCHES_AHEAD, caller.workspace_id, job_id),
    ]

    assert all("Seq Scan on jobs" not in item for item in plans), plans
    assert "jobs_pkey" in plans[0]
    assert "jobs_dispatchable" in plans[2]


async def test_backlog_shows_the_oldest_job_per_priority(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    run = await dispatched_run(pool, caller.workspace_id, RunShape(batches=1, jobs_each=4))
    ids = [
        row["id"] for row in await pool.fetch("SELECT id FROM jobs WHERE run_id = $1 ORDER BY id", run.run_id)
    ]
    for job_id, priority, hours in zip(ids, (0, 4, 4, 3), (1, 9, 2, 5), strict=True):
        await pool.execute(
            """UPDATE jobs SET priority = $2::smallint,
                      created_at = clock_timestamp() - make_interval(hours => $3),
                      dispatch_id = CASE WHEN $2::smallint = 0 THEN dispatch_id END
               WHERE id = $1""",
            job_id,
            priority,
            hours,
        )

    found = (await caller.http.get("/v1/backlog")).json()["items"]
    async with api.caller("other") as other:
        assert (await other.http.get("/v1/backlog")).json() == {"items": []}

    assert [(item["toolset"], item["priority"], UUID(item["job_id"])) for item in found] == [
        ("probe", "critical", ids[0]),  # dispatched
        ("probe", "low", ids[3]),  # not dispatched
        ("probe", "background", ids[1]),
    ]
    assert [int(item["waited_s"] // 3600) for item in found] == [1, 5, 9]
