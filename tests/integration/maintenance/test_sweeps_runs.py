"""Recovery sweeps for silent workers, lost workflows and nudges, and orphaned jobs."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from uuid import UUID

import pytest

from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.db import commands
from runlane.db.connection import Pool
from runlane.maintenance import recovery
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.maintenance.workers import record_replica_health
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.settings import Settings
from tests.support.api_harness import open_api
from tests.support.registry.dispatched_run import DispatchedRun, RunShape, dispatched_run
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.sweep_jobs import claim_all, completed, count_events
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.integration

AGE_RUN = "UPDATE job_histories SET created_at = created_at - $2::interval WHERE id = $1"


async def record_healthy_replica(pool: Pool, *, for_s: float = 120) -> None:
    """Record an API replica that has been healthy for `for_s` seconds."""
    async with pool.acquire() as conn:
        await record_replica_health(conn, "replica", for_s)


async def silence(pool: Pool, host: FakeScanWorker) -> None:
    """Make a worker appear silent for more than a minute."""
    await pool.execute(
        """UPDATE workers SET stream_seen_at = stream_seen_at - interval '70 s',
                              heartbeat_at = heartbeat_at - interval '70 s' WHERE id = $1""",
        host.worker_id,
    )


async def age(pool: Pool, run_id: UUID, by: timedelta) -> None:
    await pool.execute(AGE_RUN, run_id, by)


async def create_runs(idle_harness: RunHarness, count: int) -> list[UUID]:
    """Create `count` runs, each on its own target."""
    run_ids = []
    for _ in range(count):
        run_ids.append(await idle_harness.begin(graph(a=[])))
        await idle_harness.pool.execute("UPDATE targets SET value = id::text")
    return run_ids


async def test_job_of_a_silent_worker_is_completed_by_another(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    gate = Gate()
    async with idle_harness.workers(), idle_harness.host(gate.tool, slots=1) as host:
        run_id = await idle_harness.start(graph(a=[]))
        await gate.entered()
        await silence(idle_harness.pool, host)
        await record_healthy_replica(idle_harness.pool)

        report = await sweeps.sweep(SweepPart.SILENT_WORKERS)
        again = await sweeps.sweep(SweepPart.SILENT_WORKERS)
        await sweeps.relay()
        async with idle_harness.host(completed):
            status = await idle_harness.wait_for_result(run_id)
        gate.open()

    assert (report, again) == (SweepCounts(1, 1), SweepCounts())
    assert status == "completed"
    assert await count_events(idle_harness.pool, "worker.timed_out") == 1
    assert await idle_harness.row("SELECT attempt, failures, free_attempts FROM jobs") == (2, 0, 1)


@pytest.mark.parametrize("steady_s", [None, 20.0], ids=["no replica", "replica just back"])
async def test_silent_worker_stays_online_without_a_healthy_api_replica(
    sweeps: SweepHarness, idle_harness: RunHarness, steady_s: float | None
) -> None:
    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    await silence(idle_harness.pool, host)
    if steady_s is not None:
        await record_healthy_replica(idle_harness.pool, for_s=steady_s)

    report = await sweeps.sweep(SweepPart.SILENT_WORKERS)

    assert report == SweepCounts()
    assert await idle_harness.value("SELECT status FROM workers") == "online"


async def test_api_replica_records_its_health(sweeps: SweepHarness, settings: Settings) -> None:
    async with open_api(settings, sweeps.pool):
        await until(lambda: sweeps.pool.fetchval("SELECT seen_at >= healthy_since FROM api_replicas"))


async def test_terminated_workflow_of_an_open_run_is_restarted(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    async with idle_harness.workers():
        lost, healthy, young = await create_runs(idle_harness, 3)
        await sweeps.relay()
        for run_id in (lost, young):
            await idle_harness.handle(run_id).terminate("test")
        for run_id in (lost, healthy):
            await age(idle_harness.pool, run_id, timedelta(minutes=2))

        report = await sweeps.sweep(SweepPart.LOST_WORKFLOWS)
        again = await sweeps.sweep(SweepPart.LOST_WORKFLOWS)
        relayed = await sweeps.relay()
        async with idle_harness.host(completed):
            status = await idle_harness.wait_for_result(lost)
            await idle_harness.wait_for_result(healthy)

    assert (report, again) == (SweepCounts(2, 1), SweepCounts(1, 0))
    assert relayed == 1
    assert status == "completed"
    assert await idle_harness.value("SELECT status FROM job_histories WHERE id = $1", young) != "completed"


async def test_lost_nudge_is_repeated_after_thirty_seconds(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    run_id = await idle_harness.begin(graph(a=[]))
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await commands.nudge(conn, [names.run_workflow_id(run_id)])
    mark_sent = "UPDATE commands SET done_at = clock_timestamp() WHERE kind = 'nudge'"
    late = "UPDATE job_histories SET nudged_at = nudged_at - interval '31 s'"

    await idle_harness.pool.execute(late)
    unsent = await sweeps.sweep(SweepPart.LATE_NUDGES)
    await idle_harness.pool.execute(mark_sent)
    first = await sweeps.sweep(SweepPart.LATE_NUDGES)
    await idle_harness.pool.execute(mark_sent)
    at_once = await sweeps.sweep(SweepPart.LATE_NUDGES)

    assert [unsent.changed, first.changed, at_once.changed] == [0, 1, 0]
    assert await idle_harness.value("SELECT count(*) FROM commands WHERE kind = 'nudge'") == 2


async def test_orphaned_jobs_are_merged_if_staged_and_otherwise_released(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    run = await dispatched_run(idle_harness.pool, idle_harness.workspace_id, RunShape(batches=3, jobs_each=1))
    first, *_ = await claim_all(host, DispatchedRun(run.run_id, run.dispatches[:2]))
    await host.stage(await host.delivery(run.dispatches[0], [(first, FakeResult())]))
    await idle_harness.pool.execute("UPDATE dispatches SET closed_at = clock_timestamp() - interval '3 min'")

    report = await sweeps.sweep(SweepPart.ORPHANED_JOBS)
    again = await sweeps.sweep(SweepPart.ORPHANED_JOBS)

    assert (report, again) == (SweepCounts(3, 3), SweepCounts())
    rows = await idle_harness.pool.fetch(
        "SELECT status, attempt, dispatch_id IS NULL FROM jobs ORDER BY 1, 2"
    )
    assert [tuple(row) for row in rows] == [
        ("completed", 1, False),
        ("pending", 0, True),
        ("pending", 1, True),
    ]
    assert await idle_harness.value("SELECT nudged_at IS NOT NULL FROM job_histories")


async def test_run_completes_after_a_busy_shard_is_terminated(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    small = replace(idle_harness, limits=DispatchLimits(window=1, budget=1, open_shards=1))
    taken: list[UUID] = []
    entered = asyncio.Event()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        taken.append(job.job_id)
        if len(taken) == 2:
            entered.set()
            await asyncio.Event().wait()
        return FakeResult()

    async with small.workers(), small.host(tool):
        run_id = await small.start(graph(a=[]), count=3)
        await asyncio.wait_for(entered.wait(), WAIT_S)
        shard = names.shard_workflow_id(run_id, "a", 0)
        await sweeps.temporal.get_workflow_handle(shard).terminate("test")
        await small.until("SELECT closed_at IS NOT NULL FROM run_shards WHERE workflow_id = $1", shard)
        young = await sweeps.sweep(SweepPart.ORPHANED_JOBS)
        await small.pool.execute("UPDATE run_shards SET closed_at = closed_at - interval '3 min'")

        report = await sweeps.sweep(SweepPart.ORPHANED_JOBS)
        await small.relay()
        status = await small.wait_for_result(run_id)

    assert (young, report) == (SweepCounts(), SweepCounts(1, 1))
    assert status == "completed"
    assert await small.count_jobs(run_id) == {"completed": 3}
    assert await small.value("SELECT attempt FROM jobs WHERE id = $1", taken[1]) == 2


@pytest.mark.core
async def test_workflow_is_nudged_when_its_worker_goes_offline(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    await claim_all(host, await dispatched_run(idle_harness.pool, idle_harness.workspace_id))
    owned = await sweeps.sweep(SweepPart.ORPHANED_JOBS)
    await idle_harness.pool.execute("UPDATE workers SET status = 'offline'")

    report = await sweeps.sweep(SweepPart.ORPHANED_JOBS)

    assert (owned, report) == (SweepCounts(), SweepCounts(1, 1))
    assert await idle_harness.value("SELECT status FROM jobs") == "in_progress"
    assert await idle_harness.value("SELECT nudged_at IS NOT NULL FROM job_histories")


async def test_only_recent_stalled_runs_are_nudged(sweeps: SweepHarness, idle_harness: RunHarness) -> None:
    stalled, busy, fresh, ancient = await create_runs(idle_harness, 4)
    for run_id in (stalled, fresh, ancient):
        await idle_harness.pool.execute("DELETE FROM jobs WHERE run_id = $1", run_id)
    for run_id in (stalled, busy):
        await age(idle_harness.pool, run_id, timedelta(minutes=3))
    await age(idle_harness.pool, ancient, timedelta(days=8))

    report = await sweeps.sweep(SweepPart.STALLED_RUNS)

    assert report == SweepCounts(1, 1)
    assert await idle_harness.value("SELECT id FROM job_histories WHERE nudged_at IS NOT NULL") == stalled


async def test_stalled_sweep_handles_at_most_fifty_runs(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    await idle_harness.pool.execute(
        """INSERT INTO job_histories (workspace_id, name, definition, created_at)
           SELECT $1, 'r', '{}', clock_timestamp() - interval '1 h' FROM generate_series(1, 60)""",
        idle_harness.workspace_id,
    )

    first, second = await sweeps.sweep(SweepPart.STALLED_RUNS), await sweeps.sweep(SweepPart.STALLED_RUNS)

    assert first == SweepCounts(recovery.MAX_STALLED_RUNS, recovery.MAX_STALLED_RUNS)
    assert second.examined == recovery.MAX_STALLED_RUNS
