"""The content of a report, independent of its format."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, fields, replace
from datetime import UTC, datetime
from functools import partial
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.core.addresses import parse_address
from runlane.core.errors import Invalid
from runlane.core.names import END_OF_LIFE
from runlane.db import query, tables
from runlane.db.connection import Connection
from runlane.db.containment import select_target_ids
from runlane.db.crud import require_found
from runlane.db.pagination import Page, PageRequest
from runlane.db.project_limits import is_limited, read_as_team, whole_workspace
from runlane.db.tables import targets
from runlane.inventory import history
from runlane.inventory.findings.lifecycle import DISMISSED_STATUSES, OPEN_STATUSES, FindingStatus
from runlane.inventory.history import RunDiff
from runlane.inventory.lists import queries
from runlane.inventory.lists.queries import Finding, Host, InventoryFilter, Service
from runlane.inventory.projects.service import OTHER_TEAM, list_other_teams
from runlane.inventory.scopes import name_scope
from runlane.inventory.statistics.progress import DEFAULT_DAYS
from runlane.inventory.targets.selection import targets_in
from runlane.knowledge.exposures import coverage
from runlane.registry.inspection.outcome import RunOutcome, describe_coverage, get_run_outcome
from runlane.registry.inspection.queries import Run, get_run_summary
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.scan_jobs.optional_steps import ProgramStatus
from runlane.reports.check_summary import CheckSummary, summarize_checks
from runlane.reports.overview import Overview, build_overview, risk_order
from runlane.reports.totals import PortCount, count_ports
from runlane.scanning.tools.login_sites import describe_login_sites
from runlane.scanning.tools.records import SEVERITIES

MAX_ENTRIES: Final = 50_000
"""Services or findings per report, which is built in memory. `findings_csv` has no limit."""
MAX_HOSTS: Final = 250_000
"""Hosts per report. They are small, and one zone transfer can add this many."""

FINDING_FIELDS: Final = tuple(
    each.name
    for each in fields(Finding)
    if each.name not in ("target_id", "run_id", "host_id", "service_id", "matches", "triage", "citations")
)
"""The fields that CSV and SARIF export: all but references to other rows and nested values."""

_WHOLE_RUN: Final = frozenset({"run_id", "status", "include_gone"})
_HOST_FILTERS: Final = _WHOLE_RUN | {"scope", "asset_id"}


@dataclass(frozen=True, slots=True)
class Report:
    """The content of a scan report. The JSON format is this object, serialized.

    `run` is set only in a report about one run, and `summary` and `diff` only if that is not filtered.
    """

    generated_at: datetime
    targets: list[str]
    filters: dict[str, str]
    """The filters other than the run, in words."""
    overview: Overview
    checks: CheckSummary
    coverage: list[str]
    """Further sentences about what was checked. Indented ones are details, which the terminal leaves out."""
    warnings: list[str]
    """Reasons not to take the absence of findings as a clean result."""
    severities: dict[str, int]
    """The number of `findings` of each severity, most severe first, without `possible` findings."""
    findings: list[Finding]
    """Including exposures, the riskiest first."""
    suppressed: list[Finding]
    """Accepted risks and false positives."""
    resolved: list[Finding]
    """Empty unless the filters ask for this status."""
    closed: list[Finding]
    """Findings that are no longer seen. Likewise empty unless the filters ask for them."""
    services: list[Service]
    ports: PortCount
    hosts: list[Host]
    """All host names, and the addresses that have a service or a finding."""
    has_exploitation_data: bool = False
    """If false, a finding may be exploited without being marked so."""
    not_rechecked: dict[str, int] = field(default_factory=dict)
    """The number of open findings from earlier runs that the run did not recheck, by severity."""
    run: Run | None = None
    summary: RunOutcome | None = None
    diff: RunDiff | None = None


async def build_report(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, days: int = DEFAULT_DAYS
) -> Report:
    """Build a report of the findings that match `filters`, with their hosts and services.

    It shows the current inventory, without resolved or closed findings unless `filters.status` names them,
    and the progress of the last `days` days.
    With a run, it shows what the run observed at the time. The exceptions are fields whose past values are
    not stored, such as a finding's evidence and triage status: these show their current values.

    Raises:
        NotFound: The run, target, asset, project or assignee does not exist.
        Invalid: `report.too_large`.
    """
    filters = await queries.resolve_filter(conn, workspace_id, filters)
    if filters.run_id is not None:
        return await _build_run_report(conn, workspace_id, filters.run_id, filters)
    report = await _read_inventory(conn, workspace_id, filters, days)
    if not report.services and not report.findings and filters.names <= _HOST_FILTERS:
        report.warnings.append("No services are recorded. The targets may not have been scanned or reached.")
    if stale := sum(service.stale_at is not None for service in report.services):
        report.warnings.append(f"Services that no recent run has confirmed: {stale}.")
    return report


async def _build_run_report(
    conn: Connection, workspace_id: UUID, run_id: UUID, filters: InventoryFilter
) -> Report:
    run = await get_run_summary(conn, workspace_id, run_id)
    summary = await get_run_outcome(conn, workspace_id, run_id, MAX_ENTRIES)
    report = await _read_inventory(conn, workspace_id, replace(filters, include_gone=True))
    if filters.names - _WHOLE_RUN:  # The run's gaps and changes would name other people's hosts.
        if summary.warning or summary.gaps:
            report.warnings.append("The run did not scan everything. Its unfiltered report has the details.")
        return replace(report, run=run)
    if summary.warning:
        causes = [cause.text for cause in summary.causes if run.status is RunStatus.FAILED]
        report.warnings[:0] = [*causes, summary.warning]
    elif not report.services and not report.findings:
        report.warnings.append("The run found no open ports, so it has no results about services.")
    if unchecked := await history.count_unchecked_findings(conn, workspace_id, run_id):
        report.warnings.append(
            f"Open findings from earlier runs that this run did not recheck: {sum(unchecked.values())}."
        )
    report.warnings.extend(
        f"{program.name} failed, so its results are incomplete. Test it with `runlane worker verify`."
        for program in summary.programs
        if program.status is ProgramStatus.FAILED
    )
    if summary.rejected_records:
        report.warnings.append(
            f"Rejected tool records: {summary.rejected_records}. Their jobs list the reasons."
        )
    report.coverage[:0] = await describe_coverage(conn, workspace_id, run_id)
    report.coverage.extend(describe_login_sites(summary.login_sites))
    diff = await history.diff_run(conn, workspace_id, run_id)
    return replace(report, not_rechecked=unchecked, run=run, summary=summary, diff=diff)


def get_team(filters: InventoryFilter) -> list[UUID]:
    """Return the projects of a resolved scope that names nothing else. Its report is for handing to them."""
    return list(map(UUID, filters.scope.projects)) if filters.scope.as_json().keys() == {"projects"} else []


def with_default_status(filters: InventoryFilter) -> InventoryFilter:
    """Leave out the findings that have ended, unless the filters name a status or a run."""
    if filters.status or filters.run_id:
        return filters
    return replace(filters, status=(*OPEN_STATUSES, *DISMISSED_STATUSES))


async def present_findings(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, findings: list[Finding]
) -> list[Finding]:
    """Return findings as every format shows them: the riskiest first, and without other teams' assignees."""
    team = get_team(filters)
    if is_limited(conn):
        team = await query.fetch_values(conn, select(tables.projects.c.id))
    async with whole_workspace(conn):
        others = await list_other_teams(conn, workspace_id, list(map(str, team)))
    findings = [replace(row, assignee=OTHER_TEAM) if row.assignee in others else row for row in findings]
    findings = [
        replace(row, severity=row.severity_override) if row.severity_override else row for row in findings
    ]
    # The end of support is no advisory, so it is listed under its own name.
    findings = [replace(row, upgrade=None) if row.check_id == END_OF_LIFE else row for row in findings]
    return sorted(
        findings, key=lambda row: (*risk_order(row), -row.address_count, row.check_id, row.location)
    )


async def _read_inventory(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, days: int = DEFAULT_DAYS
) -> Report:
    described = await describe_filters(conn, workspace_id, filters)
    async with read_as_team(conn, get_team(filters)):
        found = await _read_all(
            conn,
            workspace_id,
            with_default_status(filters),
            partial(queries.list_findings, all_hosts=True),
            "findings",
        )
        services, assets = await _read_hosts(conn, workspace_id, filters, found)
    findings = await present_findings(conn, workspace_id, filters, found)
    fixed = () if filters.run_id else (FindingStatus.RESOLVED,)
    gone = () if filters.run_id else (FindingStatus.CLOSED,)
    async with whole_workspace(conn):
        checks = await summarize_checks(
            conn, workspace_id, filters.run_id, services, is_whole_run=filters.names <= _WHOLE_RUN
        )
    active = [row for row in findings if row.status not in (*DISMISSED_STATUSES, *fixed, *gone)]
    in_use = {row.host_id for row in services} | {row.host_id for row in findings}
    shared = {str(row.address) for row in services if row.other_hosts}
    hosts = [
        row for row in assets if row.id in in_use or row.value in shared or parse_address(row.value) is None
    ]
    scope = await query.fetch_records(
        conn,
        select(targets.c.id, targets.c.value, targets.c.deleted_at).where(
            targets.c.workspace_id == workspace_id, _is_in_scope(workspace_id, filters)
        ),
    )
    if filters.names - _WHOLE_RUN and not (filters.scope.targets or filters.scope.tags):
        owners = {row.target_id for row in assets}
        scope = [row for row in scope if row["id"] in owners]
    deleted = [row["value"] for row in scope if row["deleted_at"]]
    return Report(
        generated_at=datetime.now(UTC),
        targets=sorted((row["value"] for row in scope), key=_host_order),
        warnings=[f"The results of deleted targets are omitted: {', '.join(deleted)}."] if deleted else [],
        severities={
            name: sum(row.severity == name and row.is_counted for row in active) for name in SEVERITIES
        },
        findings=active,
        suppressed=[row for row in findings if row.status in DISMISSED_STATUSES],
        resolved=[row for row in findings if row.status in fixed],
        closed=[row for row in findings if row.status in gone],
        filters=described,
        overview=await build_overview(
            conn, workspace_id, filters, active, in_use | {row.id for row in assets}, days
        ),
        checks=checks,
        has_exploitation_data=await coverage.has_exploitation_data(conn, workspace_id),
        coverage=[
            *([] if filters.names <= _HOST_FILTERS else ["Only hosts that match the filters are included."]),
            *(checks.describe_uncovered() if filters.run_id and filters.names <= _WHOLE_RUN else ()),
            *await _describe_advisories(conn, workspace_id, services),
        ],
        services=sorted(services, key=lambda row: (_host_order(row.host), row.port)),
        ports=await count_ports(conn, workspace_id, [row.id for row in services]),
        hosts=sorted(hosts, key=lambda row: _host_order(row.value)),
    )


async def _describe_advisories(conn: Connection, workspace_id: UUID, services: list[Service]) -> list[str]:
    """Return the age of the advisory data, and one line per product and version with where it runs."""
    phrases = await coverage.describe_services(conn, workspace_id, [row.id for row in services])
    places: dict[str, list[str]] = {}
    for row in services if phrases else ():
        for phrase in phrases.get(row.id, [coverage.NOT_MATCHED]):
            places.setdefault(phrase, []).append(f"{row.host}:{row.port}")
    unmatched = sum(not any(coverage.MATCHED in each for each in phrases.get(row.id, ())) for row in services)
    counts = [f"Services whose software was not matched with advisories: {unmatched}."] if phrases else []
    return [await coverage.describe_data(conn), *counts] + [
        f"  {phrase} ({', '.join(found[:3])}{f' and {len(found) - 3} more' if found[3:] else ''})"
        for phrase, found in sorted(places.items())
    ]


async def _read_hosts(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, findings: list[Finding]
) -> tuple[list[Service], list[Host]]:
    """Read the services and hosts in scope. A filter on findings leaves only the hosts of its matches."""
    narrowing = filters.names - _HOST_FILTERS
    scope = filters.without(*narrowing)
    if narrowing:
        place = tables.finding_locations.c
        hosts = select(place.asset_id).where(
            place.workspace_id == workspace_id, query.any_of(place.finding_id, [row.id for row in findings])
        )
        scope = replace(scope, asset_ids=set(await query.fetch_values(conn, hosts)))
    services = await _read_all(
        conn, workspace_id, scope, partial(queries.list_services, all_hosts=True), "services"
    )
    return services, await _read_all(conn, workspace_id, scope, queries.list_assets, "hosts")


async def describe_filters(conn: Connection, workspace_id: UUID, filters: InventoryFilter) -> dict[str, str]:
    """Put resolved filters into words. Raises `NotFound` for an unknown host or service."""
    values = {name: getattr(filters, name) for name in sorted(filters.names - {"run_id", "include_gone"})}
    if filters.scope:
        values["scope"] = await name_scope(conn, workspace_id, filters.scope)
    if asset_id := values.pop("asset_id", None):
        host = select(tables.assets.c.value).filter_by(workspace_id=workspace_id, id=asset_id)
        values["host"] = require_found(await query.fetch_value(conn, host), "host", asset_id)
    if service_id := values.pop("service_id", None):
        service = await queries.get_service(conn, workspace_id, service_id)
        values |= {"host": service.host, "port": service.port}
    if filters.since:
        values["since"] = f"{filters.since:%Y-%m-%d %H:%M} UTC"
    return {
        name: ", ".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        for name, value in values.items()
    }


async def _read_all[EntryT: (Host, Service, Finding)](
    conn: Connection,
    workspace_id: UUID,
    filters: InventoryFilter,
    list_entries: Callable[[Connection, UUID, InventoryFilter, PageRequest], Awaitable[Page[EntryT]]],
    noun: str,
) -> list[EntryT]:
    limit = MAX_HOSTS if noun == "hosts" else MAX_ENTRIES
    page = await list_entries(conn, workspace_id, filters, PageRequest(limit))
    if page.next is not None:
        detail = (
            f"The report has more than {limit} {noun}. "
            "Narrow it with a filter, or choose the format CSV, which has all findings at any size."
        )
        raise Invalid(detail, code="report.too_large")
    return await as_observed(conn, workspace_id, filters.run_id, page.items)


async def as_observed[EntryT: (Host, Service, Finding)](
    conn: Connection, workspace_id: UUID, run_id: UUID | None, entries: list[EntryT]
) -> list[EntryT]:
    """Give entries the values that a run saw, if there is one."""
    if run_id is None:
        return entries
    seen = await history.get_attributes(conn, workspace_id, run_id, [row.id for row in entries])
    return [replace(row, **seen.get(row.id, {})) for row in entries]


def _is_in_scope(workspace_id: UUID, filters: InventoryFilter) -> query.Condition:
    if filters.run_id is not None:
        members = select(select_target_ids(workspace_id, filters.run_id))
        return targets.c.id.in_(members)
    return targets.c.deleted_at.is_(None) & targets_in(workspace_id, filters.scope)


def _host_order(host: str) -> tuple[int, int, list[str]]:
    """Return a sort key that puts host names first, by domain, and then addresses in numeric order."""
    address = parse_address(host)
    return (0, 0, host.split(".")[::-1]) if address is None else (address.version, int(address), [])
