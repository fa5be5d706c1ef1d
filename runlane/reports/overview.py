"""The figures on a report's first page."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection
from runlane.inventory.queries import Finding, InventoryFilter
from runlane.inventory.statistics.progress import Progress, read_progress
from runlane.scanning.tools.records import RecordSeverity

SEVERITIES: Final = [severity.value for severity in reversed(RecordSeverity)]
MAX_HOSTS: Final = 5


@dataclass(frozen=True, slots=True)
class Overview:
    """A summary of a report's open findings. Only `possible` counts the possible exposures."""

    affected_hosts: int
    exploited: int
    possible: int
    overdue: int
    max_age_days: int
    worst_hosts: dict[str, dict[str, int]]
    """For each host, worst first, the number of findings by severity."""
    progress: Progress | None
    """None for a run, whose report lists its changes instead."""


def risk_order(row: Finding) -> tuple[bool, bool, int, float]:
    """Return a sort key that puts the riskiest finding first, whatever its status."""
    return (
        not row.is_counted,
        not row.is_exploited,
        SEVERITIES.index(row.severity),
        -(row.epss_score or 0),
    )


async def build_overview(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, findings: Sequence[Finding], days: int
) -> Overview:
    now = datetime.now(UTC)
    certain = [row for row in findings if row.is_counted]
    by_host: dict[str, Counter[str]] = defaultdict(Counter)
    for row in certain:
        for host in {row.host, *row.hosts}:
            by_host[host].update({row.severity: 1, "exploited": int(row.is_exploited)})
    worst = sorted(by_host, key=lambda host: [-by_host[host][name] for name in ("exploited", *SEVERITIES)])
    return Overview(
        affected_hosts=len({host for row in certain for host in (row.host, *row.hosts)}),
        exploited=sum(row.is_exploited for row in certain),
        possible=len(findings) - len(certain),
        overdue=sum(row.is_overdue for row in certain),
        max_age_days=(now - min([now, *(row.first_seen for row in certain)])).days,
        worst_hosts={host: {name: by_host[host][name] for name in SEVERITIES} for host in worst[:MAX_HOSTS]},
        progress=None if filters.run_id else await read_progress(conn, workspace_id, filters, days),
    )
