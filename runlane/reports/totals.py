"""The counts that decide whether a run passes. Unlike a report, they exist for a run of any size."""

from uuid import UUID

from sqlalchemy import func, select

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import run_observations, vulnerabilities
from runlane.inventory import history
from runlane.inventory.findings.lifecycle import DISMISSED_STATUSES
from runlane.inventory.findings.triage import is_counted
from runlane.inventory.lists.queries import InventoryFilter, select_findings, select_services
from runlane.knowledge.exposures.coverage import has_exploitation_data
from runlane.registry.runs.queries import get_run_summary
from runlane.scanning.tools.records import SEVERITIES


@read_model
class RunFindingCount:
    """The number of a run's findings that have these properties."""

    severity: str
    is_exploited: bool
    is_possible: bool = described("Whether the findings are unconfirmed.")
    is_counted: bool = described("False for `possible` exposures, which totals omit.")
    count: int


@read_model
class RunTotals:
    """The numbers of services and findings that a run saw."""

    services: int
    findings: list[RunFindingCount] = described(
        "Most severe first, without accepted risks and false positives."
    )
    not_rechecked: dict[str, int] = described("Open findings of earlier runs, by severity.")
    has_exploitation_data: bool = described("If false, an exploited finding may not be marked so.")


async def count_run_results(conn: Connection, workspace_id: UUID, run_id: UUID) -> RunTotals:
    """Count the services and findings that a run's report lists, or raise `run.not_found`."""
    await get_run_summary(conn, workspace_id, run_id)
    filters, v = InventoryFilter(run_id=run_id, include_gone=True), vulnerabilities.c
    observed = (
        select(run_observations.c.attributes["severity"].astext)
        .filter_by(workspace_id=workspace_id, run_id=run_id, entry_id=v.id)
        .scalar_subquery()
    )
    is_possible = v.verdict.is_not_distinct_from("possible") | v.tags.contains(["possible"])
    findings = select_findings(
        workspace_id,
        filters,
        func.coalesce(v.severity_override, observed, v.severity).label("severity"),
        v.is_exploited,
        is_possible.label("is_possible"),
        is_counted(vulnerabilities).label("is_counted"),
    )
    rows = findings.where(v.status.not_in(DISMISSED_STATUSES)).subquery()
    groups = select(rows, func.count().label("count")).group_by(*rows.c)
    counts = await query.fetch_all(conn, groups, RunFindingCount)
    services = select_services(workspace_id, filters).with_only_columns(func.count())
    return RunTotals(
        await query.fetch_value(conn, services),
        sorted(
            counts, key=lambda each: (SEVERITIES.index(each.severity), each.is_possible, each.is_exploited)
        ),
        await history.count_unchecked_findings(conn, workspace_id, run_id),
        await has_exploitation_data(conn, workspace_id),
    )
