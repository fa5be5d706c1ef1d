# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The checks that were completed, and the services that had none."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core.hosts import format_endpoint
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.lists.queries import Service
from runlane.inventory.merging.service_checks import OPEN_PROXY_CHECK
from runlane.registry.lifecycle.guards import is_rerun
from runlane.registry.lifecycle.states import JobStatus
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from runlane.scanning.tools.checks import builtin_checks, list_classes

_NEVER_COVERED: Final = (
    "Only --intrusive tries exploits such as Heartbleed. No check covers most flaws in a site's own code.",
    "  No built-in check covers exploits of single CVEs, or revoked certificates.",
    "  A site that only redirects gets only some checks, unless all_paths is set.",
)
_CHECK_JOBS: Final = f"""
SELECT j.run_id, j.tool_id, a.coverage -> 'checks' AS checks, (j.spec ->> 'port')::int AS port,
  coalesce(j.service_id, j.subject_id) AS subject_id, j.spec -> 'shared_with' AS shared_with
FROM jobs j JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
WHERE j.workspace_id = $workspace_id AND j.status = '{JobStatus.COMPLETED}'
  AND j.category = '{Category.VULNERABILITIES}'
  AND NOT {is_rerun("j")}
UNION ALL
SELECT run_id, tool_id, checks, port, subject_id, shared_with
FROM compacted_jobs, unnest(subject_ids) subject_id WHERE workspace_id = $workspace_id"""

# Jobs are grouped by their lists of checks, because most have the same one.
_OF_RUN, _OF_SERVICES = (
    f"""
SELECT j.tool_id, jsonb_path_query_array(coalesce(j.checks, '[]'), '$[*] ? (@.type() == "string")') AS checks,
  array_agg(DISTINCT j.subject_id) AS subjects,
  array_agg(DISTINCT shared.id) FILTER (WHERE shared.id IS NOT NULL) AS sharing
FROM ({_CHECK_JOBS}) j
LEFT JOIN LATERAL (
  SELECT s.id FROM jsonb_array_elements_text(j.shared_with) host, LATERAL (
    SELECT id FROM asset_services WHERE workspace_id = $workspace_id AND asset_id = host::uuid
      AND port = j.port AND protocol = 'tcp' AND service <> 'http' {AS_LOOKUP}) s
) shared ON true
WHERE {scope} GROUP BY 1, 2
"""
    for scope in (
        "j.run_id = $run_id",
        """($run_id::uuid IS NULL OR j.run_id = $run_id)
  AND (j.subject_id = ANY($ids::uuid[]) OR shared.id = ANY($ids))""",
    )
)

_IS_BY_CHANGE: Final = "SELECT max_age_days > 0 FROM job_histories WHERE workspace_id = $1 AND id = $2"


@dataclass(frozen=True, slots=True)
class CheckSummary:
    """The checks that reached a definite answer. Tools that do not list theirs, such as nuclei, add none."""

    distinct: int
    total: int
    """Each check counts once per service or host."""
    unchecked: list[str]
    """The services without any check, such as `db.example.com:1521 (oracle-tns)`."""
    names: list[str]

    def describe_uncovered(self) -> list[str]:
        """Return sentences that name the classes of weakness for which a run has no result."""
        # These pass on every IP address, which says nothing about their class.
        vacuous = {check.id for check in builtin_checks().values() if check.http and check.http.names_only}
        completed = set(self.names) - vacuous
        classes = [name for name, ids in list_classes().items() if completed.isdisjoint(ids)]
        uncovered = f"  No check applied or finished in these classes of weakness: {', '.join(classes)}."
        return [*_NEVER_COVERED, uncovered] if classes else [*_NEVER_COVERED]


async def summarize_checks(
    conn: Connection,
    workspace_id: UUID,
    run_id: UUID | None,
    services: Sequence[Service],
    *,
    is_whole_run: bool,
) -> CheckSummary:
    """Summarize the checks on `services` by one run or by all retained jobs, or all checks of a whole run."""
    if run_id and is_whole_run:
        rows = await query.fetch_records(conn, _OF_RUN, workspace_id=workspace_id, run_id=run_id)
    else:
        rows = await query.fetch_records(
            conn, _OF_SERVICES, workspace_id=workspace_id, run_id=run_id, ids=[row.id for row in services]
        )
    lists: dict[str, list[list[UUID]]] = defaultdict(list)
    checked: set[UUID] = set()
    for tool_id, checks, subjects, sharing in rows:
        for check in checks:
            lists[check].append(subjects)
        if (tool_id not in TOOLS or TOOLS[tool_id].confirms_passes) and set(checks) - {OPEN_PROXY_CHECK}:
            checked.update(subjects, sharing or ())
    if await conn.fetchval(_IS_BY_CHANGE, workspace_id, run_id):  # Its outcome counts what it left out.
        checked.update(row.id for row in services if row.checked_at)
    total = sum(len(set().union(*subjects)) for subjects in lists.values())
    unchecked = [
        f"{format_endpoint(row.host, row.port)} ({row.service or 'unknown'})"
        for row in services
        if row.id not in checked
    ]
    return CheckSummary(len(lists), total, unchecked, sorted(lists))
