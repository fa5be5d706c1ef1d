"""The run workflow from start to finish, with fake scan workers."""

from dataclasses import replace
from uuid import UUID

import pytest
from temporalio.client import WorkflowExecutionStatus

from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.core.outcomes import Outcome
from runlane.registry.lifecycle.states import MAX_FAILURES
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scan_jobs.staging import StagingResult
from tests.support.registry.run_harness import DISCONNECTED, RESTARTED, Gate, RunHarness, graph
from tests.support.scanner.scan_host import FakeResult
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BOTH_STORAGES = pytest.mark.parametrize("in_bucket", [False, True], ids=["inline", "object"])


APP = FakeResult(records=[{"name": "app.h1.lab.test"}])


def always_completed(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult()


def app_found(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return APP


async def test_run_completes_when_every_job_does(deployed_harness: RunHarness) -> None:
    async with deployed_harness.host(always_completed):
        run_id = await deployed_harness.start(graph(a=[], b=["a"], c=["a"]), count=3)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 9}


async def test_failed_step_skips_only_its_dependents(
    deployed_harness: RunHarness,
) -> None:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.FATAL, error="no such thing") if step_id == "a" else FakeResult()

    async with deployed_harness.host(tool):
        run_id = await deployed_harness.start(graph(a=[], b=["a"], c=["b"], side=[]), count=3)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "failed"
    steps = await deployed_harness.pool.fetch(
        "SELECT step_id, status FROM run_steps WHERE run_id = $1", run_id
    )
    assert dict(map(tuple, steps)) == {"a": "failed", "b": "skipped", "c": "skipped", "side": "completed"}
    announced = "SELECT array_agg(data ->> 'step_id') FROM outbox WHERE type = 'workflow.step.skipped'"
    assert sorted(await deployed_harness.pool.fetchval(announced)) == ["b", "c"]
    assert await deployed_harness.value("SELECT count(*) FROM job_error_logs") == 3


async def test_lost_job_is_retried_without_charge(deployed_harness: RunHarness) -> None:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(None) if job.attempt == 1 else FakeResult()

    async with deployed_harness.host(tool):
        run_id = await deployed_harness.start(graph(a=[]), count=3)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    rows = await deployed_harness.pool.fetch(
        "SELECT outcome, charged FROM job_attempts ORDER BY attempt, job_id"
    )
    assert [tuple(row) for row in rows] == [("lost", False)] * 3 + [("completed", False)] * 3
    assert await deployed_harness.value("SELECT bool_and(isolated) FROM jobs")


async def test_run_can_be_cancelled_without_a_worker(deployed_harness: RunHarness) -> None:
    run_id = await deployed_harness.start(graph(a=[], b=["a"]), count=3)

    cancelled = await deployed_harness.cancel(run_id)
    status = await deployed_harness.wait_for_result(run_id)

    assert cancelled.jobs == 3
    assert status == "cancelled"
    assert await deployed_harness.count_jobs(run_id) == {"cancelled": 3}


async def test_step_beyond_the_budget_continues_in_shards(deployed_harness: RunHarness) -> None:
    small = replace(deployed_harness, limits=DispatchLimits(budget=4, window=2, open_shards=2))

    async with deployed_harness.host(always_completed):
        run_id = await small.start(graph(a=[]), count=30)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 30}
    assert await deployed_harness.value("SELECT count(*) FROM run_shards WHERE closed_at IS NULL") == 0
    shards = await deployed_harness.pool.fetchval("SELECT count(*) FROM run_shards")
    assert shards >= 6


async def test_terminated_workflow_resumes_from_the_database(deployed_harness: RunHarness) -> None:
    run_id = await deployed_harness.start(graph(a=[], b=["a"]), count=3)
    await deployed_harness.handle(run_id).terminate("test")
    await deployed_harness.start_again(run_id)

    async with deployed_harness.host(always_completed):
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 6}


async def test_reset_workflow_readopts_and_completes_the_run(
    deployed_harness: RunHarness,
) -> None:
    gate = Gate()
    run_id = await deployed_harness.start(graph(a=[], b=["a"]), count=3)

    async with deployed_harness.host(gate.tool):
        await gate.entered()
        await deployed_harness.reset(run_id)
        await deployed_harness.until("SELECT EXISTS (SELECT FROM job_attempts WHERE outcome = 'released')")
        gate.open()
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 6}
    assert len((await deployed_harness.handle(run_id).fetch_history()).events) < 200


async def test_failing_tool_is_retried_until_its_budget_is_spent(deployed_harness: RunHarness) -> None:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.TOOL_FAILED, [{"seen": job.attempt}], error="exit status 1")

    async with deployed_harness.host(tool):
        run_id = await deployed_harness.start(graph(a=[]))
        for failures in range(1, MAX_FAILURES):
            await deployed_harness.until(
                "SELECT failures = $1 AND due_at > now() + '5 s' FROM jobs", failures
            )
            await deployed_harness.end_back_off(run_id)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "failed"
    job = await deployed_harness.row("SELECT status, reason, failures, retryable FROM jobs")
    assert job == ("failed", "budget", 4, False)
    attempts = await deployed_harness.row(
        "SELECT count(*), bool_and(charged), min(outcome) FROM job_attempts"
    )
    assert attempts == (4, True, "tool_failed")
    error = await deployed_harness.row("SELECT message, occurrences, attempt, partial FROM job_error_logs")
    assert error == ("exit status 1", 4, 4, '[{"seen":4}]')


@BOTH_STORAGES
async def test_staged_result_is_merged_and_discarded(deployed_harness: RunHarness, in_bucket: bool) -> None:
    async with deployed_harness.host(app_found, in_bucket=in_bucket):
        run_id = await deployed_harness.start(graph("dnsprobe", a=[]))
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await deployed_harness.assets() == ["app.h1.lab.test", "h1.lab.test"]
    assert await deployed_harness.staged() == (0, 0)


@BOTH_STORAGES
async def test_unmergeable_result_fails_only_its_own_job(
    deployed_harness: RunHarness, in_bucket: bool
) -> None:
    together = replace(deployed_harness, limits=DispatchLimits(min_batch_size=3))

    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        host = job.spec["host"]
        return FakeResult(records=[{"name": f"bad.{host}" if host == "h2.lab.test" else f"app.{host}"}])

    async with deployed_harness.broken_merge(), deployed_harness.host(tool, in_bucket=in_bucket):
        run_id = await together.start(graph("dnsprobe", a=[]), count=3)
        await deployed_harness.until("SELECT count(*) = 2 FROM jobs WHERE status = 'completed'")
        is_decided = await deployed_harness.value("SELECT max(merge_failures) = 3 FROM job_attempts")
        status = await deployed_harness.wait_for_result(run_id)

    assert not is_decided
    assert status == "failed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 2, "failed": 1}
    job = await deployed_harness.row(
        "SELECT reason, retryable, failures, result_ref IS NOT NULL FROM jobs WHERE status = 'failed'"
    )
    assert job == ("merge", True, 1, True)
    attempt = await deployed_harness.row("SELECT merge_failures, outcome FROM job_attempts WHERE charged")
    assert attempt == (3, "merge_failed")
    assert await deployed_harness.assets() == sorted(
        ["app.h1.lab.test", "app.h3.lab.test", "h1.lab.test", "h2.lab.test", "h3.lab.test"]
    )
    assert await deployed_harness.staged() == (1, in_bucket)
    assert await deployed_harness.value("SELECT partial LIKE '%bad.h2.lab.test%' FROM job_error_logs")


@BOTH_STORAGES
async def test_late_result_after_cancel_is_discarded(deployed_harness: RunHarness, in_bucket: bool) -> None:
    gate = Gate()
    async with deployed_harness.host(gate.tool, in_bucket=in_bucket) as host:
        run_id = await deployed_harness.start(graph("dnsprobe", a=[]))
        await gate.entered()
        late = await host.first_delivery(APP)
        await deployed_harness.cancel(run_id)
        staged = await host.stage(late)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "cancelled"
    assert staged == StagingResult([], [host.jobs[0].job_id])
    assert await deployed_harness.count_jobs(run_id) == {"cancelled": 1}
    assert await deployed_harness.assets() == ["h1.lab.test"]
    assert await deployed_harness.value("SELECT count(*) FROM job_results") == 0


@BOTH_STORAGES
async def test_result_staged_just_before_cancel_is_discarded(
    deployed_harness: RunHarness, in_bucket: bool
) -> None:
    gate = Gate()
    async with deployed_harness.host(gate.tool, in_bucket=in_bucket) as host:
        run_id = await deployed_harness.start(graph("dnsprobe", a=[]))
        await gate.entered()
        await host.stage(await host.first_delivery(APP))
        await deployed_harness.cancel(run_id)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "cancelled"
    assert await deployed_harness.assets() == ["h1.lab.test"]
    assert await deployed_harness.staged() == (0, 0)


@BOTH_STORAGES
async def test_shard_of_a_cancelled_run_stops_its_batches_before_the_run_ends(
    deployed_harness: RunHarness, in_bucket: bool
) -> None:
    small = replace(deployed_harness, limits=DispatchLimits(budget=1, window=1, open_shards=1))
    gate = Gate()
    async with deployed_harness.host(gate.tool, in_bucket=in_bucket) as host:
        run_id = await small.start(graph("dnsprobe", a=[]), count=2)
        await until(lambda: len(host.jobs) == 2)
        shard_batch = await deployed_harness.value(
            "SELECT id::text FROM dispatches WHERE workflow_id = $1", names.shard_workflow_id(run_id, "a", 0)
        )
        shard_job = await deployed_harness.value(
            "SELECT id FROM jobs WHERE dispatch_id = $1::uuid", shard_batch
        )
        claimed = next(job for job in host.jobs if job.job_id == shard_job)
        await host.stage(await host.delivery(UUID(str(shard_batch)), [(claimed, APP)]))
        await deployed_harness.cancel(run_id)
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "cancelled"
    shard = await deployed_harness.temporal.get_workflow_handle(
        names.shard_workflow_id(run_id, "a", 0)
    ).describe()
    assert shard.status is WorkflowExecutionStatus.COMPLETED
    assert await deployed_harness.staged() == (0, 0)


@pytest.mark.parametrize("change", [DISCONNECTED, RESTARTED], ids=["disconnected", "restarted"])
async def test_job_of_a_lost_worker_is_reassigned_before_its_activity_ends(
    deployed_harness: RunHarness, change: str
) -> None:
    gate = Gate()
    async with deployed_harness.host(gate.tool, slots=1) as lost:
        run_id = await deployed_harness.start(graph(a=[]))
        await gate.entered()
        await deployed_harness.lose(lost, change)
        async with deployed_harness.host(gate.tool) as other:
            status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    attempts = await deployed_harness.pool.fetch(
        "SELECT worker_id, outcome, charged FROM job_attempts ORDER BY attempt"
    )
    assert [tuple(row) for row in attempts] == [
        (lost.worker_id, "lost", False),
        (other.worker_id, "completed", False),
    ]


async def test_result_of_a_lost_worker_is_refused_after_the_release(deployed_harness: RunHarness) -> None:
    gate = Gate()
    async with deployed_harness.host(gate.tool, slots=1) as lost:
        run_id = await deployed_harness.start(graph("dnsprobe", a=[]))
        await gate.entered()
        await deployed_harness.lose(lost)
        await deployed_harness.until("SELECT ended_at IS NOT NULL FROM job_attempts WHERE attempt = 1")
        stale = await lost.first_delivery(FakeResult(records=[{"name": "ghost.h1.lab.test"}]))
        staged = await lost.stage(stale)
        async with deployed_harness.host(app_found):
            status = await deployed_harness.wait_for_result(run_id)

    assert staged == StagingResult([], [lost.jobs[0].job_id])
    assert status == "completed"
    assert await deployed_harness.assets() == ["app.h1.lab.test", "h1.lab.test"]
