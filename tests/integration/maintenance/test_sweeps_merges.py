"""The sweep that reruns jobs whose merge failed."""

import asyncio
from uuid import UUID

import pytest

from activities.results import EndedBatch, FinalizeInput
from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core.errors import Conflict
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.runs.cancel import cancel_run, cancel_step
from runlane.registry.scan_jobs.finalization import MAX_MERGE_FAILURES, BatchEnding
from runlane.registry.scans.remerge import remerge_job
from tests.support.registry.dispatched_run import DispatchedRun, RunShape, dispatched_run
from tests.support.registry.run_changes import close_run, close_step
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.sweep_jobs import claim_all, completed, count_events
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def create_failed_merges(
    sweeps: SweepHarness, idle_harness: RunHarness, hosts: int = 1
) -> DispatchedRun:
    """Create a run whose jobs failed because their results could not be merged."""
    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    run = await dispatched_run(
        idle_harness.pool, idle_harness.workspace_id, RunShape("dnsprobe", jobs_each=hosts)
    )
    jobs = await claim_all(host, run)
    results = [(job, FakeResult(records=[{"name": f"bad.{job.spec['host']}"}])) for job in jobs]
    await host.stage(await host.delivery(run.dispatches[0], results))
    await idle_harness.pool.execute("UPDATE job_attempts SET merge_failures = $1", MAX_MERGE_FAILURES - 1)
    async with idle_harness.broken_merge():
        batch = FinalizeInput([EndedBatch(str(run.dispatches[0]), BatchEnding.ENDED)])
        await sweeps.finalize(batch)
    return run


async def test_failed_merge_is_rerun_once_in_its_open_step(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    run = await create_failed_merges(sweeps, idle_harness)

    report = await sweeps.sweep(SweepPart.FAILED_MERGES)
    again = await sweeps.sweep(SweepPart.FAILED_MERGES)

    assert (report, again) == (SweepCounts(1, 1), SweepCounts())
    rows = await idle_harness.pool.fetch(
        """SELECT run_id = $1, status, retryable, generation, failures, failures_before, retry_of IS NOT NULL
           FROM jobs ORDER BY generation""",
        run.run_id,
    )
    assert [tuple(row) for row in rows] == [
        (True, "failed", False, 0, 1, 0, False),
        (True, "pending", False, 1, 0, 1, True),
    ]
    assert await count_events(idle_harness.pool, "job.reset_stuck") == 1


async def test_concurrent_sweeps_rerun_a_closed_runs_jobs_in_one_new_run(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    run = await create_failed_merges(sweeps, idle_harness, hosts=3)
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await close_step(conn, run.run_id, "only")
        await close_run(conn, run.run_id, RunVerb.FAIL)

    reports = await asyncio.gather(*(sweeps.sweep(SweepPart.FAILED_MERGES) for _ in range(2)))
    (new,) = [
        row["id"]
        for row in await idle_harness.pool.fetch(
            "SELECT id FROM job_histories WHERE rerun_of = $1", run.run_id
        )
    ]
    async with idle_harness.workers(), idle_harness.host(completed):
        await sweeps.relay()
        status = await idle_harness.wait_for_result(new)

    assert sum(report.changed for report in reports) == 3
    assert status == "completed"
    assert await idle_harness.count_jobs(run.run_id) == {"failed": 3}
    assert await idle_harness.count_jobs(new) == {"completed": 3}
    assert await idle_harness.row("SELECT trigger, status FROM job_histories WHERE id = $1", new) == (
        "sweep",
        "completed",
    )


async def test_sweep_and_manual_remerge_lock_the_run_before_the_job(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    run = await create_failed_merges(sweeps, idle_harness)
    job_id: UUID = await idle_harness.pool.fetchval("SELECT id FROM jobs")

    async def merged() -> None:
        async with idle_harness.pool.acquire() as conn, conn.transaction():
            await remerge_job(conn, idle_harness.workspace_id, job_id, AuditContext())

    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR NO KEY UPDATE", run.run_id)
        others = [
            asyncio.create_task(coroutine) for coroutine in (sweeps.sweep(SweepPart.FAILED_MERGES), merged())
        ]
        await idle_harness.until(
            "SELECT count(*) = 2 FROM pg_stat_activity WHERE datname = current_database()"
            " AND wait_event_type = 'Lock'"
        )
        await conn.execute("SELECT FROM jobs WHERE id = $1 FOR UPDATE NOWAIT", job_id)
    ends = await asyncio.gather(*others, return_exceptions=True)

    assert {type(end) for end in ends} in (
        {SweepCounts, Conflict},
        {SweepCounts, type(None)},
    )  # The loser finds that the job has been rerun.
    assert await idle_harness.value("SELECT count(*) FROM jobs") == 2


@pytest.mark.parametrize("step_id", [None, "only"], ids=["run", "step"])
async def test_failed_merge_of_a_cancelled_run_or_step_is_not_rerun(
    sweeps: SweepHarness, idle_harness: RunHarness, step_id: str | None
) -> None:
    run = await create_failed_merges(sweeps, idle_harness)
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        if step_id is None:
            await cancel_run(conn, idle_harness.workspace_id, run.run_id)
        else:
            await cancel_step(conn, StepIdentity(idle_harness.workspace_id, run.run_id, step_id))

    report = await sweeps.sweep(SweepPart.FAILED_MERGES)

    assert report == SweepCounts()
    assert await idle_harness.value("SELECT count(*) FROM jobs") == 1


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE jobs SET failures_before = 3",
        "UPDATE jobs SET target_id = NULL",
        "UPDATE targets SET deleted_at = clock_timestamp()",
        "UPDATE jobs SET retryable = false",
    ],
    ids=["budget spent", "no target", "target deleted", "not retryable"],
)
async def test_ineligible_failed_job_is_not_modified(
    sweeps: SweepHarness, idle_harness: RunHarness, statement: str
) -> None:
    await create_failed_merges(sweeps, idle_harness)
    await idle_harness.pool.execute(statement)
    before = await idle_harness.row("SELECT xmin::text, status FROM jobs")

    reports = [await sweeps.sweep(SweepPart.FAILED_MERGES) for _ in range(2)]

    assert reports == [SweepCounts(), SweepCounts()]
    assert await idle_harness.row("SELECT xmin::text, status FROM jobs") == before
