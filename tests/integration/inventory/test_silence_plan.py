"""The end of a run to which every host answered reads none of its jobs."""

from uuid import UUID

import pytest

from runlane.db import query
from runlane.db.connection import Pool
from runlane.inventory.findings import silence
from tests.support.factories import insert_pending_run
from tests.support.guards import supposing

pytestmark = pytest.mark.integration


async def test_unanswered_jobs_are_found_by_their_index(pool: Pool, workspace_id: UUID) -> None:
    run_id = await insert_pending_run(pool, workspace_id, jobs=1_000)
    complete = "UPDATE jobs SET status = 'completed', attempt = 1, completed_at = now(); ANALYZE jobs"

    async with supposing(pool, complete) as conn:
        plan = await query.explain(conn, silence._HAS_WORK, workspace_id=workspace_id, run_id=run_id)

    assert "jobs_unanswered" in plan
