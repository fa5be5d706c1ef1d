# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The record of when each tool last examined a service, from which `registry.jobs.rotation` selects."""

from collections.abc import Sequence
from typing import Final

from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.inventory.observations import MergeJob, check_coverage, columns
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason

ROTATING_CATEGORIES: Final = (Category.VULNERABILITIES, Category.URL_DISCOVERY, Category.SCREENSHOT)
"""The tools that a scan by change may leave out for a service. All others detect the changes."""

OPEN_PROXY_CHECK: Final = "http-open-proxy"
"""Every HTTP port gets this check, so it does not vouch for a service."""

_LASTING_OBSTACLES: Final = (
    JobReason.LOGIN_REQUIRED,
    JobReason.REDIRECTED,
    JobReason.NO_APPLICATION,
    JobReason.TLS_REJECTED,
)

_HARMLESS_REASONS: Final = (None, JobReason.WITHHELD, JobReason.INCOMPLETE, JobReason.NO_APPLICATION)

# A job with `only` repeats a few checks, so it just takes its address's turn.
_RECORD: Final = f"""
INSERT INTO service_checks AS c (workspace_id, service_id, tool_id, options, address, network_id, port, state,
                                 tried_at, settled_at, checked_at)
SELECT DISTINCT ON (2, 3, 4, 5) j.workspace_id, s.id, j.tool_id, j.spec #>> '{{digests,0}}',
  (j.spec ->> 'address')::inet, j.network_id, s.port,
  CASE WHEN j.spec ? 'only' THEN NULL WHEN r.is_settled THEN j.spec #>> '{{digests,1}}' ELSE '' END, r.at,
  CASE WHEN r.is_settled AND NOT j.spec ? 'only' THEN r.at END,
  CASE WHEN r.is_checked AND NOT j.spec ? 'only' THEN r.at END
FROM unnest($1::uuid[], $2::uuid[], $3::timestamptz[], $4::boolean[], $5::boolean[])
    AS r (workspace_id, id, at, is_settled, is_checked),
  {lookup_sql("jobs", "(workspace_id, id) = (r.workspace_id, r.id)")} j,
  {lookup_sql("asset_services", "id = j.service_id")} s
WHERE j.spec ? 'digests'
ORDER BY 2, 3, 4, 5, r.at DESC
ON CONFLICT (service_id, tool_id, options, address) DO UPDATE SET
  state = coalesce(excluded.state, c.state), tried_at = excluded.tried_at,
  settled_at = coalesce(excluded.settled_at, c.settled_at),
  checked_at = coalesce(excluded.checked_at, c.checked_at)
WHERE excluded.tried_at >= c.tried_at
"""


async def record_checks(conn: Connection, category: Category, jobs: Sequence[MergeJob]) -> None:
    """Store that these jobs have examined their services. The caller has locked their targets and hosts."""
    rows = [
        (job.workspace_id, job.job_id, job.observed_at, _is_settled(category, job), _has_checked(job))
        for job in jobs
        if job.service_id and category in ROTATING_CATEGORIES
    ]
    if rows:
        await conn.execute(_RECORD, *columns(rows))


def _is_settled(category: Category, job: MergeJob) -> bool:
    """Return whether repeating the job on an unchanged service would find nothing more."""
    is_at_limit = category is Category.URL_DISCOVERY and job.reason is JobReason.INCOMPLETE
    return job.reachable and (_is_whole(job) or is_at_limit or job.reason in _LASTING_OBSTACLES)


def _is_whole(job: MergeJob) -> bool:
    return job.is_exhaustive and job.reason in _HARMLESS_REASONS


def _has_checked(job: MergeJob) -> bool:
    if not (job.reachable and _is_whole(job) and (coverage := check_coverage(job.coverage))):
        return False
    return bool(coverage.profile or set(coverage.checks) - {OPEN_PROXY_CHECK})
