"""Admission of a large step, concurrent with the execution of its first jobs.

A database lock blocks the third chunk inside its transaction, as a slow disk would.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final
from uuid import UUID

import asyncpg
import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.core.config import DispatchLimits
from runlane.core.outcomes import Outcome
from runlane.registry.jobs import admission
from runlane.registry.policies import pauses
from runlane.registry.runs.start import resume_run
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CHUNK: Final = 4
FIRST: Final = 2 * CHUNK
"""Jobs admitted by the request and the workflow before a background activity takes over."""
JOBS: Final = 5 * CHUNK + 3

LOCK: Final = 4711
HOLD: Final = f"""
CREATE FUNCTION hold_third_chunk() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF (SELECT jobs_total FROM run_steps s WHERE s.run_id = new.run_id AND s.step_id = new.step_id) >= {FIRST}
  THEN
    PERFORM pg_advisory_xact_lock_shared({LOCK});
  END IF;
  RETURN new;
END $$;
CREATE TRIGGER hold_third_chunk BEFORE INSERT ON jobs FOR EACH ROW EXECUTE FUNCTION hold_third_chunk();
"""  # noqa: S608  # Interpolates only constants; DDL takes no parameters.
IS_HELD: Final = """
SELECT EXISTS (SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database
               WHERE d.datname = current_database() AND l.locktype = 'advisory' AND NOT l.granted)
"""
WAITS: Final = """
SELECT EXISTS (SELECT FROM pg_stat_activity
               WHERE datname = current_database() AND wait_event IN ('transactionid', 'tuple'))
"""
ENDED: Final = "SELECT count(*) = $2 FROM jobs WHERE run_id = $1 AND completed_at IS NOT NULL"
BATCHES_CLOSED: Final = "SELECT count(*) = $2 FROM dispatches WHERE run_id = $1 AND closed_at IS NOT NULL"
OPENED: Final = """
SELECT bool_and(r.opened_at > s.admitted_at) FROM run_shards r JOIN run_steps s USING (run_id, step_id)
WHERE run_id = $1
"""
STEP: Final = "SELECT status, jobs_total FROM run_steps WHERE run_id = $1"
CREATED: Final = """
SELECT count(*), count(DISTINCT subject) FROM outbox WHERE type = 'job.created' AND data ->> 'run_id' = $1
"""


class AdmissionLock:
    """The lock that blocks the third and later chunks."""

    def __init__(self, conn: asyncpg.Connection[asyncpg.Record]) -> None:
        self._conn = conn

    async def release(self) -> None:
        await self._conn.execute("SELECT pg_advisory_unlock($1)", LOCK)


@pytest_asyncio.fixture
async def run_harness(idle_harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunHarness]:
    monkeypatch.setattr(admission, "CHUNK_SIZE", CHUNK)
    async with idle_harness.workers(heartbeat_s=300):
        yield idle_harness


@pytest_asyncio.fixture
async def admission_lock(run_harness: RunHarness) -> AsyncIterator[AdmissionLock]:
    owner = await asyncpg.connect(run_harness.owner_url)
    await owner.execute(HOLD)
    await owner.execute("SELECT pg_advisory_lock($1)", LOCK)
    yield AdmissionLock(owner)
    await owner.close()


async def completes(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult()


async def pause(run_harness: RunHarness, run_id: UUID) -> None:
    async with run_harness.pool.acquire() as conn, conn.transaction():
        await pauses.create_pause(
            conn, pauses.NewPause(run_harness.workspace_id, run_id=run_id), AuditContext()
        )


async def test_jobs_of_a_large_step_run_before_the_rest_of_it_is_admitted(
    run_harness: RunHarness, admission_lock: AdmissionLock
) -> None:
    async with run_harness.host(completes):
        run_id = await run_harness.start(graph(a=[], b=["a"]), count=JOBS)
        await run_harness.until(ENDED, run_id, FIRST)
        await run_harness.until(IS_HELD)
        meanwhile = await run_harness.pool.fetch(
            "SELECT status FROM run_steps WHERE run_id = $1 ORDER BY 1", run_id
        )
        rows = await run_harness.pool.fetch(
            "SELECT target_id FROM run_targets WHERE run_id = $1 LIMIT 3", run_id
        )
        other_id = await run_harness.begin_over(graph(a=[]), [row["target_id"] for row in rows])
        await run_harness.relay()
        other = await run_harness.wait_for_result(other_id)
        await admission_lock.release()
        status = await run_harness.wait_for_result(run_id)

    assert [row["status"] for row in meanwhile] == ["running", "waiting"]
    assert (other, status) == ("completed", "completed")
    steps = [tuple(row) for row in await run_harness.pool.fetch(STEP, run_id)]
    assert steps == [("completed", JOBS)] * 2
    assert await run_harness.row(CREATED, str(run_id)) == (2 * JOBS, 2 * JOBS)
    assert await run_harness.count_jobs(run_id) == {"completed": 2 * JOBS}


async def test_step_fails_only_after_all_jobs_are_admitted_and_tried(
    run_harness: RunHarness, admission_lock: AdmissionLock
) -> None:
    def fails(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.FATAL, error="no such thing")

    async with run_harness.host(fails):
        run_id = await run_harness.start(graph(a=[]), count=JOBS)
        await run_harness.until(ENDED, run_id, FIRST)
        await run_harness.until(IS_HELD)
        meanwhile = await run_harness.row(STEP, run_id)
        await admission_lock.release()
        status = await run_harness.wait_for_result(run_id)

    assert meanwhile == ("running", FIRST)
    assert status == "failed"
    assert await run_harness.row(STEP, run_id) == ("failed", JOBS)
    assert await run_harness.count_jobs(run_id) == {"failed": JOBS}


async def test_cancel_stops_admission(run_harness: RunHarness, admission_lock: AdmissionLock) -> None:
    async with run_harness.host(completes):
        run_id = await run_harness.start(graph(a=[]), count=JOBS)
        await run_harness.until(ENDED, run_id, FIRST)
        await run_harness.until(IS_HELD)
        cancelling = asyncio.create_task(run_harness.cancel(run_id))
        await until(lambda: run_harness.pool.fetchval(WAITS))
        await admission_lock.release()
        await cancelling
        status = await run_harness.wait_for_result(run_id)

    jobs = await run_harness.count_jobs(run_id)
    assert status == "cancelled"
    assert set(jobs) <= {"completed", "cancelled"}
    assert jobs["completed"] + jobs["cancelled"] < JOBS
    assert await run_harness.row(STEP, run_id) == ("cancelled", sum(jobs.values()))
    assert await run_harness.row(CREATED, str(run_id)) == (sum(jobs.values()), sum(jobs.values()))


async def test_restarted_workflow_resumes_admission(
    run_harness: RunHarness, admission_lock: AdmissionLock
) -> None:
    async with run_harness.host(completes):
        run_id = await run_harness.start(graph(a=[]), count=JOBS)
        await run_harness.until(ENDED, run_id, FIRST)
        await run_harness.until(IS_HELD)
        await run_harness.handle(run_id).terminate("test")
        await run_harness.start_again(run_id)
        await admission_lock.release()
        status = await run_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await run_harness.row(STEP, run_id) == ("completed", JOBS)
    assert await run_harness.row(CREATED, str(run_id)) == (JOBS, JOBS)
    assert await run_harness.count_jobs(run_id) == {"completed": JOBS}


async def test_shards_open_only_after_admission_completes(
    run_harness: RunHarness, admission_lock: AdmissionLock
) -> None:
    small = replace(run_harness, limits=DispatchLimits(window=1, budget=2, open_shards=1, max_batch_size=2))
    async with run_harness.host(completes, slots=1):
        run_id = await small.start(graph(a=[]), count=JOBS)
        await run_harness.until(BATCHES_CLOSED, run_id, 2)
        await run_harness.until(IS_HELD)
        await admission_lock.release()
        status = await run_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await run_harness.count_jobs(run_id) == {"completed": JOBS}
    assert await run_harness.row(OPENED, run_id) == (True,)


async def test_paused_run_is_admitted_but_not_dispatched(
    run_harness: RunHarness, admission_lock: AdmissionLock
) -> None:
    async with run_harness.host(completes):
        run_id = await run_harness.start(graph(a=[]), count=JOBS)
        await run_harness.until(ENDED, run_id, FIRST)
        await run_harness.until(IS_HELD)
        pausing = asyncio.create_task(pause(run_harness, run_id))
        await until(lambda: run_harness.pool.fetchval(WAITS))
        await admission_lock.release()
        await pausing
        await run_harness.until("SELECT admitted_at IS NOT NULL FROM run_steps WHERE run_id = $1", run_id)
        paused = await run_harness.count_jobs(run_id)
        async with run_harness.pool.acquire() as conn, conn.transaction():
            await resume_run(conn, run_harness.workspace_id, run_id, AuditContext())
        await run_harness.relay()
        status = await run_harness.wait_for_result(run_id)

    assert (sum(paused.values()), "in_progress" in paused) == (JOBS, False)
    assert paused["pending"] > 0
    assert status == "completed"
    assert await run_harness.count_jobs(run_id) == {"completed": JOBS}
