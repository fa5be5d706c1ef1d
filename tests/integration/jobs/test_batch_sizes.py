"""Batch sizes of a step whose jobs are still being created."""

from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.jobs.dispatch import DispatchRequest, next_batches
from runlane.registry.lifecycle.step_graph import LARGE_STEP
from runlane.registry.runs.start import StartRun, start_run

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TARGETS = """
INSERT INTO targets (workspace_id, kind, value)
SELECT $1, 'domain', 'h' || n || '.lab.test' FROM generate_series(1, $2) n RETURNING id
"""


@pytest.mark.parametrize(("targets", "size"), [(LARGE_STEP, 25), (LARGE_STEP + 1, 100)])
async def test_number_of_targets_decides_the_size_of_the_first_batch(
    pool: Pool, workspace_id: UUID, targets: int, size: int
) -> None:
    target_ids = [row["id"] for row in await pool.fetch(TARGETS, workspace_id, targets)]
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "noop"}}})
    async with pool.acquire() as conn, conn.transaction():
        started = await start_run(conn, StartRun(workspace_id, definition, target_ids, "test"))
        await conn.execute("UPDATE job_histories SET owner = 'r'")

        request = DispatchRequest(started.run_id, workspace_id, "w", "r", "r", 1, {"a": 1})
        result = await next_batches(conn, request)

    assert started.jobs < targets
    assert [batch.size for batch in result.dispatches] == [size]
