"""The content of a report, independent of its format."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from typing import Final, TypeVar
from uuid import UUID

from sqlalchemy import select

from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Page, PageRequest
from runlane.db.tables import run_targets, targets
from runlane.knowledge.exposures import ExposureFilter, ExposureRow, list_exposures
from runlane.registry.inventory import history, queries
from runlane.registry.inventory.history import RunDiff
from runlane.registry.inventory.queries import AssetRow, FindingRow, InventoryFilter, ServiceRow
from runlane.registry.inventory.triage import FindingStatus
from runlane.registry.runs.optional_steps import ProgramStatus
from runlane.registry.runs.outcome import RunOutcome, get_run_outcome
from runlane.registry.runs.queries import RunSummary, get_run_summary
from runlane.registry.targets.service import get_target
from runlane.reports.check_summary import CheckSummary, summarize_checks
from runlane.tools.addresses import parse_address
from runlane.tools.outcomes import JobReason
from runlane.tools.records import RecordSeverity

MAX_ENTRIES: Final = 50_000
"""Hosts, services or findings per report, which is built in memory."""

FINDING_FIELDS: Final = tuple(
    field.name
    for field in fields(FindingRow)
    if field.name not in ("target_id", "run_id", "asset_id", "service_id", "matches", "triage", "resolved_at")
)
"""The fields that CSV and SARIF export: all but references to other rows and nested or unused values."""

_SEVERITIES: Final = [severity.value for severity in reversed(RecordSeverity)]
_SUPPRESSED: Final = (FindingStatus.ACCEPTED, FindingStatus.FALSE_POSITIVE)
_EntryT = TypeVar("_EntryT", AssetRow, ServiceRow, FindingRow)


@dataclass(frozen=True, slots=True)
class Report:
    """The content of a scan report. The JSON format is this object, serialized.

    `run`, `summary`, `diff` and `checks` are set only in a report about one run.
    """

    generated_at: datetime
    targets: list[str]
    warnings: list[str]
    """Reasons not to take the absence of findings as a clean result."""
    severities: dict[str, int]
    """The number of `findings` of each severity, most severe first."""
    findings: list[FindingRow]
    """Most severe first."""
    suppressed: list[FindingRow]
    """Accepted risks and false positives."""
    exposures: list[ExposureRow]
    """The current exposures of `services`, exploited and severe ones first."""
    services: list[ServiceRow]
    assets: list[AssetRow]
    """All host names, and the addresses that have a service or a finding."""
    run: RunSummary | None = None
    summary: RunOutcome | None = None
    diff: RunDiff | None = None
    checks: CheckSummary | None = None


async def build_report(
    conn: Connection, workspace_id: UUID, run_id: UUID | None = None, target_id: UUID | None = None
) -> Report:
    """Build a report about one run, one target or, if neither ID is given, the whole workspace.

    A target or workspace report shows the current inventory. A run report shows what the run observed at the
    time. The exceptions are fields whose past values are not stored, such as a finding's evidence and triage
    status: these show their current values.

    Raises:
        NotFound: `run.not_found`, `target.not_found`.
        Invalid: `report.scope` if both IDs are given; `report.too_large` if the report exceeds its size
            limit.
    """
    if run_id is not None and target_id is not None:
        raise Invalid("A report covers either a run or a target. Specify only one.", code="report.scope")
    if run_id is not None:
        return await _build_run_report(conn, workspace_id, run_id)
    if target_id is not None:
        await get_target(conn, workspace_id, target_id)
    unresolved = [status for status in FindingStatus if status is not FindingStatus.RESOLVED]
    report = await _read_inventory(conn, workspace_id, InventoryFilter(target_id, status=unresolved))
    if not report.services and not report.findings:
        report.warnings.append("No services are recorded. The targets may not have been scanned or reached.")
    if stale := sum(service.stale_at is not None for service in report.services):
        report.warnings.append(f"Services that no recent scan has confirmed: {stale}.")
    return report


async def _build_run_report(conn: Connection, workspace_id: UUID, run_id: UUID) -> Report:
    run = await get_run_summary(conn, workspace_id, run_id)
    summary = await get_run_outcome(conn, workspace_id, run_id, MAX_ENTRIES)
    report = await _read_inventory(conn, workspace_id, InventoryFilter(run_id=run_id, include_gone=True))
    if summary.warning:
        report.warnings.insert(0, summary.warning)
    elif not report.services and not report.findings:
        report.warnings.append("The run found no open ports, so it has no results about services.")
    for gap in summary.gaps:
        if gap.reason in (JobReason.SILENT_PORTS, JobReason.ALL_PORTS_OPEN):
            hosts = sorted({each.subject for each in gap.subjects})
            others = f" and {len(hosts) - 3} other hosts" if len(hosts) > 3 else ""
            report.warnings.append(f"{gap.description}: {', '.join(hosts[:3])}{others}.")
    if unchecked := await history.count_unchecked_findings(conn, workspace_id, run_id):
        report.warnings.append(
            f"Open findings from earlier scans that this run did not recheck: {unchecked}."
        )
    report.warnings.extend(
        f"{program.name} failed, so its results are incomplete. Test it with `runlane tool verify`."
        for program in summary.programs
        if program.status is ProgramStatus.FAILED
    )
    if summary.rejected_records:
        report.warnings.append(
            f"Rejected tool records: {summary.rejected_records}. Their jobs list the reasons."
        )
    report = replace(report, checks=await summarize_checks(conn, workspace_id, run_id, report.services))
    return replace(report, run=run, summary=summary, diff=await history.diff_run(conn, workspace_id, run_id))


async def _read_inventory(conn: Connection, workspace_id: UUID, filters: InventoryFilter) -> Report:
    findings = await _read_all(conn, workspace_id, filters, queries.list_findings, "findings")
    services = await _read_all(conn, workspace_id, filters, queries.list_services, "services")
    assets = await _read_all(conn, workspace_id, filters, queries.list_assets, "hosts")
    findings.sort(key=lambda row: (_SEVERITIES.index(row.severity), row.name, row.location))
    active = [row for row in findings if row.status not in _SUPPRESSED]
    in_use = {row.asset_id for row in services} | {row.asset_id for row in findings}
    hosts = [row for row in assets if row.id in in_use or parse_address(row.value) is None]
    scope = await query.fetch_records(
        conn,
        select(targets.c.value, targets.c.deleted_at).where(
            targets.c.workspace_id == workspace_id, _is_in_scope(workspace_id, filters)
        ),
    )
    deleted = [row["value"] for row in scope if row["deleted_at"]]
    return Report(
        generated_at=datetime.now(UTC),
        targets=sorted((row["value"] for row in scope), key=_host_order),
        warnings=[f"The results of deleted targets are omitted: {', '.join(deleted)}."] if deleted else [],
        severities={name: sum(row.severity == name for row in active) for name in _SEVERITIES},
        findings=active,
        suppressed=[row for row in findings if row.status in _SUPPRESSED],
        exposures=await _read_exposures(conn, workspace_id, filters, services),
        services=sorted(services, key=lambda row: (_host_order(row.host), row.port)),
        assets=sorted(hosts, key=lambda row: _host_order(row.value)),
    )


async def _read_all(
    conn: Connection,
    workspace_id: UUID,
    filters: InventoryFilter,
    list_entries: Callable[[Connection, UUID, InventoryFilter, PageRequest], Awaitable[Page[_EntryT]]],
    noun: str,
) -> list[_EntryT]:
    page = await list_entries(conn, workspace_id, filters, PageRequest(MAX_ENTRIES))
    if page.next is not None:
        raise _too_large(noun)
    if filters.run_id is None:
        return page.items
    seen = await history.get_attributes(conn, workspace_id, filters.run_id, [row.id for row in page.items])
    return [replace(row, **seen.get(row.id, {})) for row in page.items]


async def _read_exposures(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, services: list[ServiceRow]
) -> list[ExposureRow]:
    scope = ExposureFilter(target_id=filters.target_id, run_id=filters.run_id)
    page = await list_exposures(conn, workspace_id, scope, PageRequest(MAX_ENTRIES))
    if page.next is not None:
        raise _too_large("exposures")
    reported = {row.id for row in services}
    return [row for row in page.items if row.service_id in reported]


def _too_large(noun: str) -> Invalid:
    detail = (
        f"The report has more than {MAX_ENTRIES} {noun}. "
        "Report on one target, or use list commands such as `runlane finding list`."
    )
    return Invalid(detail, code="report.too_large")


def _is_in_scope(workspace_id: UUID, filters: InventoryFilter) -> query.Condition:
    if filters.run_id is not None:
        members = select(run_targets.c.target_id).filter_by(workspace_id=workspace_id, run_id=filters.run_id)
        return targets.c.id.in_(members)
    return targets.c.deleted_at.is_(None) if filters.target_id is None else targets.c.id == filters.target_id


def _host_order(host: str) -> tuple[int, int, list[str]]:
    """Return a sort key that puts host names first, by domain, and then addresses in numeric order."""
    address = parse_address(host)
    return (0, 0, host.split(".")[::-1]) if address is None else (address.version, int(address), [])
