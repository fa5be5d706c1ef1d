# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The counts that decide whether a run passes. Unlike a report, they exist for a run of any size."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import func, select

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import asset_services, run_observations, vulnerabilities
from runlane.inventory import history
from runlane.inventory.findings.conditions import is_counted
from runlane.inventory.findings.lifecycle import DISMISSED_STATUSES
from runlane.inventory.lists.queries import InventoryFilter, select_findings, select_services
from runlane.knowledge.exposures.coverage import has_exploitation_data
from runlane.registry.inspection.queries import get_run_summary
from runlane.scanning.tools.records import SEVERITIES


@read_model
class RunFindingCount:
    """The number of a run's findings that have these properties."""

    severity: str
    is_exploited: bool
    is_possible: bool = described("Whether the findings have the verdict `possible`, which totals omit.")
    count: int


@read_model
class PortCount:
    """The distinct open ports behind some services, however many names lead to them, and their addresses."""

    open: int
    addresses: int


@read_model
class RunTotals:
    """The numbers of services and findings that a run saw."""

    services: int = described("A site counts once for each of its names.")
    ports: PortCount
    findings: list[RunFindingCount] = described(
        "Most severe first, without accepted risks and false positives."
    )
    not_rechecked: dict[str, int] = described("Open findings of earlier runs, by severity.")
    has_exploitation_data: bool = described("If false, an exploited finding may not be marked so.")


# An imported service may have no address, so its host stands for one.
_PORTS: Final = f"""
SELECT count(DISTINCT (a.network_id, place, s.port, s.protocol)), count(DISTINCT (a.network_id, place))
FROM unnest($2::uuid[]) AS wanted (id)
CROSS JOIN {lookup_sql("asset_services", "id = wanted.id")} s
CROSS JOIN {lookup_sql("assets", "id = s.asset_id")} a
LEFT JOIN LATERAL (
  SELECT address FROM ports
  WHERE (workspace_id, asset_id, port, protocol) = (s.workspace_id, s.asset_id, s.port, s.protocol)
    AND missed = 0 AND (a.addresses = '{{}}' OR address = ANY (a.addresses)) {AS_LOOKUP}) p ON true
CROSS JOIN coalesce(host(p.address), host(s.address), a.value) AS place
WHERE s.workspace_id = $1
"""


async def count_ports(conn: Connection, workspace_id: UUID, service_ids: Sequence[UUID]) -> PortCount:
    """Count the ports of these services, on the addresses at which they were last seen."""
    [row] = await conn.fetch(_PORTS, workspace_id, service_ids)
    return PortCount(*row)


async def count_run_results(conn: Connection, workspace_id: UUID, run_id: UUID) -> RunTotals:
    """Count the services and findings that a run's report lists, or raise `run.not_found`."""
    await get_run_summary(conn, workspace_id, run_id)
    filters, v = InventoryFilter(run_id=run_id, include_gone=True), vulnerabilities.c
    observed = (
        select(run_observations.c.attributes["severity"].astext)
        .filter_by(workspace_id=workspace_id, run_id=run_id, entry_id=v.id)
        .scalar_subquery()
    )
    findings = select_findings(
        workspace_id,
        filters,
        func.coalesce(v.severity_override, observed, v.severity).label("severity"),
        v.is_exploited,
        (~is_counted(vulnerabilities)).label("is_possible"),
    )
    rows = findings.where(v.status.not_in(DISMISSED_STATUSES)).subquery()
    groups = select(rows, func.count().label("count")).group_by(*rows.c)
    counts = await query.fetch_all(conn, groups, RunFindingCount)
    services = select_services(workspace_id, filters).with_only_columns(asset_services.c.id)
    service_ids = await query.fetch_values(conn, services)
    return RunTotals(
        len(service_ids),
        await count_ports(conn, workspace_id, service_ids),
        sorted(
            counts, key=lambda each: (SEVERITIES.index(each.severity), each.is_possible, each.is_exploited)
        ),
        await history.count_unchecked_findings(conn, workspace_id, run_id),
        await has_exploitation_data(conn, workspace_id),
    )
