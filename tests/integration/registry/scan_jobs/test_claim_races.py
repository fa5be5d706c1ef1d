"""Lock conflicts between claiming and cancellation."""

import asyncio
from uuid import UUID

import asyncpg
import pytest

from runlane.db.connection import Pool, open_pool
from runlane.db.errors import is_unavailable
from runlane.registry.runs.cancel import cancel_run
from tests.support.databases import Database
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.integration

FIRST = "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR UPDATE"


async def test_partial_claim_does_not_deadlock_with_cancel(pool: Pool, workspace_id: UUID) -> None:
    host = await enroll(pool, workspace_id)
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    (dispatch_id,) = run.dispatches

    async with pool.acquire() as conn, conn.transaction():
        await conn.fetch(FIRST)  # Simulate a cancel that has locked its first job.
        async with asyncio.timeout(WAIT_S):
            response = await host.claim(dispatch_id, "key", 1)
        result = await cancel_run(conn, workspace_id, run.run_id)

    assert len(response.jobs) == 1
    assert result.jobs == 2
    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'cancelled'") == 2


async def test_deadlock_is_classified_as_retryable(database: Database) -> None:
    api_pool = await open_pool(database.api, size=1, min_size=0)
    raising = "DO $$ BEGIN RAISE EXCEPTION 'held' USING ERRCODE = 'deadlock_detected'; END $$"
    try:
        async with api_pool.acquire() as conn:
            with pytest.raises(asyncpg.PostgresError) as raised:
                await conn.execute(raising)
    finally:
        await api_pool.close()

    assert is_unavailable(raised.value)
    assert is_unavailable(asyncpg.DeadlockDetectedError())
