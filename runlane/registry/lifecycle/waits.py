# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What an open run is waiting for: its unfinished jobs, and the stored reasons why it is blocked."""

from collections.abc import Iterable
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.registry.lifecycle.blocked_reasons import BlockedReason, load_reasons, sort_reasons
from runlane.registry.lifecycle.guards import LIVE_JOB

# Ordered to use `jobs_live`. With EXISTS, the planner expects an early match in a large step and scans the
# table, although unfinished jobs come after all finished ones.
_HAS_LIVE_JOBS = f"""
SELECT $2::text IS NOT DISTINCT FROM (
  SELECT step_id FROM jobs WHERE run_id = $1 AND step_id >= $2 AND {LIVE_JOB} ORDER BY step_id LIMIT 1)
"""

# Jobs are already locked here, and a cancel holding the run's row may be waiting for them, so waiting could
# deadlock. That transaction nudges the workflow, whose next call sets the reason.
# Comparing the old value keeps a shard from restoring the reasons of other steps that it read earlier.
_STORE_REASONS = """
WITH free AS (
  SELECT id FROM job_histories WHERE id = $1 AND closed_at IS NULL FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE job_histories h SET blocked_reasons = $2
FROM free
WHERE h.id = free.id AND h.blocked_reasons = $3
"""


async def has_live_jobs(conn: Connection, run_id: UUID, step_id: str) -> bool:
    """Return whether the step has a pending or in-progress job."""
    # Uses the index jobs_live.
    return bool(await conn.fetchval(_HAS_LIVE_JOBS, run_id, step_id))


async def store_reasons(
    conn: Connection, run_id: UUID, stored: Record, reasons: Iterable[BlockedReason]
) -> None:
    """Replace the reasons why a run is blocked, if they differ from those that the caller has read.

    `stored` has the run's column `blocked_reasons`.
    """
    ordered = sort_reasons(reasons)
    if ordered != load_reasons(stored["blocked_reasons"]):
        await conn.execute(_STORE_REASONS, run_id, ordered, stored["blocked_reasons"])
