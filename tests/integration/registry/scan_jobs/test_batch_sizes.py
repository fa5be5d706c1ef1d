"""The number of jobs in each batch."""

from dataclasses import replace
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.lifecycle.batch_sizes import LARGE_STEP
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.dispatch import DispatchRequest, next_batches
from runlane.registry.scan_jobs.scope import ScanOptions

pytestmark = pytest.mark.integration

TARGETS = """
INSERT INTO targets (workspace_id, kind, value)
SELECT $1, 'domain', 'h' || n || '.lab.test' FROM generate_series(1, $2) n RETURNING id
"""


async def start_step(pool: Pool, workspace_id: UUID, tool: str, targets: int) -> DispatchRequest:
    """Start a run of one step, and return a request for its first ten batches."""
    target_ids = [row["id"] for row in await pool.fetch(TARGETS, workspace_id, targets)]
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": tool}}})
    async with pool.acquire() as conn, conn.transaction():
        started = await start_run(conn, StartRun(workspace_id, definition, ScanOptions(target_ids), "test"))
        await conn.execute("UPDATE job_histories SET owner = 'r'")
    return DispatchRequest(started.run_id, workspace_id, "w", "r", "r", 1, {"a": 10})


async def dispatch_sizes(pool: Pool, request: DispatchRequest) -> list[int]:
    async with pool.acquire() as conn, conn.transaction():
        return [batch.size for batch in (await next_batches(conn, request)).dispatches]


@pytest.mark.slow
@pytest.mark.parametrize(("targets", "size"), [(LARGE_STEP, 25), (LARGE_STEP + 1, 100)])
async def test_number_of_targets_decides_the_size_of_the_first_batches(
    pool: Pool, workspace_id: UUID, targets: int, size: int
) -> None:
    request = await start_step(pool, workspace_id, "dnsprobe", targets)

    assert await pool.fetchval("SELECT count(*) FROM jobs") < targets
    assert await dispatch_sizes(pool, request) == [size] * 10


@pytest.mark.parametrize(
    ("tool", "targets", "sizes"),
    [
        ("subfinder", 4, [1, 1, 1, 1]),
        ("dnsprobe", 4, [4]),
        ("dnsprobe", 7, [5, 2]),
        ("dnsprobe", 28, [7, 7, 7, 7]),
        ("subfinder", 7, [3, 3, 1]),
        ("noop", 130, [100, 30]),
    ],
)
async def test_shared_batches_are_filled_to_the_parallelism_of_the_tool(
    pool: Pool, workspace_id: UUID, tool: str, targets: int, sizes: list[int]
) -> None:
    assert await dispatch_sizes(pool, await start_step(pool, workspace_id, tool, targets)) == sizes


async def test_last_jobs_of_a_step_share_a_batch(pool: Pool, workspace_id: UUID) -> None:
    request = await start_step(pool, workspace_id, "dnsprobe", 8)

    assert await dispatch_sizes(pool, replace(request, max_batches={"a": 1})) == [5]
    assert await dispatch_sizes(pool, replace(request, call_number=2)) == [3]


async def test_maximum_size_overrides_every_minimum(pool: Pool, workspace_id: UUID) -> None:
    request = await start_step(pool, workspace_id, "noop", 7)

    assert await dispatch_sizes(pool, replace(request, min_batch_size=5, max_batch_size=3)) == [3, 3, 1]
