"""The sweeps remove what runs repeated, and the runs' summaries, reports and changes stay the same."""

from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from activities import sweeps as sweep_activities
from runlane.db.connection import Pool
from runlane.inventory.statistics import summaries
from runlane.maintenance import compaction
from runlane.maintenance.model import SWEEPS, SweepCounts, SweepPart
from runlane.registry.inspection.progress import JobCountCache
from runlane.registry.inspection.queries import get_run
from runlane.scanning.tools import Category
from tests.support.api_harness import ApiHarness, Caller
from tests.support.guards import commit
from tests.support.registry.estate import REDIS, Estate
from tests.support.registry.merge_harness import MergeHarness, screenshot
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.scanner.scan_records import PORTS, URL

# Jobs are completed without their events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]

A, B = "127.3.0.1", "127.3.0.2"

# `Estate` merges results without running the jobs. Ids are backdated, because the sweeps read their time.
COMPLETE_JOBS = """
WITH done AS (
  UPDATE jobs SET id = uuidv7(-$2::int * interval '1 day'), status = 'completed', attempt = 1, reason = NULL,
    completed_at = now() - $2 * interval '1 day'
  WHERE run_id = $1 RETURNING *
), closed AS (
  UPDATE job_histories SET status = 'completed', closed_at = now() - $2 * interval '1 day' WHERE id = $1
), announced AS (
  DELETE FROM pending_scan_events WHERE run_id = $1
)
INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                          ended_at, outcome, summary, coverage)
SELECT id, 1, workspace_id, id, id, id, 'k', now(), 'completed', '{"new": 0, "rejected": 0}',
  CASE category WHEN 'ports_scanner' THEN '{"inconclusive": "22"}'
    ELSE jsonb_build_object('checks', jsonb_build_array(tool_id || (spec ->> 'port'))) END
FROM done
"""


@pytest.fixture
def estate(api: ApiHarness, caller: Caller) -> Estate:
    names: dict[str, list[str] | str] = {"a.lab.test": [A], "b.lab.test": [B], "c.lab.test": [B]}
    return Estate(api, caller, names, {A: {REDIS}, B: set()})


async def scan(estate: Estate, days_ago: int) -> UUID:
    run_id = await estate.scan("lab.test")
    await estate.api.pool.execute(COMPLETE_JOBS, run_id, days_ago)
    return run_id


async def get(estate: Estate, path: str, **params: Any) -> Any:
    response = await estate.caller.http.get(f"/v1/{path}", params=params)
    assert response.is_success, response.text
    return response.json()


async def report(estate: Estate, **params: Any) -> Any:
    """Return a report without the two values that are read from the clock."""
    document = await get(estate, "report", format="json", **params)
    if progress := (document["overview"] or {}).get("progress"):
        for figures in (progress["total"], *progress["severities"].values()):
            figures["median_age_days"] = figures["median_age_days"] is not None
    return document | {"generated_at": None}


async def sweep_jobs(sweeps: SweepHarness) -> SweepCounts:
    parts = SweepPart.RUN_OUTCOMES, *SWEEPS["jobs"].parts
    total = sum([await sweeps.sweep(part) for part in parts], SweepCounts())
    assert total.failed == 0
    return total


async def list_jobs(pool: Pool, run_id: UUID) -> list[UUID]:
    return [row[0] for row in await pool.fetch("SELECT id FROM jobs WHERE run_id = $1 ORDER BY id", run_id)]


@pytest.mark.slow
async def test_compacted_run_has_the_same_counts_and_reports(
    estate: Estate, sweeps: SweepHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep_activities, "PAGE_SIZE", 4)
    run_id = await scan(estate, 8)
    unreachable = "UPDATE jobs SET reason = 'unreachable' WHERE tool_id = 'webprobe' RETURNING id"
    gap_jobs, jobs = await pool.fetch(unreachable), await list_jobs(pool, run_id)

    async def read() -> list[Any]:
        async with pool.acquire() as conn:
            run = await get_run(conn, estate.caller.workspace_id, run_id, JobCountCache())
        filters: list[Any] = [{"run": run_id}, {"run": run_id, "host": "c.lab.test"}, {}]
        return [replace(run, compacted_jobs=0), *[await report(estate, **each) for each in filters]]

    before = await read()
    await sweeps.sweep(SweepPart.RUN_OUTCOMES)
    assert await read() == before
    await sweep_jobs(sweeps)

    assert await list_jobs(pool, run_id) == []
    assert (await get(estate, f"runs/{run_id}"))["compacted_jobs"] == len(jobs)
    [gap] = [each for each in before[1]["summary"]["gaps"] if each["reason"] == "unreachable"]
    assert {each["job_id"] for each in gap["subjects"]} == {str(row[0]) for row in gap_jobs}
    assert all(each["checks"]["total"] for each in before[1:])
    gap["subjects"] = [each | {"job_id": None} for each in gap["subjects"]]
    assert await read() == before
    assert await sweep_jobs(sweeps) == SweepCounts()


@pytest.mark.slow
async def test_only_routine_jobs_of_old_scans_are_compacted(
    estate: Estate, sweeps: SweepHarness, pool: Pool
) -> None:
    old, retest, recent = await scan(estate, 8), await scan(estate, 8), await scan(estate, 6)
    await pool.execute("UPDATE job_histories SET rescan_of = id WHERE id = $1", retest)
    changes = (
        "UPDATE jobs SET status = 'failed' WHERE id = $1",
        "UPDATE jobs SET attempt = 2 WHERE id = $1",
        "UPDATE jobs SET retry_of = id WHERE id = $1",
        "UPDATE jobs SET toolset = 'workflow' WHERE id = $1",
        """UPDATE job_attempts SET summary = '{"new": 1}' WHERE job_id = $1""",
        """UPDATE job_attempts SET summary = '{"rejected": 1}' WHERE job_id = $1""",
    )
    before = [await list_jobs(pool, run_id) for run_id in (old, retest, recent)]
    for change, job_id in zip(changes, before[0], strict=False):
        await pool.execute(change, job_id)

    await sweep_jobs(sweeps)

    assert len(before[0]) > len(changes)
    after = [await list_jobs(pool, run_id) for run_id in (old, retest, recent)]
    assert after == [before[0][: len(changes)], *before[1:]]


@pytest.mark.core
@pytest.mark.slow
async def test_pruned_runs_keep_their_changes(
    estate: Estate, sweeps: SweepHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "ROWS_PER_STATEMENT", 2)
    runs = []
    for title in ("Old", "Old", "New", "New", "New"):
        estate.pages["a.lab.test"] = {"title": title}
        runs.append(await scan(estate, 181))
    await sweeps.sweep(SweepPart.RUN_OUTCOMES)
    await sweeps.sweep(SweepPart.ROUTINE_JOBS)
    await commit(pool, summaries.rebuild_all)

    async def read() -> list[Any]:
        diffs = [await get(estate, f"runs/{runs[3]}/diff", base=runs[1])]
        diffs += [await get(estate, f"runs/{run_id}/diff") for run_id in runs]
        return [diffs, await get(estate, "findings", run=runs[4]), await get(estate, "hosts", run=runs[4])]

    before = await read()
    await sweep_jobs(sweeps)

    assert [each["detail"] for each in before[0][0]["changes"]] == ["title: Old → New"]
    assert await read() == before
    kinds = "SELECT array_agg(kind ORDER BY kind) FROM run_observations WHERE run_id = $1"
    assert [await pool.fetchval(kinds, run_id) for run_id in runs[1:4]] == [None, ["service"], None]
    assert "no longer listed" in (await get(estate, f"runs/{runs[3]}"))["summary"]["warning"]
    assert await pool.fetchval("SELECT count(*) FROM compacted_jobs") == 0
    assert [row[0] for row in await pool.fetch("SELECT run_id FROM http_responses")] == [runs[4]] * 3


@pytest.mark.parametrize(("last_status", "kept"), [("completed", 1), ("failed", 2)])
async def test_thin_scans_keep_only_the_target_rows_that_a_summary_needs(
    estate: Estate, sweeps: SweepHarness, pool: Pool, last_status: str, kept: int
) -> None:
    target = await estate.api.add_target(estate.caller)
    runs = []
    for _ in range(3):
        await estate.api.start_run(estate.caller, target)
        runs.append(await pool.fetchval("SELECT id FROM job_histories WHERE closed_at IS NULL"))
        await pool.execute(COMPLETE_JOBS, runs[-1], 181)
    await pool.execute("UPDATE job_histories SET status = $2 WHERE id = $1", runs[-1], last_status)

    async def read() -> list[Any]:
        await commit(pool, summaries.rebuild_all)
        first = await get(estate, f"runs/{runs[0]}")
        return [
            await pool.fetch("SELECT last_run_id, scanned_at FROM target_summaries"),
            [first["target_values"], first["targets_total"], len(first["steps"])],
            [await get(estate, f"runs/{run_id}/diff") for run_id in runs],
            (await report(estate, run=runs[0]))["targets"],
        ]

    before = await read()
    await sweep_jobs(sweeps)

    assert await pool.fetchval("SELECT array_agg(run_id ORDER BY run_id) FROM run_targets") == runs[-kept:]
    assert await read() == before


async def test_first_and_latest_urls_screenshots_and_open_runs_responses_stay(
    sweeps: SweepHarness, pool: Pool
) -> None:
    harness, runs = await MergeHarness.create(pool), []
    service = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    await harness.merge(PORTS, harness.job(PORTS, service))
    page = {"url": URL, "status": 200}
    records = {
        Category.HTTP_PROBE: page,
        Category.URL_DISCOVERY: page | {"depth": 0, "found_in": "link"},
        Category.SCREENSHOT: screenshot(URL),
    }
    new_run = "INSERT INTO job_histories (workspace_id, name, definition) VALUES ($1, 'r', '{}') RETURNING id"
    for minute in (1, 2, 3):
        runs.append(await pool.fetchval(new_run, harness.workspace_id))
        harness = replace(harness, run_id=runs[-1])
        for category, record in records.items():
            await harness.merge(category, harness.job(category, record, minute=minute))
    close = "UPDATE job_histories SET status = 'completed', closed_at = '2020-01-01' WHERE id = ANY ($1)"
    await pool.execute(close, runs[1:])

    await sweep_jobs(sweeps)

    for table in ("http_responses", "url_observations", "screenshots"):
        rows = await pool.fetch(f"SELECT run_id FROM {table} ORDER BY observed_at")  # noqa: S608
        assert [row[0] for row in rows] == [runs[0], runs[2]], table
