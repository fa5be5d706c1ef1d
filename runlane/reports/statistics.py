"""Totals and daily statistics of the hosts of a scope.

The stored counters belong to a whole workspace, so these are counted from the inventory, jobs and runs.
"""

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Column, Date, Table, cast, func, select

from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import asset_services, assets, job_histories, jobs, ports, targets, urls
from runlane.inventory.lists.finding_groups import count_by_severity
from runlane.inventory.lists.queries import InventoryFilter, select_assets, select_services
from runlane.inventory.scopes import Scope, resolve_scope
from runlane.inventory.statistics.daily import SeriesQuery, StatisticPoint
from runlane.inventory.statistics.model import StatisticKind
from runlane.inventory.statistics.summaries import WorkspaceSummary
from runlane.inventory.targets.selection import hosts_in, targets_in
from runlane.registry.inspection.queries import jobs_in, runs_in

_COUNTERS: Final[Mapping[str, tuple[Column[Any], *tuple[query.Condition, ...]]]] = {
    "hosts.discovered": (assets.c.first_seen,),
    "hosts.disappeared": (assets.c.gone_at,),
    "ports.opened": (ports.c.first_seen,),
    "ports.closed": (ports.c.closed_at,),
    "services.discovered": (asset_services.c.first_seen,),
    "services.closed": (asset_services.c.closed_at,),
    "urls.discovered": (urls.c.first_seen,),
    "jobs.created": (jobs.c.created_at,),
    **{
        f"jobs.{status}": (jobs.c.completed_at, jobs.c.status == status)
        for status in ("completed", "failed", "skipped", "cancelled")
    },
    **{
        f"runs.{status}": (job_histories.c.closed_at, job_histories.c.status == status)
        for status in ("completed", "failed", "cancelled")
    },
}
"""By metric, the time at which a row counts, and any condition that it must meet."""


async def count_summary(conn: Connection, workspace_id: UUID, scope: Scope) -> WorkspaceSummary:
    """Like `get_workspace_summary`, for a scope. Raises the errors of `resolve_scope`."""
    scope, runs = await resolve_scope(conn, workspace_id, scope, discovered=True), job_histories.c
    filters = InventoryFilter(scope)
    hosts = select_assets(workspace_id, filters).with_only_columns(assets.c.id)
    open_ports = select(*ports.c["address", "port", "protocol"]).filter_by(
        workspace_id=workspace_id, closed_at=None
    )
    own_targets = select(targets.c.id).filter_by(workspace_id=workspace_id, deleted_at=None)
    rows = {
        "targets": own_targets.where(targets_in(workspace_id, scope)),
        "hosts": hosts,
        "services": select_services(workspace_id, filters),
        "ports": open_ports.where(ports.c.asset_id.in_(hosts)).distinct(),
    }
    totals: dict[str, Any] = {name: await query.count(conn, each.subquery()) for name, each in rows.items()}
    totals["findings"] = await count_by_severity(conn, workspace_id, scope)
    statement = select(
        func.max(runs.closed_at).filter(runs.status == "completed"),
        func.count().filter(runs.closed_at.is_(None)),
    ).where(runs.workspace_id == workspace_id, runs_in(workspace_id, scope))
    [(scanned_at, runs_open)] = await query.fetch_records(conn, statement)
    return WorkspaceSummary(**totals, scanned_at=scanned_at, stale_since=None, runs_open=runs_open)


async def count_series(
    conn: Connection, workspace_id: UUID, scope: Scope, request: SeriesQuery
) -> list[StatisticPoint]:
    """Like `read_series`, for a scope. Metrics that exist only for a whole workspace are left out.

    Raises:
        Invalid: `statistic.scope` if that leaves none.
        Invalid, NotFound: As for `resolve_scope`.
    """
    if not (metrics := [metric for metric in request.metrics if metric in _COUNTERS]):
        detail = (
            f"Metric {request.metrics[0]!r} exists only for the whole workspace. "
            f"Remove the scope, or use one of: {', '.join(_COUNTERS)}."
        )
        raise Invalid(detail, code="statistic.scope", fields={"metric": detail})
    scope = await resolve_scope(conn, workspace_id, scope, discovered=True)
    is_host = assets.c.deleted_at.is_(None) & hosts_in(workspace_id, scope)
    hosts = select(assets.c.id).filter_by(workspace_id=workspace_id).where(is_host)
    in_scope: dict[Table, query.Condition] = {
        table: table.c.asset_id.in_(hosts) for table in (ports, asset_services, urls)
    }
    in_scope |= {
        assets: is_host,
        jobs: jobs_in(workspace_id, scope),
        job_histories: runs_in(workspace_id, scope),
    }
    until = request.until or (await query.fetch_value(conn, select(func.statement_timestamp()))).date()
    points = []
    for metric in metrics:
        time, *conditions = _COUNTERS[metric]
        utc = func.timezone("UTC", time)
        statement = (
            select(cast(func.date_trunc(request.by.value, utc), Date).label("since"), func.count())
            .where(time.table.c.workspace_id == workspace_id, in_scope[time.table], *conditions)
            .where((until - cast(utc, Date)).between(0, request.days - 1))
            .group_by("since")
            .order_by("since")
        )
        rows = await query.fetch_records(conn, statement)
        points += [StatisticPoint(metric, StatisticKind.COUNTER, *row) for row in rows]
    return points
