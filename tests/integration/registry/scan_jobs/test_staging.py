"""Storing the job outcomes that a scan worker submits."""

from uuid import UUID

import pytest

from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.staging import JobOutcome, ResultSubmission, StagingResult, stage_results
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

STAGED = """
SELECT job_id, staged_outcome, staged_error, is_complete, is_reachable, coverage, argv, tool_version,
  staged_reason, staged_rejections
FROM job_attempts WHERE staged_at IS NOT NULL ORDER BY job_id
"""
ARGV = ["scan", "", "NULL", 'a "b" \\c', "{1,2}", "ü"]


async def test_each_outcome_is_stored_with_its_own_attempt(pool: Pool, workspace_id: UUID) -> None:
    host = await enroll(pool, workspace_id)
    (dispatch_id,) = (await dispatched_run(pool, workspace_id, RunShape(jobs_each=4))).dispatches
    plain, full, stale, _ = sorted(job.job_id for job in (await host.claim(dispatch_id, "key", 4)).jobs)
    owner = await pool.fetchrow("SELECT worker_id, incarnation FROM job_attempts")
    assert owner is not None
    completed = JobOutcome(plain, 1, Outcome.COMPLETED, None, complete=True, reachable=False, coverage={})
    failed = JobOutcome(full, 1, Outcome.FATAL, "broken", False, True, {"a": None}, ARGV, "7", None, {"x": 2})
    members = [failed, completed._replace(job_id=stale, attempt=2), completed]

    async with pool.acquire() as conn:
        result = await stage_results(conn, ResultSubmission(owner[0], owner[1], dispatch_id, members))

    assert result == StagingResult(accepted=[full, plain], stale=[stale])
    assert [tuple(row) for row in await pool.fetch(STAGED)] == [
        (plain, Outcome.COMPLETED, None, True, False, {}, None, None, None, None),
        (full, Outcome.FATAL, "broken", False, True, {"a": None}, ARGV, "7", None, {"x": 2}),
    ]
