# ruff: noqa: S608  # SQL interpolates only constants.
"""No job is lost, and each outcome is recorded once, together with its records and events."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

from activities.job_events import build_job_events
from activities.results import EndedBatch, FinalizeInput, FinalizeResult, ResultActivities
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.clients.storage import Storage
from runlane.core.outcomes import Outcome
from runlane.db import locks
from runlane.db.connection import Connection, Pool
from runlane.registry.jobs import workflow_jobs
from runlane.registry.runs.cancel import cancel_jobs
from runlane.registry.scan_jobs import finalization
from runlane.registry.scan_jobs.finalization import BatchEnding, OpenAttempt
from runlane.registry.scan_jobs.staging import stage_results
from runlane.settings import Settings
from tests.support.guards import (
    Crash,
    Race,
    commit,
    count_events,
    race,
    sql,
    supposing,
    unchanged,
)
from tests.support.registry.single_batch import SingleBatch

pytestmark = pytest.mark.integration

Finalize = Callable[[BatchEnding], Awaitable[FinalizeResult]]

NEXT_ATTEMPT = "UPDATE jobs SET attempt = 2"
CANCEL_JOBS = "UPDATE jobs SET status = 'cancelled', completed_at = now()"
END_ATTEMPTS = "UPDATE job_attempts SET ended_at = now(), outcome = 'lost'"
FOUND_NAMES = "SELECT count(*) FROM assets WHERE value LIKE 'www.%'"
TABLES = ("jobs", "job_attempts", "job_results", "dispatches", "assets")


@pytest.fixture
def finalize(pool: Pool, settings: Settings, batch: SingleBatch) -> Finalize:
    activities = ResultActivities(pool, Storage(settings.storage))
    return lambda ending: activities._finalize(FinalizeInput([EndedBatch(str(batch.dispatch_id), ending)]))


@pytest.fixture
async def staged(pool: Pool, batch: SingleBatch) -> list[OpenAttempt]:
    await batch.worker.stage(await batch.scan())
    async with pool.acquire() as conn:
        return await finalization.list_open_attempts(conn, [batch.dispatch_id])


async def record(conn: Connection, attempts: list[OpenAttempt], outcome: Outcome = Outcome.COMPLETED) -> None:
    decisions = [finalization.decide(attempt, outcome) for attempt in attempts]
    await finalization.write_decisions(conn, decisions)
    await outbox.insert(conn, build_job_events(decisions, datetime.now(UTC)))


async def test_only_the_open_attempt_of_the_same_process_takes_a_result(
    pool: Pool, batch: SingleBatch
) -> None:
    submission = await batch.scan()
    strangers = (
        replace(submission, worker_id=uuid4()),
        replace(submission, incarnation=uuid4()),
        replace(submission, members=[each._replace(attempt=2) for each in submission.members]),
    )

    for statement in (
        NEXT_ATTEMPT,
        CANCEL_JOBS,
        END_ATTEMPTS,
        "UPDATE job_attempts SET dispatch_id = uuidv7()",
    ):
        async with supposing(pool, statement) as conn, unchanged(conn, "job_attempts", "job_results"):
            assert (await stage_results(conn, submission)).accepted == [], statement
    for _ in ("before the owner's result", "after it"):
        for stranger in strangers:
            assert (await batch.worker.stage(stranger)).accepted == []
        assert len((await batch.worker.stage(submission)).accepted) == 2


async def test_first_result_of_an_attempt_stands(pool: Pool, batch: SingleBatch) -> None:
    first = await batch.scan()
    second = await batch.scan(Outcome.FATAL)
    await batch.worker.stage(first)

    async with unchanged(pool, "job_attempts", "job_results"):
        await batch.worker.stage(second)


async def test_each_statement_of_a_finalization_rejects_an_outdated_attempt(
    pool: Pool, batch: SingleBatch, staged: list[OpenAttempt]
) -> None:
    for statement in (NEXT_ATTEMPT, CANCEL_JOBS):
        async with supposing(pool, statement) as conn, unchanged(conn, "jobs"):
            assert await finalization.list_open_attempts(conn, [batch.dispatch_id]) == []
            assert await finalization.lock_attempts(conn, staged) == []
            for outcome in (Outcome.COMPLETED, Outcome.LOST):  # They have separate statements.
                await finalization.write_decisions(conn, [finalization.decide(a, outcome) for a in staged])
    async with supposing(pool, "UPDATE jobs SET dispatch_id = uuidv7()") as conn:
        assert await finalization.list_open_attempts(conn, [batch.dispatch_id]) == []


async def test_late_outcome_changes_neither_an_ended_attempt_nor_the_next(
    pool: Pool, staged: list[OpenAttempt]
) -> None:
    decisions = [finalization.decide(attempt, Outcome.COMPLETED) for attempt in staged]

    for statement in (END_ATTEMPTS, "UPDATE job_attempts SET attempt = 2"):
        async with supposing(pool, f"{NEXT_ATTEMPT}; {statement}") as conn, unchanged(conn, "job_attempts"):
            assert await finalization.lock_attempts(conn, staged) == []
            await finalization.write_decisions(conn, decisions)


async def test_finalization_locks_the_job_and_its_attempt(pool: Pool, staged: list[OpenAttempt]) -> None:
    lock = partial(finalization.lock_attempts, attempts=staged)

    for statement in ("SELECT FROM jobs FOR SHARE", "SELECT FROM job_attempts FOR SHARE"):
        assert await race(pool, sql(statement), lock) == Race(staged, has_waited=True)


@pytest.mark.usefixtures("staged")
async def test_records_outcomes_and_events_are_stored_together_and_once(
    pool: Pool, finalize: Finalize, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with unchanged(pool, *TABLES):
        with monkeypatch.context() as patch:
            patch.setattr(finalization, "discard_results", AsyncMock(side_effect=Crash))  # The last write.
            with pytest.raises(Crash):
                await finalize(BatchEnding.ENDED)
    discovered = await count_events(pool, "asset.discovered")

    await finalize(BatchEnding.ENDED)

    assert await pool.fetchval(FOUND_NAMES) == 2
    assert await count_events(pool, "asset.discovered") == discovered + 2
    assert await count_events(pool, "job.completed") == 2
    async with unchanged(pool, *TABLES):
        await finalize(BatchEnding.LOST)


@pytest.mark.usefixtures("staged")
async def test_failed_merge_leaves_no_records_and_keeps_the_result_for_a_retry(
    pool: Pool, finalize: Finalize, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with unchanged(pool, "jobs", "job_results", "dispatches", "assets"):
        with monkeypatch.context() as patch:
            patch.setattr(
                "runlane.inventory.merging.merge.record_absences", AsyncMock(side_effect=ValueError)
            )
            assert (await finalize(BatchEnding.ENDED)).retry

    await finalize(BatchEnding.ENDED)

    assert await pool.fetchval(FOUND_NAMES) == 2


@pytest.mark.usefixtures("staged")
async def test_result_that_loses_to_a_cancellation_is_not_merged(
    pool: Pool, batch: SingleBatch, finalize: Finalize
) -> None:
    await race(pool, batch.cancel, lambda _: finalize(BatchEnding.ENDED))

    assert await pool.fetchval(FOUND_NAMES) == 0
    assert await count_events(pool, "job.completed") == 0
    assert await pool.fetchval("SELECT bool_and(outcome = 'cancelled') FROM job_attempts")


async def test_cancellation_that_loses_to_a_result_changes_nothing(
    pool: Pool, batch: SingleBatch, staged: list[OpenAttempt]
) -> None:
    cancel_job = partial(
        cancel_jobs, workspace_id=batch.workspace_id, job_ids=[staged[0].job_id], audit=AuditContext()
    )

    assert await race(pool, partial(record, attempts=staged[:1]), cancel_job) == Race(0, has_waited=True)
    assert await race(pool, partial(record, attempts=staged[1:]), batch.cancel) == Race(0, has_waited=True)


@pytest.mark.parametrize("is_claimed", [True, False])
async def test_jobs_without_a_result_are_requeued_when_their_batch_ends(
    pool: Pool, batch: SingleBatch, finalize: Finalize, is_claimed: bool
) -> None:
    if is_claimed:
        await commit(pool, batch.claim)
    async with unchanged(pool, *TABLES):
        await finalize(BatchEnding.RUNNING)

    await finalize(BatchEnding.LOST)

    assert await pool.fetchval("SELECT bool_and(status = 'pending' AND dispatch_id IS NULL) FROM jobs")
    assert await count_events(pool, "job.released") == (2 if is_claimed else 0)


async def test_task_outcome_does_not_change_a_cancelled_job(pool: Pool, batch: SingleBatch) -> None:
    job_id = await pool.fetchval("SELECT id FROM jobs")

    async with supposing(pool, CANCEL_JOBS) as conn, unchanged(conn, "jobs"):
        await workflow_jobs.end_jobs(conn, [workflow_jobs.JobEnding(job_id)])


@pytest.mark.usefixtures("staged")
async def test_finalization_locks_all_subjects_before_it_merges_any(
    pool: Pool, finalize: Finalize, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "runlane.inventory.merging.merge.lock_subjects", AsyncMock()
    )  # Each merge's own lock.
    other_merge = partial(locks.lock_inventory, target_ids=[await pool.fetchval("SELECT id FROM targets")])

    assert (await race(pool, other_merge, lambda _: finalize(BatchEnding.ENDED))).has_waited


async def test_retained_result_of_a_failed_job_is_not_discarded(
    pool: Pool, batch: SingleBatch, staged: list[OpenAttempt]
) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await record(conn, staged, Outcome.MERGE_FAILED)
        await finalization.discard_results(conn, [], [batch.dispatch_id])

    assert await pool.fetchval("SELECT count(*) FROM job_results") == 1


async def test_cancellation_keeps_the_outcomes_of_earlier_attempts(pool: Pool, batch: SingleBatch) -> None:
    await commit(pool, batch.claim)

    async with supposing(pool, f"{END_ATTEMPTS}; {NEXT_ATTEMPT}") as conn:
        await batch.cancel(conn)
        assert await conn.fetchval("SELECT bool_and(outcome = 'lost') FROM job_attempts")


@pytest.mark.usefixtures("staged")
async def test_records_get_the_time_of_the_scan_and_not_of_the_merge(pool: Pool, finalize: Finalize) -> None:
    await finalize(BatchEnding.ENDED)

    assert await pool.fetchval(f"{FOUND_NAMES} AND last_seen IN (SELECT observed_at FROM job_attempts)") == 2


async def test_result_that_does_not_fit_into_one_merge_is_left_for_the_next(
    pool: Pool, batch: SingleBatch, finalize: Finalize, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.staged_results.MAX_FINALIZE_BYTES", 1)
    submission = await batch.scan()
    for member in submission.members:
        await batch.worker.stage(replace(submission, members=[member]))

    assert (await finalize(BatchEnding.ENDED)).retry
    assert await pool.fetchval("SELECT closed_at FROM dispatches") is None
    assert not (await finalize(BatchEnding.ENDED)).retry
    assert await pool.fetchval(FOUND_NAMES) == 2


async def test_unreadable_result_completes_no_job(pool: Pool, batch: SingleBatch, finalize: Finalize) -> None:
    await batch.worker.stage(replace(await batch.scan(), body=b"not JSON"))

    async with unchanged(pool, "jobs"):
        assert (await finalize(BatchEnding.ENDED)).retry
