"""The figures on a report's first page."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection
from runlane.inventory.lists.machines import Machine, Risk, load_hosts, rank_machines
from runlane.inventory.lists.queries import Finding, InventoryFilter
from runlane.inventory.statistics.progress import Progress, Standing, read_progress, read_standings
from runlane.knowledge.exposures.coverage import has_exploitation_data
from runlane.scanning.tools.records import SEVERITIES

MAX_MACHINES: Final = 5
_FIRST_CWES: Final = (1392, 306, 1336, 89, 22, 798, 538, 530, 527, 672, 668, 319, 489, 79, 290, 298)
"""What to fix first within a severity. See `docs/guides/checks.md`."""


@dataclass(frozen=True, slots=True)
class Overview:
    """A summary of a report's open findings. Only `possible` counts the possible findings."""

    affected_machines: int
    """Two sites on one address count twice, unless their findings show them to be one server."""
    exploited: int | None
    """None if no data says what is exploited."""
    possible: int
    overdue: int
    max_age_days: int
    worst_machines: list[Machine]
    projects: list[Standing]
    """Empty in the report of a project, since a shared finding would name other teams."""
    progress: Progress | None
    """None for a run, whose report lists its changes instead."""


def risk_order(row: Finding) -> tuple[bool, bool, int, bool, float, int]:
    """Return a sort key that puts the riskiest finding first, whatever its status."""
    return (
        not row.is_counted,
        not row.is_exploited,
        SEVERITIES.index(row.severity),
        row.verdict not in (None, "confirmed"),
        -(row.epss_score or 0),
        next((rank for rank, cwe in enumerate(_FIRST_CWES) if f"CWE-{cwe}" in row.cwe), len(_FIRST_CWES)),
    )


async def build_overview(
    conn: Connection,
    workspace_id: UUID,
    filters: InventoryFilter,
    findings: Sequence[Finding],
    host_ids: Collection[UUID],
    days: int,
) -> Overview:
    """Summarize `findings`, naming no host but those of `host_ids`."""
    now = datetime.now(UTC)
    certain = [row for row in findings if row.is_counted]
    risks = {row.id: Risk(row.severity, row.is_exploited) for row in certain}
    hosts = [each for each in await load_hosts(conn, workspace_id, risks) if each.id in host_ids]
    machines = rank_machines(hosts, risks)
    exploited: int | None = sum(row.is_exploited for row in certain)
    if not await has_exploitation_data(conn, workspace_id):
        exploited = exploited or None
        machines = [replace(each, exploited=each.exploited or None) for each in machines]
    return Overview(
        affected_machines=len(machines),
        exploited=exploited,
        possible=len(findings) - len(certain),
        overdue=sum(row.is_overdue for row in certain),
        max_age_days=(now - min([now, *(row.opened_at for row in certain)])).days,
        worst_machines=machines[:MAX_MACHINES],
        projects=[] if filters.scope.projects else await read_standings(conn, workspace_id, filters, days),
        progress=None if filters.run_id else await read_progress(conn, workspace_id, filters, days),
    )
