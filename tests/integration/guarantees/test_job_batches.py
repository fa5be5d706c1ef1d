"""A call for several jobs, batches or workspaces gives each its own change and event, and drops none."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any
from uuid import UUID

import pytest

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from activities.staged_results import read_bodies
from lanes.tasks import backlogs
from runlane.bridge.bus.audit import AuditContext
from runlane.clients.storage import Storage
from runlane.core.errors import Conflict
from runlane.core.outcomes import Outcome
from runlane.db.connection import Connection, Pool
from runlane.inventory.merging import merge
from runlane.inventory.merging.observations import MergeJob
from runlane.maintenance import recovery
from runlane.maintenance.model import SweepPart
from runlane.registry.definitions.service import read_definition
from runlane.registry.fleet.presence import handle_lost_workers
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.finalization import MAX_MERGE_FAILURES, BatchEnding
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scans.remerge import remerge_job
from runlane.scanning.tools import Category
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.model import ClaimRef
from runlane.work.states import SKIPPED
from tests.support.factories import insert_workspace
from tests.support.guards import commit, list_rows, list_subjects, race, sql, supposing
from tests.support.registry.dispatched_run import OWNER, RunShape, dispatched_run
from tests.support.registry.run_changes import adopt_run, advance_run
from tests.support.registry.single_batch import SingleBatch
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.task_steps import CLAIM, KINDS, advance_changed_steps, echo
from tests.support.scanner.scan_host import FakeResult, enroll
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = pytest.mark.integration

FOUND_NAMES = "assets WHERE value LIKE 'www.%'"


@pytest.fixture
def results(pool: Pool, settings: Settings) -> ResultActivities:
    return ResultActivities(pool, Storage(settings.storage))


async def create_batches(pool: Pool, name: str, count: int) -> list[SingleBatch]:
    """Create a workspace with one run of `count` batches."""
    workspace_id = await insert_workspace(pool, name)
    worker = await enroll(pool, workspace_id)
    run = await dispatched_run(pool, workspace_id, RunShape("dnsprobe", batches=count, jobs_each=2))
    return [SingleBatch(workspace_id, run.run_id, each, worker) for each in run.dispatches]


def end(*batches: SingleBatch, ending: BatchEnding = BatchEnding.ENDED) -> list[EndedBatch]:
    return [EndedBatch(str(each.dispatch_id), ending) for each in batches]


async def assert_events(pool: Pool, event_type: str, source: str, count: int) -> None:
    """Assert that a `FROM` clause has `count` rows, and that exactly these have one event of the type."""
    rows = await list_rows(pool, source)
    assert len(rows) == count, source
    assert await list_subjects(pool, event_type) == rows, event_type


async def test_every_unfinished_batch_is_retried_while_its_neighbours_close(
    pool: Pool, results: ResultActivities, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = await create_batches(pool, "one", 12)
    done, corrupt, deferred, staged_late, claimed_late, unclaimed = zip(batches[:6], batches[6:], strict=True)
    monkeypatch.setattr("activities.staged_results.MAX_FINALIZE_BYTES", 2_000)
    for each in corrupt:
        await each.worker.stage(replace(await each.scan(), body=b"not JSON"))
    for each in done:
        await each.worker.stage(await each.scan())
    for each in deferred:
        submission = await each.scan()
        await each.worker.stage(replace(submission, body=(submission.body or b"").ljust(2_000)))
    for each in staged_late:
        await commit(pool, each.claim)

    async def read_while_workers_go_on(*arguments: Any) -> object:
        for each in staged_late:
            await each.worker.stage(await each.scan())
        for each in claimed_late:
            await commit(pool, each.claim)
        return await read_bodies(*arguments)

    monkeypatch.setattr("activities.results.read_bodies", read_while_workers_go_on)
    ended = end(*batches[:6]) + end(*batches[6:], ending=BatchEnding.LOST)

    first = await results._finalize(FinalizeInput(ended + end(*batches, ending=BatchEnding.RUNNING)))

    finished = {str(each.dispatch_id) for each in done + unclaimed}
    assert sorted(first.retry, key=ended.index) == [
        each for each in ended if each.dispatch_id not in finished
    ]
    still_open = await list_rows(pool, "dispatches WHERE closed_at IS NULL")
    assert still_open == sorted(
        (each.workspace_id, each.dispatch_id) for each in corrupt + deferred + staged_late
    )

    monkeypatch.undo()
    retry = first.retry
    for _ in range(MAX_MERGE_FAILURES - 1):
        retry = (await results._finalize(FinalizeInput(retry))).retry

    assert retry == []
    await assert_events(pool, "job.completed", "jobs WHERE status = 'completed'", 12)
    await assert_events(pool, "job.failed", "jobs WHERE status = 'failed'", 4)
    await assert_events(pool, "job.released", "jobs WHERE status = 'pending' AND attempt = 1", 4)
    assert len(await list_rows(pool, "jobs WHERE status = 'pending' AND dispatch_id IS NULL")) == 8
    assert len(await list_rows(pool, FOUND_NAMES)) == 12
    assert await pool.fetchval("SELECT array_agg(kept) FROM job_results") == [True, True]


async def test_each_job_of_two_workspaces_gets_its_own_outcome(pool: Pool, results: ResultActivities) -> None:
    outcomes = [
        Outcome.COMPLETED,
        Outcome.FATAL,
        Outcome.TOOL_FAILED,
        Outcome.COMPLETED,
        None,
        Outcome.SKIPPED,
    ]
    batches = await create_batches(pool, "one", 3) + await create_batches(pool, "other", 3)
    remaining = iter(outcomes * 2)
    for each in batches:
        jobs = await commit(pool, each.claim)
        reports = [
            (job, FakeResult(next(remaining), [{"name": f"www.{job.spec['host']}"}], str(job.job_id)))
            for job in jobs
        ]
        await each.worker.stage(await each.worker.delivery(each.dispatch_id, reports))
    known = await list_subjects(pool, "asset.discovered")

    assert (await results._finalize(FinalizeInput(end(*batches)))).retry == []

    for event, condition, count in (
        ("created", "true", 12),
        ("started", "true", 12),
        ("completed", "status = 'completed'", 4),
        ("failed", "status = 'failed'", 2),
        ("skipped", "status = 'skipped'", 2),
        ("retried", "status = 'pending' AND failures = 1", 2),
        ("released", "status = 'pending' AND failures = 0", 2),
    ):
        await assert_events(pool, f"job.{event}", f"jobs WHERE {condition}", count)
    found = await list_rows(pool, FOUND_NAMES)
    assert len(found) == 4
    assert await list_subjects(pool, "asset.discovered") == sorted(known + found)
    assert await pool.fetchval("SELECT count(*) FROM job_error_logs WHERE message = job_id::text") == 6
    assert (
        await pool.fetchval(
            "SELECT count(*) FROM job_attempts WHERE outcome = coalesce(staged_outcome, 'lost')"
        )
        == 12
    )


async def test_unmergeable_result_fails_alone_and_is_pinned_for_its_remerge(
    pool: Pool, results: ResultActivities
) -> None:
    batches = await create_batches(pool, "one", 2)
    for each in batches:
        await each.worker.stage(await each.scan())
    merge_jobs = merge.merge
    workspace_id, job_id = (await list_rows(pool, "jobs"))[1]

    async def reject_one(conn: Connection, category: Category, jobs: list[MergeJob], publish: Any) -> object:
        summaries = await merge_jobs(conn, category, jobs, publish)
        if job_id in summaries:
            raise ValueError
        return summaries

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merge, "merge", reject_one)
        for _ in range(MAX_MERGE_FAILURES):
            await results._finalize(FinalizeInput(end(*batches)))
            await assert_events(pool, "job.completed", "jobs WHERE status = 'completed'", 3)

    assert len(await list_rows(pool, FOUND_NAMES)) == 3
    assert await list_subjects(pool, "job.failed") == [(workspace_id, job_id)]
    remerge = partial(remerge_job, workspace_id=workspace_id, job_id=job_id, audit=AuditContext())
    with pytest.raises(Conflict, match="was deleted"):
        await race(pool, sql("DELETE FROM job_results"), remerge)


async def test_cancellation_reaches_every_job_of_every_chunk(
    pool: Pool, batch: SingleBatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.registry.runs.cancel.CHUNK_SIZE", 3)
    monkeypatch.setattr("runlane.bridge.bus.outbox.INSERT_CHUNK", 2)
    batches = await create_batches(pool, "other", 4)
    for each in (batch, *batches[1:]):
        await commit(pool, each.claim)

    await commit(pool, batches[0].cancel)
    await backlogs.advance_operations(pool, asyncio.Event())

    await assert_events(pool, "job.cancelled", "jobs WHERE status = 'cancelled'", 8)
    running = await pool.fetchval("SELECT array_agg(dispatch_id) FROM job_attempts WHERE ended_at IS NULL")
    assert running == [batch.dispatch_id] * 2


async def test_sweeps_recover_every_run_and_every_page_of_batches(
    sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.PAGE_SIZE", 3)
    monkeypatch.setattr("activities.sweeps.FINALIZE_BATCH_SIZE", 2)
    pool = sweeps.pool
    batches = await create_batches(pool, "one", 1) + await create_batches(pool, "other", 4)
    run_ids = sorted({each.run_id for each in batches})
    for each in batches:
        await commit(pool, each.claim)
    await batches[1].worker.stage(await batches[1].scan())
    await pool.execute("UPDATE commands SET done_at = now(); UPDATE job_histories SET nudged_at = NULL")
    nudges = "SELECT count(*) FROM commands WHERE kind = 'nudge' AND done_at IS NULL"

    async with supposing(pool, "UPDATE workers SET status = 'offline'") as conn:
        assert await recovery.nudge_unowned(conn, 10) == 2
        assert sorted(await recovery.restart_runs(conn, run_ids)) == run_ids
    async with supposing(pool, "UPDATE workers SET status = 'offline'") as conn:
        await handle_lost_workers(conn, await conn.fetch("SELECT *, now() AS gone_at FROM workers"), "silent")
        assert await list_subjects(conn, "worker.timed_out") == await list_rows(conn, "workers")
        assert await conn.fetchval(nudges) == 2
    await pool.execute("UPDATE dispatches SET closed_at = now() - interval '1 h'")
    await sweeps.sweep(SweepPart.ORPHANED_JOBS)

    await assert_events(pool, "job.completed", "jobs WHERE status = 'completed'", 2)
    await assert_events(pool, "job.released", "jobs WHERE status = 'pending' AND dispatch_id IS NULL", 8)
    assert await pool.fetchval(nudges) == 2


async def test_each_task_job_follows_its_own_item(
    pool: Pool, workspace_id: UUID, queue: QueueHarness
) -> None:
    document = {
        "name": "test",
        "jobs": {"list": echo(), "each": {"run": "task:steps.echo", "for_each": "list"}},
    }
    async with pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "worker")
        definition = await read_definition(conn, workspace_id, document)
        run_id = (await start_run(conn, StartRun(workspace_id, definition, ScanOptions(), "test"))).run_id
        await adopt_run(conn, run_id, OWNER)

    async def advance() -> list[ClaimRef]:
        """Do one pass of the workflow and of the loop for task steps, and claim the due items."""
        async with pool.acquire() as conn, conn.transaction():
            await advance_run(conn, AdvanceRequest(run_id, OWNER.workflow_run_id))
            await advance_changed_steps(conn)
            return [each.ref for each in await claim_items(conn, CLAIM)]

    await queue.complete(*await advance(), result=list(range(12)))
    refs = await advance()
    for ref in refs[:2]:
        await queue.complete(ref, result=str(ref.id))
    await queue.fail(*refs[2:4])
    await queue.fail(*refs[4:6], reason=SKIPPED)
    await queue.fail(*refs[6:8], transient=True, delay=timedelta(hours=1))
    await queue.cancel(*(ref.id for ref in refs[8:10]))

    await advance()

    await assert_events(pool, "job.started", "jobs", 13)
    await assert_events(pool, "job.retried", "jobs WHERE failures = 1", 2)
    for status, count in {"completed": 3, "failed": 2, "skipped": 2, "cancelled": 2}.items():
        await assert_events(pool, f"job.{status}", f"jobs WHERE status = '{status}'", count)
    assert len(await list_rows(pool, "jobs WHERE result = to_jsonb(work_item_id)")) == 2
    linked = """SELECT count(*) FROM jobs JOIN work_item_details ON item_id = work_item_id
        WHERE provenance ->> 'job' = id::text"""
    assert await pool.fetchval(linked) == 13

    await commit(pool, partial(cancel_run, workspace_id=workspace_id, run_id=run_id))

    assert await list_rows(pool, "work_items WHERE ended_at IS NULL") == []
