"""A claim that races with the finalization of its batch."""

import asyncio
from uuid import UUID

import pytest
from temporalio.testing import ActivityEnvironment

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimRequest, claim_jobs
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.settings import Settings
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

WAITING = """
SELECT count(*) = 1 FROM pg_stat_activity
WHERE datname = current_database() AND wait_event_type = 'Lock'
"""


async def test_job_claimed_during_finalization_is_finalized_on_retry(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    host = await enroll(pool, workspace_id)
    (dispatch_id,) = (await dispatched_run(pool, workspace_id)).dispatches
    results = ResultActivities(pool, Storage(settings.storage))
    batch = EndedBatch(str(dispatch_id), BatchEnding.LOST)
    request = ClaimRequest(dispatch_id, "key", host.worker_id, host.incarnation, 1)

    async with pool.acquire() as conn, conn.transaction():
        response = await claim_jobs(conn, request)
        finalizing = asyncio.create_task(
            ActivityEnvironment().run(results.finalize_batches, FinalizeInput([batch]))
        )
        await until(lambda: pool.fetchval(WAITING))
    first = await finalizing
    second = await ActivityEnvironment().run(results.finalize_batches, FinalizeInput(first.retry))

    assert len(response.jobs) == 1
    assert (first.retry, second.retry) == ([batch], [])
    assert await pool.fetchval("SELECT outcome FROM job_attempts") == "lost"
    assert await pool.fetchval("SELECT status FROM jobs") == "pending"
