"""Fencing of superseded workflows, repeated dispatch calls and stale workers."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.bridge.bus.audit import StepIdentity
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.registry.jobs.admission import admit_chunk
from runlane.registry.runs.cancel import cancel_step
from runlane.registry.runs.service import RunOwner
from runlane.registry.scan_jobs.dispatch import DispatchRequest, DispatchResult, next_batches
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.registry.scan_jobs.staging import StagingResult, stage_results
from tests.support.registry.blocked_runs import SELECT_REASON
from tests.support.registry.run_changes import adopt_run
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll, serve
from tests.support.waiting import until

pytestmark = pytest.mark.integration

NOW = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)
FIRST = RunOwner("first", NOW)
SECOND = RunOwner("second", NOW + timedelta(seconds=1))


async def adopt(idle_harness: RunHarness, run_id: UUID, owner: RunOwner) -> list[UUID]:
    """Adopt a run and return its orphaned dispatches."""
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        return await adopt_run(conn, run_id, owner)


def make_request(
    idle_harness: RunHarness,
    run_id: UUID,
    owner: RunOwner,
    number: int = 1,
    *,
    capacity: int = 10,
    min_size: int = 1,
) -> DispatchRequest:
    """Build a dispatch request for step `a`."""
    return DispatchRequest(
        run_id=run_id,
        workspace_id=idle_harness.workspace_id,
        workflow_id=names.run_workflow_id(run_id),
        workflow_run_id=owner.workflow_run_id,
        owner=owner.workflow_run_id,
        call_number=number,
        max_batches={"a": capacity},
        min_batch_size=min_size,
    )


async def run_dispatch(idle_harness: RunHarness, call: DispatchRequest) -> DispatchResult:
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        return await next_batches(conn, call)


async def claimed_pair(idle_harness: RunHarness) -> tuple[FakeScanWorker, UUID]:
    """Claim a batch of two jobs, and return the worker and the dispatch id."""
    run_id = await idle_harness.begin(graph("dnsprobe", a=[]), count=2)
    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    await adopt(idle_harness, run_id, FIRST)
    (dispatch,) = (
        await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST, min_size=2))
    ).dispatches
    response = await host.claim(dispatch.dispatch_id, "first", slots=2)
    host.jobs.extend(response.jobs)
    return host, dispatch.dispatch_id


async def is_waiting_for_a_lock(idle_harness: RunHarness) -> bool:
    waiting: bool = await idle_harness.pool.fetchval(
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()"
        " AND wait_event_type = 'Lock')"
    )
    return waiting


async def test_superseded_workflow_cannot_dispatch(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=2)
    await adopt(idle_harness, run_id, FIRST)
    await adopt(idle_harness, run_id, SECOND)

    late = await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST))

    assert late == DispatchResult(is_closed=False, is_superseded=True)
    assert await idle_harness.value("SELECT count(*) FROM dispatches") == 0
    assert await idle_harness.value("SELECT bool_and(dispatch_id IS NULL) FROM jobs")
    assert len((await run_dispatch(idle_harness, make_request(idle_harness, run_id, SECOND))).dispatches) == 2


@pytest.mark.parametrize("losses", [0, 2], ids=["any", "suspect"])
async def test_job_in_backoff_is_not_dispatched_early(idle_harness: RunHarness, losses: int) -> None:
    run_id = await idle_harness.begin(graph(a=[]))
    await idle_harness.pool.execute(
        "UPDATE jobs SET losses = $1, due_at = clock_timestamp() + interval '1 hour'", losses
    )
    await adopt(idle_harness, run_id, FIRST)

    early = await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST))
    await idle_harness.pool.execute("UPDATE jobs SET due_at = clock_timestamp()")
    due = await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST, number=2))

    assert (early.dispatches, len(due.dispatches)) == ([], 1)
    assert early.steps[0].next_due_s is not None


async def test_dispatch_does_not_wait_for_the_run_lock(idle_harness: RunHarness) -> None:
    """A cancel locks the run and then its jobs. Dispatch locks jobs and then updates `blocked_reasons`."""
    run_id = await idle_harness.begin(graph(a=[]), count=2)
    await adopt(idle_harness, run_id, FIRST)
    reason = SELECT_REASON

    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR NO KEY UPDATE", run_id)
        meanwhile = await asyncio.wait_for(
            run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST)), 60
        )
    assert len(meanwhile.dispatches) == 2
    assert await idle_harness.value(reason) is None

    await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST, 2))
    assert await idle_harness.value(reason) is not None


async def test_earlier_workflow_cannot_readopt_the_run(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]))
    await adopt(idle_harness, run_id, SECOND)

    with pytest.raises(Conflict) as rejected:
        await adopt(idle_harness, run_id, FIRST)

    assert rejected.value.code == "run.superseded"
    assert await idle_harness.value("SELECT owner FROM job_histories") == "second"


async def test_adoption_waits_for_a_running_dispatch_and_frees_its_jobs(
    idle_harness: RunHarness,
) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=2)
    await adopt(idle_harness, run_id, FIRST)

    async with idle_harness.pool.acquire() as conn, conn.transaction():
        taken = await next_batches(conn, make_request(idle_harness, run_id, FIRST))
        adopting = asyncio.create_task(adopt(idle_harness, run_id, SECOND))
        await until(lambda: is_waiting_for_a_lock(idle_harness))
        is_adopted_early = adopting.done()
    await adopting

    assert len(taken.dispatches) == 2
    assert not is_adopted_early
    assert await idle_harness.value("SELECT bool_and(closed_at IS NOT NULL) FROM dispatches")
    assert await idle_harness.value("SELECT bool_and(dispatch_id IS NULL) FROM jobs")


async def test_run_updates_do_not_wait_for_foreign_key_locks(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[], b=["a"]), count=2)
    async with idle_harness.pool.acquire() as merging, merging.transaction():
        for table in ("job_histories", "run_steps"):  # A merge takes these locks through foreign keys.
            await merging.execute(f"SELECT FROM {table} FOR KEY SHARE")
        async with idle_harness.pool.acquire() as conn, conn.transaction():
            await conn.execute("SET LOCAL lock_timeout = '5s'")
            await adopt_run(conn, run_id, FIRST)
            await admit_chunk(conn, run_id, "a")
            cancelled = await cancel_step(conn, StepIdentity(idle_harness.workspace_id, run_id, "a"))

    assert cancelled.jobs == 2


@pytest.mark.core
async def test_repeated_call_number_returns_the_same_batches(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=5)
    await enroll(idle_harness.pool, idle_harness.workspace_id)
    await adopt(idle_harness, run_id, FIRST)

    first = await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST, 1, capacity=2))
    again = await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST, 1, capacity=2))
    following = await run_dispatch(idle_harness, make_request(idle_harness, run_id, FIRST, 2, capacity=2))

    assert again.dispatches == first.dispatches
    assert len(first.dispatches) == len(following.dispatches) == 2
    assert await idle_harness.value("SELECT count(*) FROM dispatches") == 4
    assert await idle_harness.value("SELECT count(*) FROM jobs WHERE dispatch_id IS NULL") == 1


async def test_concurrent_dispatches_never_share_a_job(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=40)
    await enroll(idle_harness.pool, idle_harness.workspace_id)
    await adopt(idle_harness, run_id, FIRST)

    calls = [make_request(idle_harness, run_id, FIRST, number) for number in range(1, 7)]
    responses = await asyncio.gather(*(run_dispatch(idle_harness, call) for call in calls))

    sizes = [dispatch.size for response in responses for dispatch in response.dispatches]
    taken = await idle_harness.value("SELECT count(*) FROM jobs WHERE dispatch_id IS NOT NULL")
    assert sum(sizes) == taken
    assert await idle_harness.value(
        "SELECT bool_and(d.size = n) FROM dispatches d JOIN (SELECT dispatch_id, count(*) n"
        " FROM jobs GROUP BY 1) j ON j.dispatch_id = d.id"
    )


async def test_result_from_another_worker_incarnation_is_rejected(idle_harness: RunHarness) -> None:
    host, dispatch_id = await claimed_pair(idle_harness)
    restarted = replace(host, incarnation=uuid4())
    results = [(job, FakeResult(records=[{"name": "ghost.h1.lab.test"}])) for job in host.jobs]

    staged = await restarted.stage(await restarted.delivery(dispatch_id, results))

    assert staged == StagingResult([], [job.job_id for job in host.jobs])
    assert await idle_harness.value("SELECT count(*) FROM job_results") == 0


async def test_staging_is_idempotent(idle_harness: RunHarness) -> None:
    host, dispatch_id = await claimed_pair(idle_harness)
    delivery = await host.delivery(dispatch_id, [(job, FakeResult(records=[{}])) for job in host.jobs])

    first = await host.stage(delivery)
    again = await host.stage(delivery)

    assert first == again == StagingResult([job.job_id for job in host.jobs], [])
    assert await idle_harness.value("SELECT count(*) FROM job_results") == 1


async def test_result_staged_during_finalization_of_a_lost_batch_is_merged(
    idle_harness: RunHarness,
) -> None:
    host, dispatch_id = await claimed_pair(idle_harness)
    staged, silent = host.jobs
    delivery = await host.delivery(
        dispatch_id, [(staged, FakeResult(records=[{"name": f"app.{staged.spec['host']}"}]))]
    )
    results = ResultActivities(idle_harness.pool, idle_harness.storage)
    batch = EndedBatch(str(dispatch_id), BatchEnding.LOST)

    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await stage_results(conn, delivery)
        finalizing = asyncio.create_task(results.finalize_batches(FinalizeInput([batch])))
        await until(lambda: is_waiting_for_a_lock(idle_harness))
    first = await finalizing
    second = await results.finalize_batches(FinalizeInput(first.retry))

    assert (first.retry, second.retry) == ([batch], [])
    rows = await idle_harness.pool.fetch("SELECT job_id, outcome FROM job_attempts")
    assert {row["job_id"]: row["outcome"] for row in rows} == {
        staged.job_id: "completed",
        silent.job_id: "lost",
    }
    assert f"app.{staged.spec['host']}" in await idle_harness.assets()


async def test_cancelling_the_workflow_before_it_starts_cancels_the_run(
    idle_harness: RunHarness,
) -> None:
    run_id = await idle_harness.start(graph(a=[]), count=2)
    await idle_harness.handle(run_id).cancel()

    async with idle_harness.workers():
        assert await idle_harness.wait_for_result(run_id) == "cancelled"

    assert await idle_harness.value("SELECT status FROM job_histories") == "cancelled"
    assert await idle_harness.count_jobs(run_id) == {"cancelled": 2}


async def test_request_from_temporal_is_ignored_where_it_may_not_cancel(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.start(graph(a=[]), count=2)
    await idle_harness.handle(run_id).cancel()

    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    scanning = serve(host, idle_harness.temporal, lambda _step, _job: FakeResult())
    async with idle_harness.workers(may_cancel=False), scanning:
        assert await idle_harness.wait_for_result(run_id) == "completed"

    assert await idle_harness.count_jobs(run_id) == {"completed": 2}
