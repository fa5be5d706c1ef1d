"""Fences of a run's rows: what a superseded workflow, a repeated call or a stale worker may not do."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest
from temporalio.client import WorkflowFailureError

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.bus.audit import AuditContext, StepRef
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.registry.jobs.admission import admit_chunk
from runlane.registry.jobs.dispatch import DispatchRequest, DispatchResult, next_batches
from runlane.registry.jobs.finalization import BatchEnding
from runlane.registry.jobs.staging import StagingResult, stage_results
from runlane.registry.lifecycle.states import Priority
from runlane.registry.runs.cancel import cancel_step
from runlane.registry.runs.priority import set_step_priority
from runlane.registry.runs.service import RunOwner, adopt_run
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

NOW = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)
FIRST = RunOwner("first", NOW)
SECOND = RunOwner("second", NOW + timedelta(seconds=1))


async def adopt(idle_harness: RunHarness, run_id: UUID, owner: RunOwner) -> list[UUID]:
    """Begins to drive a run; answers the batches that are to be settled first."""
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        return (await adopt_run(conn, run_id, owner)).orphans


def call_of(
    idle_harness: RunHarness,
    run_id: UUID,
    owner: RunOwner,
    number: int = 1,
    *,
    room: int = 10,
    least: int = 1,
) -> DispatchRequest:
    """A call for batches of the step `a`."""
    return DispatchRequest(
        run_id=run_id,
        workspace_id=idle_harness.workspace_id,
        workflow_id=names.run_workflow_id(run_id),
        workflow_run_id=owner.workflow_run_id,
        owner=owner.workflow_run_id,
        call_number=number,
        max_batches={"a": room},
        min_batch_size=least,
    )


async def ask(idle_harness: RunHarness, call: DispatchRequest) -> DispatchResult:
    """Makes one call in a transaction of its own."""
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        return await next_batches(conn, call)


async def claimed_pair(idle_harness: RunHarness) -> tuple[FakeScanWorker, UUID]:
    """A host with one batch of two jobs in progress, and the batch's dispatch."""
    run_id = await idle_harness.begin(graph("dnsprobe", a=[]), count=2)
    host = await enroll(idle_harness.pool, idle_harness.workspace_id)
    await adopt(idle_harness, run_id, FIRST)
    (dispatch,) = (await ask(idle_harness, call_of(idle_harness, run_id, FIRST, least=2))).dispatches
    answer = await host.claim(dispatch.dispatch_id, "first", slots=2)
    host.jobs.extend(answer.jobs)
    return host, dispatch.dispatch_id


async def is_waiting_for_a_lock(idle_harness: RunHarness) -> bool:
    """Whether a connection to this database waits for another one."""
    waiting: bool = await idle_harness.pool.fetchval(
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()"
        " AND wait_event_type = 'Lock')"
    )
    return waiting


async def test_late_call_of_a_superseded_workflow_takes_no_rows(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=2)
    await adopt(idle_harness, run_id, FIRST)
    await adopt(idle_harness, run_id, SECOND)

    late = await ask(idle_harness, call_of(idle_harness, run_id, FIRST))

    assert late == DispatchResult(is_closed=False, is_superseded=True)
    assert await idle_harness.value("SELECT count(*) FROM dispatches") == 0
    assert await idle_harness.value("SELECT bool_and(dispatch_id IS NULL) FROM jobs")
    assert len((await ask(idle_harness, call_of(idle_harness, run_id, SECOND))).dispatches) == 2


@pytest.mark.parametrize("losses", [0, 2], ids=["any", "suspect"])
async def test_job_that_rests_is_not_dispatched_before_it_is_due(
    idle_harness: RunHarness, losses: int
) -> None:
    run_id = await idle_harness.begin(graph(a=[]))
    await idle_harness.pool.execute(
        "UPDATE jobs SET losses = $1, due_at = clock_timestamp() + interval '1 hour'", losses
    )
    await adopt(idle_harness, run_id, FIRST)

    early = await ask(idle_harness, call_of(idle_harness, run_id, FIRST))
    await idle_harness.pool.execute("UPDATE jobs SET due_at = clock_timestamp()")
    due = await ask(idle_harness, call_of(idle_harness, run_id, FIRST, number=2))

    assert (early.dispatches, len(due.dispatches)) == ([], 1)
    assert early.steps[0].next_due_s is not None


async def test_dispatch_does_not_wait_for_an_act_that_may_wait_for_its_jobs(idle_harness: RunHarness) -> None:
    """A cancel holds the run and wants its jobs; dispatch holds jobs and wants to say why the run waits."""
    run_id = await idle_harness.begin(graph(a=[]), count=2)
    await adopt(idle_harness, run_id, FIRST)
    reason = "SELECT blocked_reason FROM job_histories"

    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR NO KEY UPDATE", run_id)
        meanwhile = await asyncio.wait_for(ask(idle_harness, call_of(idle_harness, run_id, FIRST)), 60)
    assert len(meanwhile.dispatches) == 2
    assert await idle_harness.value(reason) is None

    await ask(idle_harness, call_of(idle_harness, run_id, FIRST, 2))
    assert await idle_harness.value(reason) is not None


async def test_workflow_that_began_earlier_cannot_adopt_the_run_back(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]))
    await adopt(idle_harness, run_id, SECOND)

    with pytest.raises(Conflict) as refused:
        await adopt(idle_harness, run_id, FIRST)

    assert refused.value.code == "run.superseded"
    assert await idle_harness.value("SELECT owner FROM job_histories") == "second"


async def test_adoption_waits_for_a_call_of_the_earlier_workflow_and_frees_what_it_took(
    idle_harness: RunHarness,
) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=2)
    await adopt(idle_harness, run_id, FIRST)

    async with idle_harness.pool.acquire() as conn, conn.transaction():
        taken = await next_batches(conn, call_of(idle_harness, run_id, FIRST))
        adopting = asyncio.create_task(adopt(idle_harness, run_id, SECOND))
        await until(lambda: is_waiting_for_a_lock(idle_harness))
        is_adopted_early = adopting.done()
    await adopting

    assert len(taken.dispatches) == 2
    assert not is_adopted_early
    assert await idle_harness.value("SELECT bool_and(closed_at IS NOT NULL) FROM dispatches")
    assert await idle_harness.value("SELECT bool_and(dispatch_id IS NULL) FROM jobs")


async def test_acts_on_a_run_do_not_wait_for_a_merge_that_writes_about_it(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[], b=["a"]), count=2)
    async with idle_harness.pool.acquire() as merging, merging.transaction():
        for table in ("job_histories", "run_steps"):  # held by rows that refer to them
            await merging.execute(f"SELECT FROM {table} FOR KEY SHARE")
        async with idle_harness.pool.acquire() as conn, conn.transaction():
            await conn.execute("SET LOCAL lock_timeout = '5s'")
            await adopt_run(conn, run_id, FIRST)
            await admit_chunk(conn, run_id, "a")
            prioritised = await set_step_priority(
                conn, StepRef(idle_harness.workspace_id, run_id, "a"), Priority.HIGH, AuditContext()
            )
            cancelled = await cancel_step(conn, StepRef(idle_harness.workspace_id, run_id, "a"))

    assert (prioritised.jobs, cancelled.jobs) == (2, 2)


async def test_call_that_is_repeated_with_its_number_is_answered_the_same(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=5)
    await enroll(idle_harness.pool, idle_harness.workspace_id)
    await adopt(idle_harness, run_id, FIRST)

    first = await ask(idle_harness, call_of(idle_harness, run_id, FIRST, 1, room=2))
    again = await ask(idle_harness, call_of(idle_harness, run_id, FIRST, 1, room=2))
    following = await ask(idle_harness, call_of(idle_harness, run_id, FIRST, 2, room=2))

    assert again.dispatches == first.dispatches
    assert len(first.dispatches) == len(following.dispatches) == 2
    assert await idle_harness.value("SELECT count(*) FROM dispatches") == 4
    assert await idle_harness.value("SELECT count(*) FROM jobs WHERE dispatch_id IS NULL") == 1


async def test_calls_at_the_same_time_never_share_a_row(idle_harness: RunHarness) -> None:
    run_id = await idle_harness.begin(graph(a=[]), count=40)
    await enroll(idle_harness.pool, idle_harness.workspace_id)
    await adopt(idle_harness, run_id, FIRST)

    calls = [call_of(idle_harness, run_id, FIRST, number) for number in range(1, 7)]
    answers = await asyncio.gather(*(ask(idle_harness, call) for call in calls))

    sizes = [dispatch.size for answer in answers for dispatch in answer.dispatches]
    taken = await idle_harness.value("SELECT count(*) FROM jobs WHERE dispatch_id IS NOT NULL")
    assert sum(sizes) == taken
    assert await idle_harness.value(
        "SELECT bool_and(d.size = n) FROM dispatches d JOIN (SELECT dispatch_id, count(*) n"
        " FROM jobs GROUP BY 1) j ON j.dispatch_id = d.id"
    )


async def test_result_of_another_life_of_the_worker_is_refused(idle_harness: RunHarness) -> None:
    host, dispatch_id = await claimed_pair(idle_harness)
    reborn = replace(host, incarnation=uuid4())
    said = [(job, FakeResult(records=[{"name": "ghost.h1.lab.test"}])) for job in host.jobs]

    staged = await reborn.stage(await reborn.delivery(dispatch_id, said))

    assert staged == StagingResult([], [job.job_id for job in host.jobs])
    assert await idle_harness.value("SELECT count(*) FROM job_results") == 0


async def test_delivery_that_is_repeated_is_answered_like_the_first(idle_harness: RunHarness) -> None:
    host, dispatch_id = await claimed_pair(idle_harness)
    delivery = await host.delivery(dispatch_id, [(job, FakeResult(records=[{}])) for job in host.jobs])

    first = await host.stage(delivery)
    again = await host.stage(delivery)

    assert first == again == StagingResult([job.job_id for job in host.jobs], [])
    assert await idle_harness.value("SELECT count(*) FROM job_results") == 1


async def test_member_staged_while_its_batch_is_settled_as_lost_is_settled_again(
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
        settling = asyncio.create_task(results.finalize_batches(FinalizeInput([batch])))
        await until(lambda: is_waiting_for_a_lock(idle_harness))
    first = await settling
    second = await results.finalize_batches(FinalizeInput(first.retry))

    assert (first.retry, second.retry) == ([batch], [])
    rows = await idle_harness.pool.fetch("SELECT job_id, outcome FROM job_attempts")
    assert {row["job_id"]: row["outcome"] for row in rows} == {
        staged.job_id: "completed",
        silent.job_id: "lost",
    }
    assert f"app.{staged.spec['host']}" in await idle_harness.assets()


async def test_run_cancelled_in_temporal_before_its_first_read_is_cancelled(
    idle_harness: RunHarness,
) -> None:
    run_id = await idle_harness.start(graph(a=[]), count=2)
    await idle_harness.handle(run_id).cancel()

    async with idle_harness.workers():
        with pytest.raises(WorkflowFailureError):
            await idle_harness.wait_for_result(run_id)

    assert await idle_harness.value("SELECT status FROM job_histories") == "cancelled"
    assert await idle_harness.count_jobs(run_id) == {"cancelled": 2}
