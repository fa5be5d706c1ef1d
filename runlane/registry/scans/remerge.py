# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Retries of a failed merge.

Like a rerun, a retry creates a copy of the job. That copy reuses the stored result and scans nothing.

Source: job registry specification, "When something goes wrong".
"""

from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus.audit import AuditAction, AuditContext, record_audit
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.core.outcomes import Outcome
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import job_results
from runlane.registry.lifecycle.states import JOBS, JobStatus, JobVerb
from runlane.registry.runs.lookups import (
    lock_run,
    read_job,
)
from runlane.registry.runs.rerun import RerunResult, build_audit_entry, rerun_job
from runlane.registry.runs.service import mark_running

REMERGE_KEY: Final = "remerge"
"""The claim key of attempts that a re-merge creates without a worker."""

_LOCK_FAILED_MERGE: Final = """
SELECT j.status, j.reason, a.attempt, a.result_id,
       EXISTS (SELECT FROM job_attempts b JOIN jobs n ON n.id = b.job_id
               WHERE b.result_id = a.result_id AND n.retry_of = j.id) AS is_remerged
FROM jobs j
LEFT JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
WHERE j.workspace_id = $1 AND j.id = $2
FOR UPDATE OF j
"""

_INSERT_DISPATCH: Final = f"""
INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id, call_number, task_queue,
                        priority, size)
SELECT workspace_id, run_id, step_id, '{names.RUN_PREFIX}' || run_id, '', 0, '{names.RESULT_QUEUE}',
       priority, 1
FROM jobs WHERE id = $1
RETURNING id
"""

_MARK_CLAIMED: Final = f"""
UPDATE jobs SET status = '{JOBS.target_status(JobVerb.CLAIM)}', attempt = 1, dispatch_id = $2,
  worker_id = a.worker_id, picked_at = clock_timestamp()
FROM job_attempts a
WHERE jobs.id = $1 AND a.job_id = $3 AND a.attempt = $4
"""

_COPY_ATTEMPT: Final = f"""
INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                          observed_at, staged_at, staged_outcome, coverage, is_complete, is_reachable,
                          result_id, body_job_id, body_attempt, argv, tool_version,
                          staged_error, staged_reason, staged_rejections)
SELECT $1, 1, workspace_id, $2, worker_id, incarnation, '{REMERGE_KEY}', observed_at, clock_timestamp(),
       '{Outcome.COMPLETED}', coverage, is_complete, is_reachable, result_id, coalesce(body_job_id, job_id),
       coalesce(body_attempt, attempt), argv, tool_version, staged_error, staged_reason, staged_rejections
FROM job_attempts WHERE job_id = $3 AND attempt = $4
"""

# One result can cover several jobs. It is retained while any of the others could still be re-merged.
_RELEASE_RESULT: Final = f"""
UPDATE job_results r SET kept = false
WHERE r.id = $1 AND NOT EXISTS (
  SELECT FROM job_attempts a
  WHERE a.result_id = r.id AND a.outcome = '{Outcome.MERGE_FAILED}' AND a.job_id <> $2
    AND NOT EXISTS (SELECT FROM job_attempts b JOIN jobs n ON n.id = b.job_id
                    WHERE b.result_id = r.id AND n.retry_of = a.job_id))
"""


async def remerge_job(conn: Connection, workspace_id: UUID, job_id: UUID, audit: AuditContext) -> RerunResult:
    """Retry a failed merge.

    The retry is a new job that reuses the stored result and scans nothing.

    Raises:
        NotFound: `job.not_found`.
        Conflict: `job.not_mergeable` if no merge failed; `job.remerged` if the merge was already retried;
            `job.result_gone` if the result was deleted; `job.rerun_open` if a rerun is in progress.
    """
    job = await read_job(conn, workspace_id, job_id)
    await lock_run(conn, workspace_id, job.run_id)  # Reruns and sweeps also lock the run before the job.
    failed = require_found(await conn.fetchrow(_LOCK_FAILED_MERGE, workspace_id, job_id), "job", job_id)
    if failed["status"] != JobStatus.FAILED or failed["reason"] != "merge":
        raise Conflict(
            f"Job '{job_id}' did not fail while its result was being merged into the inventory, so there is "
            "no merge to retry. To scan again, rerun the job instead.",
            code="job.not_mergeable",
        )
    if failed["is_remerged"]:
        raise Conflict(
            f"Job '{job_id}' has already been retried, so a newer job in the same run will save its result. "
            "Find that job with `runlane job list`.",
            code="job.remerged",
        )
    # The lock stops a sweep from deleting the result before the new attempt references it.
    stored = select(job_results.c.id).filter_by(workspace_id=workspace_id, id=failed["result_id"])
    if not await query.fetch_value(conn, stored.with_for_update(read=True, key_share=True)):
        raise Conflict(f"The result of job '{job_id}' was deleted. Rerun the job.", code="job.result_gone")
    result = await rerun_job(conn, workspace_id, job_id, audit, merge_only=True)
    if not result.is_new:
        raise Conflict(f"Job '{job_id}' is being rerun. Wait for the rerun to end.", code="job.rerun_open")
    dispatch_id = await conn.fetchval(_INSERT_DISPATCH, result.job_id)
    await conn.execute(_MARK_CLAIMED, result.job_id, dispatch_id, job_id, failed["attempt"])
    await conn.execute(_COPY_ATTEMPT, result.job_id, dispatch_id, job_id, failed["attempt"])
    await conn.execute(_RELEASE_RESULT, failed["result_id"], job_id)
    if result.started is not None:
        # A workflow that adopts an already running run first finalizes the jobs in progress.
        await mark_running(conn, result.run_id)
    await record_audit(conn, audit, build_audit_entry(AuditAction.JOB_REMERGE, job, result))
    return result
