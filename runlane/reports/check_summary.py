# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The number of checks that a run completed, and the services that had none."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection
from runlane.registry.inventory.queries import ServiceRow
from runlane.registry.lifecycle.guards import is_rerun
from runlane.registry.lifecycle.states import JobStatus
from runlane.tools import Category
from runlane.tools.hosts import format_endpoint

# Neither the proxy test, which every HTTP port gets, nor the silence of an nmap script vouches for a service.
_COUNTS: Final = f"""
SELECT count(DISTINCT check_id) AS distinct_checks, count(*) AS total,
  coalesce(array_agg(DISTINCT j.service_id)
    FILTER (WHERE check_id <> '"http-open-proxy"' AND j.tool_id <> 'nmapcheck'), '{{}}') AS service_ids
FROM jobs j
JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
CROSS JOIN LATERAL jsonb_path_query(a.coverage, '$.checks[*]') AS check_id
WHERE j.workspace_id = $1 AND j.run_id = $2 AND j.status = '{JobStatus.COMPLETED}'
  AND j.category = '{Category.VULNERABILITIES}' AND NOT {is_rerun("j")}
"""


@dataclass(frozen=True, slots=True)
class CheckSummary:
    """The checks that reached a definite answer. Tools that do not list theirs, such as nuclei, add none."""

    distinct: int
    total: int
    """Each check counts once per service or host."""
    unchecked: list[str]
    """The services without any check, such as `db.example.com:1521 (oracle-tns)`."""


async def summarize_checks(
    conn: Connection, workspace_id: UUID, run_id: UUID, services: Sequence[ServiceRow]
) -> CheckSummary:
    [(distinct, total, service_ids)] = await conn.fetch(_COUNTS, workspace_id, run_id)
    checked = set(service_ids)
    unchecked = [
        f"{format_endpoint(row.host, row.port)} ({row.service or 'unknown'})"
        for row in services
        if row.id not in checked
    ]
    return CheckSummary(distinct, total, unchecked)
