"""Quarantine of jobs that crash their workers, without blaming unrelated jobs."""

from datetime import timedelta
from uuid import UUID

import pytest

from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.fleet.presence import begin_outage, end_outages, record_losses
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.settings import Settings
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.run_driver import RunDriver
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll

pytestmark = pytest.mark.integration

BATCH = RunShape(jobs_each=5)
DONE = FakeResult()


async def create_run(
    pool: Pool, workspace_id: UUID, settings: Settings, shape: RunShape
) -> tuple[RunDriver, UUID]:
    """Create a run with one unclaimed batch."""
    run = await dispatched_run(pool, workspace_id, shape)
    storage = Storage(settings.storage)
    return RunDriver(pool, storage, workspace_id, run.run_id), run.dispatches[0]


async def lose_three_times(driver: RunDriver, host: FakeScanWorker, first: UUID) -> None:
    """Lose a run's only job in three worker incarnations."""
    host = await driver.lose(host, first)
    for _ in range(2):
        (again,) = await driver.dispatch_due()
        host = await driver.lose(host, again.dispatch_id)


async def test_poison_job_is_quarantined_while_siblings_finish(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver, first = await create_run(pool, workspace_id, settings, BATCH)
    host = await enroll(pool, workspace_id)
    jobs = await driver.claim(host, first)
    killer = jobs[2].job_id
    await driver.finalize([first], BatchEnding.LOST)
    host = await driver.restart(host)

    crashes = 1
    while batches := await driver.dispatch_due():
        held = {batch.dispatch_id: await driver.claim(host, batch.dispatch_id) for batch in batches}
        fatal = any(job.job_id == killer for members in held.values() for job in members)
        if fatal:  # The worker crashes and loses all of its batches.
            crashes += 1
            await driver.finalize(list(held), BatchEnding.LOST)
            host = await driver.restart(host)
            continue
        for batch, members in held.items():
            await host.stage(await host.delivery(batch, [(job, DONE) for job in members]))
        await driver.finalize(list(held), BatchEnding.ENDED)

    rows = await pool.fetch("SELECT id, status, reason, quarantined, failures, retryable FROM jobs")
    by_id = {row["id"]: tuple(row)[1:] for row in rows}
    assert by_id.pop(killer) == ("failed", "quarantined", True, 0, False)
    assert set(by_id.values()) == {("completed", None, False, 0, False)}
    assert crashes == 3
    assert await pool.fetchval("SELECT message LIKE '% 3 worker processes died%' FROM job_error_logs")
    assert await pool.fetchval("SELECT count(*) = 4 FROM outbox WHERE type = 'job.completed'")


async def test_repeated_losses_in_one_incarnation_do_not_quarantine(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver, dispatch_id = await create_run(pool, workspace_id, settings, RunShape())
    host = await enroll(pool, workspace_id)

    for _ in range(4):
        await driver.claim(host, dispatch_id)
        await driver.finalize([dispatch_id], BatchEnding.LOST)
        dispatch_id = (await driver.dispatch_due())[0].dispatch_id

    row = await pool.fetchrow("SELECT status, losses, quarantined FROM jobs")
    assert row is not None
    assert tuple(row) == ("pending", 4, False)


async def test_fleet_wide_failure_does_not_count_against_job(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver, first = await create_run(pool, workspace_id, settings, RunShape())
    host, other, third = [await enroll(pool, workspace_id) for _ in range(3)]
    async with pool.acquire() as conn:
        await record_losses(conn, [other.worker_id, third.worker_id])

    await lose_three_times(driver, host, first)

    assert await pool.fetchval("SELECT status FROM jobs") == "pending"


async def test_job_that_crashes_successive_workers_is_quarantined(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver, dispatch_id = await create_run(pool, workspace_id, settings, RunShape())

    for host in [await enroll(pool, workspace_id) for _ in range(3)]:
        await driver.lose(host, dispatch_id)
        dispatch_id = next((item.dispatch_id for item in await driver.dispatch_due()), dispatch_id)

    assert await pool.fetchval("SELECT reason FROM jobs") == "quarantined"


async def test_loss_during_outage_does_not_count_against_job(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver, first = await create_run(pool, workspace_id, settings, RunShape())
    host = await enroll(pool, workspace_id)
    async with pool.acquire() as conn:
        await begin_outage(conn, "temporal", 5.0)
        await end_outages(conn, "temporal")

    await lose_three_times(driver, host, first)

    assert await pool.fetchval("SELECT status FROM jobs") == "pending"


@pytest.mark.parametrize(
    ("outage_ended", "concurrent_jobs"),
    [(None, 5), (timedelta(0), 5), (timedelta(hours=1), 1)],
    ids=["ongoing", "just_ended", "long_ago"],
)
async def test_jobs_lost_in_an_outage_do_not_become_suspects(
    pool: Pool, workspace_id: UUID, settings: Settings, outage_ended: timedelta | None, concurrent_jobs: int
) -> None:
    driver, first = await create_run(pool, workspace_id, settings, BATCH)
    await pool.execute(
        """INSERT INTO outages (server, started_at, ended_at)
           VALUES ('temporal', now() - interval '2 hours', now() - $1::interval)""",
        outage_ended,
    )

    host = await driver.lose(await enroll(pool, workspace_id), first)
    for batch in await driver.dispatch_due():
        host = await driver.lose(host, batch.dispatch_id)

    assert len(await driver.dispatch_due()) == concurrent_jobs


@pytest.mark.parametrize("is_lost", [False, True], ids=["completed", "lost"])
async def test_end_of_a_suspect_wakes_the_run_whose_suspect_waits(
    pool: Pool, workspace_id: UUID, settings: Settings, is_lost: bool
) -> None:
    host = await enroll(pool, workspace_id)
    running, batch = await create_run(pool, workspace_id, settings, RunShape())
    await pool.execute("UPDATE targets SET value = 'other.test'")
    waiting, unclaimed = await create_run(pool, workspace_id, settings, RunShape())
    await waiting.finalize([unclaimed], BatchEnding.RELEASED)
    await pool.execute("UPDATE jobs SET losses = 2")
    assert await waiting.dispatch_due() == []
    nudges = "SELECT count(*) FROM commands WHERE kind = 'nudge' AND workflow_id = $1"
    assert await pool.fetchval(nudges, names.run_workflow_id(waiting.run_id)) == 0

    await (running.lose if is_lost else running.complete)(host, batch)

    assert await pool.fetchval(nudges, names.run_workflow_id(waiting.run_id)) == 1
    assert len(await waiting.dispatch_due()) == 1


async def test_repeatedly_released_job_fails_as_infrastructure_error(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver, dispatch_id = await create_run(pool, workspace_id, settings, RunShape())
    host = await enroll(pool, workspace_id)
    await pool.execute("UPDATE jobs SET free_attempts = 19")

    await driver.claim(host, dispatch_id)
    await driver.finalize([dispatch_id], BatchEnding.RELEASED)

    row = await pool.fetchrow("SELECT status, reason, failures, retryable, quarantined FROM jobs")
    assert row is not None
    assert tuple(row) == ("failed", "infrastructure", 0, False, False)
    assert await pool.fetchval("SELECT message LIKE '20 attempts%' FROM job_error_logs")
