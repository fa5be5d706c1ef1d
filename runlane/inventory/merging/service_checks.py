# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The record of when each tool last examined a service or scanned a host's ports.

`registry.scan_jobs.rotation` selects from it, and `check_states` tells from it what was checked.
"""

from collections.abc import Sequence
from typing import Final

from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.merging.observations import MergeJob, check_coverage, columns
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason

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
_PORT_RESULTS: Final = (None, JobReason.WITHHELD, JobReason.UNREACHABLE, JobReason.ALL_PORTS_OPEN)

# A job without a digest of the state does only part of the work, so it just takes its address's turn.
# A shared port scan counts for the rotation only under its first host.
# A site that is too slow for its probe gets no check jobs, so that probe and its later ones are recorded.
_RECORD: Final = f"""
INSERT INTO service_checks AS c (workspace_id, service_id, asset_id, tool_id, options, address, network_id,
                                 port, state, tried_at, settled_at, checked_at, reason)
SELECT DISTINCT ON (2, 3, 4, 5, 6) j.workspace_id, s.id, a.id, j.tool_id,
  CASE WHEN a.id <> j.asset_id THEN '' ELSE coalesce(j.spec #>> '{{digests,0}}', '') END,
  (j.spec ->> 'address')::inet, j.network_id, s.port,
  CASE WHEN r.is_settled OR digest IS NULL THEN digest ELSE '' END, r.at,
  CASE WHEN r.is_settled AND digest IS NOT NULL THEN r.at END,
  CASE WHEN r.is_checked AND digest IS NOT NULL THEN r.at END, r.reason
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::timestamptz[], $5::text[], $6::boolean[], $7::boolean[])
    AS r (workspace_id, id, asset_id, at, reason, is_settled, is_checked),
  {lookup_sql("jobs", "(workspace_id, id) = (r.workspace_id, r.id)")} j
  CROSS JOIN jsonb_extract_path_text(j.spec, 'digests', '1') digest
  LEFT JOIN {lookup_sql("asset_services", "id = j.service_id")} s ON true
  LEFT JOIN {lookup_sql("assets", "id = r.asset_id AND j.service_id IS NULL")} a ON true
WHERE coalesce(s.id, a.id) IS NOT NULL AND CASE j.category
  WHEN '{Category.PORTS_SCANNER}' THEN true
  WHEN '{Category.HTTP_PROBE}' THEN r.reason IS NOT NULL OR EXISTS (
    SELECT FROM service_checks WHERE service_id = s.id AND tool_id = j.tool_id {AS_LOOKUP})
  ELSE j.spec ? 'digests' END
ORDER BY 2, 3, 4, 5, 6, r.at DESC
ON CONFLICT (service_id, tool_id, options, address, asset_id) DO UPDATE SET
  state = coalesce(excluded.state, c.state), tried_at = excluded.tried_at, reason = excluded.reason,
  settled_at = coalesce(excluded.settled_at, c.settled_at),
  checked_at = coalesce(excluded.checked_at, c.checked_at)
WHERE excluded.tried_at >= c.tried_at
"""


async def record_checks(conn: Connection, category: Category, jobs: Sequence[MergeJob]) -> None:
    """Store that these jobs have examined their services. The caller has locked their targets and hosts."""
    rows: list[tuple[object, ...]] = []
    for job in jobs:
        source = (job.workspace_id, job.job_id, job.asset_id, job.observed_at)
        if category is Category.HTTP_PROBE:
            rows.append((*source, job.reason if job.reason is JobReason.TOO_SLOW else None, False, False))
        elif category in (*ROTATING_CATEGORIES, Category.PORTS_SCANNER):
            rows.append((*source, job.reason, *_judge(category, job)))
    if rows:
        await conn.execute(_RECORD, *columns(rows))


def _judge(category: Category, job: MergeJob) -> tuple[bool, bool]:
    """Return whether a repetition would find nothing more, and whether the job has completed its checks."""
    if category is Category.PORTS_SCANNER:
        is_settled = job.is_exhaustive and job.reason in _PORT_RESULTS and INTERRUPTED not in job.coverage
        return is_settled, is_settled and job.reachable
    is_at_limit = category is Category.URL_DISCOVERY and job.reason is JobReason.INCOMPLETE
    is_whole = job.is_exhaustive and job.reason in _HARMLESS_REASONS
    is_settled = job.reachable and (is_whole or is_at_limit or job.reason in _LASTING_OBSTACLES)
    is_settled &= INTERRUPTED not in job.coverage
    coverage = check_coverage(job.coverage) if job.reachable and is_whole else None
    return is_settled, bool(coverage and (coverage.profile or set(coverage.checks) - {OPEN_PROXY_CHECK}))
