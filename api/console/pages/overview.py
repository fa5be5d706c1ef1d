"""The web console's home page: totals, trends and problems that need attention."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from api.console.components import (
    Alerts,
    Block,
    Column,
    Lines,
    Link,
    Notice,
    Row,
    Severity,
    SeverityCounts,
    Status,
    Table,
    View,
    link_addresses,
)
from api.console.formatting import plural, with_query
from api.console.forms import validate
from api.console.pages.findings import warn_without_cve_data
from api.console.pages.inventory import (
    CERTIFICATE_COLUMNS,
    EXPIRY_WARNING_DAYS,
    CertificateQuery,
    describe_service,
    rate_certificate,
)
from api.console.pages.progress import load_recent_progress
from api.console.pages.runs import is_blocked, load_run_columns
from api.console.pages.steps import load_approvals
from api.console.pages.targets import summarize
from api.console.routing import Context, page
from api.events.routes import list_dead_letters
from api.events.schemas import DeadLettersQuery
from api.health.model import list_failures
from api.inventory.routes import count_findings, list_findings, list_services
from api.inventory.schemas import FindingFilters, FindingQuery, ServiceQuery
from api.pauses.routes import list_pauses
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.schemas import ScopeParams
from api.statistics.routes import get_workspace_summary
from api.work_items.routes import list_work_dead_letters
from api.work_items.schemas import WorkDeadLetterQuery
from runlane.alerts.integrations.service import list_all_integrations
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory import counts, surface
from runlane.inventory.locations import MAX_LISTED
from runlane.inventory.machines import Machine
from runlane.inventory.projects.service import list_projects
from runlane.workspaces.api_keys import Permission

_MAX_COUNTED: Final = 100
_ROWS: Final = 5
_NONE_NEW: Final = "None in the last 7 days."
_FINDING_COLUMNS: Final = (
    Column("Severity", lambda row: Severity(row.severity), "xs"),
    Column("Finding", lambda row: Lines(Link(row.name, f"/findings/{row.id}"), row.location)),
)


@page("/", None, "Overview")
async def show_overview(context: Context) -> View:
    blocks: list[Block | None] = [Alerts([problem async for problem in _find_problems(context) if problem])]
    if context.can(Permission.RUNS_READ):
        blocks.append(await load_approvals(context))
    if context.can(Permission.INVENTORY_READ):
        summary = await get_workspace_summary(context.access, ScopeParams())
        if summary.targets:
            new = await _load_findings(context, "New findings", _NONE_NEW, since="7d")
            overdue = await _load_overdue(context)
            blocks += [
                await warn_without_cve_data(context),
                summarize(summary),
                *await load_recent_progress(context),
                Row([overdue, new]),
                Row([await _load_worst_machines(context), await _load_certificates(context)]),
                await _load_new_surface(context),
            ]
        elif context.access.principal.is_limited:
            blocks.append(Notice("Your access is limited to projects, and they have no hosts."))
        else:
            welcome = Link(
                "Start your first run with a domain, address or network that you own.", "/runs/new"
            )
            blocks.append(Notice(welcome, "busy"))
    if context.can(Permission.RUNS_READ):
        runs = (await list_runs(context.access, validate(RunQuery, {"limit": _ROWS}))).items
        blocks.append(
            Table(
                runs,
                await load_run_columns(context, runs),
                title="Recent runs",
                more=Link("All runs", "/runs"),
            )
        )
    limit = await _describe_limit(context) if context.access.principal.is_limited else None
    return View("Overview", blocks, badges=[limit], actions=["/report", "/runs/new"])


async def _describe_limit(context: Context) -> str | None:
    access = context.access
    projects = await list_projects(access.conn, access.workspace_id, PageRequest(MAX_LIMIT, sort="name"))
    return f"Your projects: {', '.join(each.name for each in projects.items)}" if projects.items else None


async def _load_worst_machines(context: Context) -> Table:
    def name(row: Machine) -> Lines:
        return Lines(Link(row.hosts[0], f"/inventory/hosts/{row.host_ids[0]}"), row.hosts[1:] or None)

    def count(row: Machine) -> SeverityCounts:
        return SeverityCounts(row.severities, with_query("/findings", host=row.hosts[:MAX_LISTED]))

    return Table(
        await counts.list_worst_machines(context.access.conn, context.access.workspace_id, _ROWS + 1),
        [Column("Machine", name), Column("Open findings", count, "m")],
        title="Worst machines",
        empty="No open findings are known. Possible exposures are not counted.",
        more=Link("Hosts by risk", "/inventory?sort=-risk"),
    )


async def _load_findings(context: Context, title: str, empty: str, **filters: str) -> Table:
    found = await list_findings(context.access, validate(FindingQuery, {**filters, "limit": _ROWS}))
    more = Link(f"All {title.lower()}", with_query("/findings", **filters))
    return Table(found.items, _FINDING_COLUMNS, title=title, empty=empty, more=more)


async def _load_overdue(context: Context) -> Table:
    table = await _load_findings(context, "Overdue findings", "Nothing is past its due date.", overdue="true")
    undated = (await count_findings(context.access, validate(FindingFilters, {"undated": True}))).total
    if not undated:
        return table
    note = (
        f"No due date is set for {plural(undated, 'open finding')}. Projects set one from their days to fix."
    )
    more = table.more if table.rows else Link("Findings without a due date", "/findings?undated=true")
    return replace(table, note=note, empty="None of those that have a due date.", more=more)


async def _load_new_surface(context: Context) -> Row:
    access, since = context.access, datetime.now(UTC) - timedelta(days=7)
    hosts = await surface.list_new_hosts(access.conn, access.workspace_id, _ROWS)
    services = await list_services(access, validate(ServiceQuery, {"limit": _ROWS}))
    first_seen = Column("First seen", "first_seen", "xs")
    host = Column(
        "Host",
        lambda row: Lines(
            Link(row.value, f"/inventory/hosts/{row.id}"), link_addresses(row.addresses, row.value)
        ),
    )
    return Row(
        [
            Table(
                [row for row in hosts if row.first_seen >= since],
                [host, first_seen],
                title="New hosts",
                empty=_NONE_NEW,
                more=Link("All hosts", "/inventory"),
            ),
            Table(
                [row for row in services.items if row.first_seen >= since],
                [Column("Service", describe_service), first_seen],
                title="New ports",
                empty=_NONE_NEW,
                more=Link("All services", "/inventory/services"),
            ),
        ]
    )


async def _load_certificates(context: Context) -> Table:
    found = await list_services(context.access, validate(CertificateQuery, {"limit": _ROWS}))
    return Table(
        [service for service in found.items if rate_certificate(service).tone != "good"],
        CERTIFICATE_COLUMNS,
        title="Expiring certificates",
        empty=f"No known certificate expires within {EXPIRY_WARNING_DAYS} days.",
        more=Link("All certificates", "/inventory/certificates"),
    )


async def _find_problems(context: Context) -> AsyncIterator[tuple[Status, Link] | None]:
    access, limit = context.access, {"limit": _MAX_COUNTED}

    def report(
        rows: Sequence[object], status: str, noun: str, text: str, path: str
    ) -> tuple[Status, Link] | None:
        count = ("At least " if len(rows) == _MAX_COUNTED else "") + plural(len(rows), noun)
        return (Status(status), Link(f"{count} {text}", path)) if rows else None

    if context.can(Permission.PLATFORM_ADMIN):
        for name, detail in list_failures(context.resources.health.results).items():
            yield Status("failing"), Link(f"{name}: {detail}", "/health")
    if context.can(Permission.INVENTORY_READ):
        for status, noun, text, filters in (
            ("affected", "finding", "exploited in the wild", {"exploited": "true"}),
            ("open", "critical finding", "to triage", {"status": "open", "severity": "critical"}),
            ("overdue", "finding", "overdue", {"overdue": "true"}),
        ):
            if total := (await count_findings(access, validate(FindingFilters, filters))).total:
                yield (
                    Status(status),
                    Link(f"{plural(total, noun)} {text}", with_query("/findings", **filters)),
                )
    if context.can(Permission.RUNS_READ):
        running = await list_runs(access, validate(RunQuery, {**limit, "status": ["running"]}))
        blocked = [run for run in running.items if is_blocked(run)]
        yield report(blocked, "blocked", "run", "cannot continue", "/runs?status=running")
        since = datetime.now(UTC) - timedelta(days=1)
        failed = await list_runs(access, validate(RunQuery, {**limit, "status": ["failed"], "since": since}))
        yield report(failed.items, "failed", "run", "failed in the last 24 hours", "/runs?status=failed")
        yield report((await list_pauses(access)).items, "paused", "pause", "in effect", "/workers")
    if context.can(Permission.WORK_ITEMS_READ):
        items = await list_work_dead_letters(access, validate(WorkDeadLetterQuery, {**limit, "open": True}))
        yield report(items.items, "failed", "work item", "failed", "/work-items?status=failed")
    if context.can(Permission.EVENTS_READ):
        letters = await list_dead_letters(access, validate(DeadLettersQuery, {**limit, "status": "open"}))
        yield report(letters.items, "failed", "event", "could not be handled", "/dead-letters?status=open")
    if context.can(Permission.INTEGRATIONS_READ):
        integrations = await list_all_integrations(access.conn, access.workspace_id)
        failing = [each for each in integrations if each.failures and each.disabled_reason != "manual"]
        yield report(failing, "failing", "integration", "cannot deliver", "/integrations")
