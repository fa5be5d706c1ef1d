"""A claim that meets a cancel on the rows of its batch."""

import asyncio
from uuid import UUID

import asyncpg
import pytest

from runlane.db.connection import Pool, open_pool
from runlane.db.errors import is_unavailable
from runlane.registry.runs.cancel import cancel_run
from tests.support.databases import Database
from tests.support.registry.dispatched_run import Shape, dispatched_run
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.integration

FIRST = "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR UPDATE"


async def test_claim_of_a_part_waits_for_no_cancel_that_waits_for_it(pool: Pool, workspace_id: UUID) -> None:
    host = await enroll(pool, workspace_id)
    run = await dispatched_run(pool, workspace_id, Shape(jobs_each=2))
    (dispatch_id,) = run.dispatches

    async with pool.acquire() as conn, conn.transaction():
        await conn.fetch(FIRST)  # where a cancel is when it has locked the first of its rows
        async with asyncio.timeout(WAIT_S):
            answer = await host.claim(dispatch_id, "key", 1)
        result = await cancel_run(conn, workspace_id, run.run_id)

    assert len(answer.jobs) == 1
    assert result.jobs == 2
    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'cancelled'") == 2


async def test_two_transactions_in_each_others_way_are_asked_again(database: Database) -> None:
    api_pool = await open_pool(database.api, size=1, at_once=0)
    raising = "DO $$ BEGIN RAISE EXCEPTION 'held' USING ERRCODE = 'deadlock_detected'; END $$"
    try:
        async with api_pool.acquire() as conn:
            with pytest.raises(asyncpg.PostgresError) as raised:
                await conn.execute(raising)
    finally:
        await api_pool.close()

    assert is_unavailable(raised.value)
    assert is_unavailable(asyncpg.DeadlockDetectedError())
