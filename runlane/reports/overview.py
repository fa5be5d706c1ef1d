"""The figures on a report's first page."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import func

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import vulnerabilities
from runlane.inventory.queries import FindingRow, InventoryFilter, select_findings
from runlane.inventory.triage import OPEN_STATUSES, FindingStatus
from runlane.scanning.tools.records import RecordSeverity

SEVERITIES: Final = [severity.value for severity in reversed(RecordSeverity)]
PERIOD_DAYS: Final = 30
MAX_HOSTS: Final = 5


@dataclass(frozen=True, slots=True)
class Trend:
    """The change over the last `days` days, leaving out accepted risks and false positives.

    A finding that was resolved and has reopened counts as open throughout.
    """

    days: int
    open_before: int
    new: int
    resolved: int
    unverified: int
    """Findings that became unreachable or were closed."""


@dataclass(frozen=True, slots=True)
class Overview:
    """A summary of a report's open findings."""

    affected_hosts: int
    exploited: int
    """Not including the `possible` ones."""
    possible: int
    overdue: int
    max_age_days: int
    worst_hosts: dict[str, dict[str, int]]
    """For each host, worst first, the number of findings by severity, without the `possible` ones."""
    trend: Trend | None
    """None for a run, whose report lists its changes instead."""


def risk_order(row: FindingRow) -> tuple[bool, bool, int, float]:
    """Return a sort key that puts the riskiest finding first, whatever its status."""
    return (
        row.verdict == "possible",
        not row.is_exploited,
        SEVERITIES.index(row.severity),
        -(row.epss_score or 0),
    )


async def build_overview(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, findings: Sequence[FindingRow]
) -> Overview:
    now = datetime.now(UTC)
    certain = [row for row in findings if row.verdict != "possible"]
    by_host: dict[str, Counter[str]] = defaultdict(Counter)
    for row in certain:
        by_host[row.host].update({row.severity: 1, "exploited": int(row.is_exploited)})
    worst = sorted(by_host, key=lambda host: [-by_host[host][name] for name in ("exploited", *SEVERITIES)])
    return Overview(
        affected_hosts=len({host for row in findings for host in (row.host, *row.hosts)}),
        exploited=sum(row.is_exploited for row in certain),
        possible=len(findings) - len(certain),
        overdue=sum(row.is_overdue for row in findings),
        max_age_days=(now - min([now, *(row.first_seen for row in findings)])).days,
        worst_hosts={host: {name: by_host[host][name] for name in SEVERITIES} for host in worst[:MAX_HOSTS]},
        trend=None if filters.run_id else await _read_trend(conn, workspace_id, filters, now),
    )


async def _read_trend(conn: Connection, workspace_id: UUID, filters: InventoryFilter, now: datetime) -> Trend:
    v, start = vulnerabilities.c, now - timedelta(days=PERIOD_DAYS)
    statement = select_findings(
        workspace_id,
        replace(
            filters,
            status=(*OPEN_STATUSES, FindingStatus.UNREACHABLE, FindingStatus.RESOLVED, FindingStatus.CLOSED),
        ),
        func.count().filter(v.first_seen < start),
        func.count().filter(v.first_seen >= start),
        func.count(v.resolved_at),
        func.count(func.coalesce(v.unreachable_at, v.closed_at)),
    )
    # An exposure that was already fixed when it was first matched has never been open.
    ended_at = func.coalesce(v.unreachable_at, v.resolved_at, v.closed_at)
    was_open = ended_at.is_(None) | (ended_at > func.greatest(start, v.first_seen))
    [counts] = await query.fetch_records(conn, statement.where(was_open))
    return Trend(PERIOD_DAYS, *counts)
