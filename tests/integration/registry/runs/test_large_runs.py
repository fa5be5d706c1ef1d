"""Large runs at one-tenth scale: a tenth of the batch budget must give a tenth of the history size.

`make bench ARGS=--large` runs the full 100,000 jobs.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final
from uuid import UUID

import pytest
import pytest_asyncio

from benchmarks.histories import fetch_histories
from benchmarks.large_report import MAX_EVENTS, MAX_PARENT_EVENTS
from runlane.core.config import DispatchLimits
from runlane.db.connection import Pool
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs import dispatch
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scan_jobs.dispatch import DispatchRequest, next_batches
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.registry.dispatched_run import OWNER
from tests.support.registry.run_changes import adopt_run
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SCALE: Final = 10
BATCH: Final = 5
LIMITS: Final = DispatchLimits(
    window=4,
    budget=DispatchLimits().budget // SCALE,
    open_shards=2,
    min_batch_size=BATCH,
    max_batch_size=BATCH,
)
JOBS: Final = 5 * LIMITS.budget * BATCH
TARGETS: Final = """
INSERT INTO targets (workspace_id, kind, value)
SELECT $1, 'domain', 'h' || n || '.lab.test' FROM generate_series(1, $2) n RETURNING id
"""
OTHERS_DONE: Final = """
SELECT count(*) = $2 FROM jobs
WHERE completed_at IS NOT NULL OR dispatch_id = (SELECT dispatch_id FROM jobs WHERE spec ->> 'host' = $1)
"""  # Counts the slow job's whole batch, which the fake worker stages at once.
SLOW_HOST: Final = f"h{JOBS // 2}.lab.test"


@pytest_asyncio.fixture
async def run_harness(idle_harness: RunHarness) -> AsyncIterator[RunHarness]:
    async with idle_harness.workers(heartbeat_s=300):
        yield replace(idle_harness, limits=LIMITS)


async def test_large_run_keeps_short_histories_while_one_job_is_slow(
    run_harness: RunHarness,
) -> None:
    ended = asyncio.Event()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        if job.spec["host"] == SLOW_HOST:
            await ended.wait()
        return FakeResult()

    async with run_harness.host(tool):
        run_id = await run_harness.start(graph(a=[]), count=JOBS)
        await run_harness.until(OTHERS_DONE, SLOW_HOST, JOBS)
        slow_status = await run_harness.value("SELECT status FROM jobs WHERE spec ->> 'host' = $1", SLOW_HOST)
        ended.set()
        status = await run_harness.wait_for_result(run_id)

    histories = await fetch_histories(run_harness.temporal, run_harness.pool, run_id)
    assert (slow_status, status) == ("in_progress", "completed")
    assert await run_harness.row("SELECT count(*), max(attempt) FROM jobs") == (JOBS, 1)
    assert len(histories) >= 5
    assert histories[0].events <= MAX_PARENT_EVENTS / SCALE, histories
    assert max(item.events for item in histories) <= MAX_EVENTS / SCALE, histories


async def test_cancelling_a_large_run_closes_all_dispatches_and_shards(run_harness: RunHarness) -> None:
    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult()

    async with run_harness.host(tool):
        run_id = await run_harness.start(graph(a=[]), count=JOBS)
        await run_harness.until("SELECT count(*) >= $1 FROM jobs WHERE status = 'completed'", JOBS // 2)
        cancelled = await run_harness.cancel(run_id)
        status = await run_harness.wait_for_result(run_id)

    histories = await fetch_histories(run_harness.temporal, run_harness.pool, run_id)
    assert status == "cancelled"
    assert cancelled.jobs == await run_harness.value("SELECT count(*) FROM jobs WHERE status = 'cancelled'")
    assert cancelled.jobs == await run_harness.value(
        "SELECT count(*) FROM outbox WHERE type = 'job.cancelled'"
    )
    assert await run_harness.row("SELECT count(*) FROM dispatches WHERE closed_at IS NULL") == (0,)
    assert await run_harness.row("SELECT count(*) FROM run_shards WHERE closed_at IS NULL") == (0,)
    assert max(item.events for item in histories) <= MAX_EVENTS / SCALE, histories


async def test_batches_are_full_while_due_jobs_exceed_the_counting_limit(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "MAX_DUE_COUNT", 20)
    await enroll(pool, workspace_id, slots=1_000)
    async with pool.acquire() as conn, conn.transaction():
        rows = await conn.fetch(TARGETS, workspace_id, 60)
        started = await start_run(
            conn, StartRun(workspace_id, graph(a=[]), ScanOptions([row["id"] for row in rows]), "test")
        )
        await adopt_run(conn, started.run_id, OWNER)
        calls = [
            DispatchRequest(
                started.run_id, workspace_id, "workflow", OWNER.workflow_run_id, *rest, max_batch_size=25
            )
            for rest in ((OWNER.workflow_run_id, number, {"a": 1}) for number in range(1, 4))
        ]
        batches = [(await next_batches(conn, call)).dispatches for call in calls]

    assert [batch.size for (batch,) in batches] == [25, 25, 1]
