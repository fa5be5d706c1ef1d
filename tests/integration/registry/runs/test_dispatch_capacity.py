"""The number of batches that a step has in flight, and the sharing of a workflow's budget among its steps."""

import asyncio
from dataclasses import replace
from uuid import UUID

import pytest

from runlane.core.config import DispatchLimits
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = pytest.mark.integration

DEFINITION = parse_definition(
    {"name": "test", "jobs": {"long": {"run": "dnsprobe"}, "many": {"run": "portprobe"}}}
)
ASSETS = """
WITH target AS (
  INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'lab.test') RETURNING id
), known AS (
  INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
  SELECT $1, id, 'h' || n || '.lab.test', clock_timestamp(), clock_timestamp()
  FROM target, generate_series(1, $2) n
)
SELECT id FROM target
"""
MANY_DONE = "SELECT bool_and(status = 'completed') FROM jobs WHERE step_id = 'many'"


@pytest.fixture
def run_harness(run_harness: RunHarness) -> RunHarness:
    return replace(run_harness, limits=DispatchLimits(window=4, budget=13, open_shards=1))


async def start(run_harness: RunHarness, assets: int) -> UUID:
    """Start a run with one job in the step `long` and one job per asset in the step `many`."""
    async with run_harness.pool.acquire() as conn, conn.transaction():
        target_id = await conn.fetchval(ASSETS, run_harness.workspace_id, assets)
        started = await start_run(
            conn, StartRun(run_harness.workspace_id, DEFINITION, ScanOptions([target_id]), "test")
        )
        await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
    await run_harness.relay()
    return started.run_id


async def test_slow_step_does_not_reserve_budget_that_another_step_needs(run_harness: RunHarness) -> None:
    release = asyncio.Event()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        if step_id == "long":
            await release.wait()
        return FakeResult()

    async with run_harness.host(tool):
        run_id = await start(run_harness, assets=20)
        await run_harness.until(MANY_DONE)
        long_job = await run_harness.row("SELECT status, attempt FROM jobs WHERE step_id = 'long'")
        release.set()
        status = await run_harness.wait_for_result(run_id)

    assert long_job == ("in_progress", 1)
    assert status == "completed"


@pytest.mark.ci
@pytest.mark.parametrize(("slots", "max_window", "window"), [(12, 64, 16), (30, 64, 30), (30, 20, 20)])
async def test_step_has_one_batch_in_flight_per_worker_slot_within_limits(
    run_harness: RunHarness, slots: int, max_window: int, window: int
) -> None:
    harness = replace(run_harness, limits=DispatchLimits(window=max_window))
    await enroll(harness.pool, harness.workspace_id, slots=slots)  # It never polls, so no batch ends.

    run_id = await harness.start(graph(a=[]), count=40)
    await harness.until("SELECT count(*) >= $1 FROM dispatches", window)
    await harness.cancel(run_id)
    await harness.wait_for_result(run_id)

    assert await harness.value("SELECT count(*) FROM dispatches") == window
