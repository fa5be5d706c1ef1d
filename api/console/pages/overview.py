"""The web console's home page: totals, trends and problems that need attention."""

from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from api.console.components import (
    Block,
    Chart,
    Column,
    Link,
    Notice,
    Row,
    Severity,
    Stat,
    Stats,
    Status,
    Table,
    View,
)
from api.console.formatting import plural, with_query
from api.console.forms import validate
from api.console.pages.runs import RUN_COLUMNS
from api.console.routing import Context, page
from api.dependencies import PageQuery
from api.events.routes import list_dead_letters
from api.events.schemas import DeadLettersQuery
from api.integrations.routes import list_integrations
from api.inventory.routes import list_findings
from api.inventory.schemas import FindingQuery
from api.pauses.routes import list_pauses
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.statistics.routes import get_statistics, get_workspace_summary
from api.statistics.schemas import StatisticQuery, TargetSummary, WorkspaceSummary
from api.work_items.routes import list_work_dead_letters
from api.work_items.schemas import WorkDeadLetterQuery
from api.workers.routes import list_workers
from runlane.workspaces.api_keys import Scope

TREND_DAYS: Final = 30
_TRENDS: Final = {
    "findings.detected": "New findings",
    "findings.resolved": "Resolved findings",
    "assets.discovered": "New assets",
}
_MAX_COUNTED: Final = 100


@page("/", None, "Overview")
async def show_overview(context: Context) -> View:
    blocks: list[Block | None] = []
    if context.can(Scope.INVENTORY_READ):
        summary = await get_workspace_summary(context.access)
        welcome = Link("Start your first scan with a domain, address or network that you own.", "/runs/new")
        blocks += [
            None if summary.targets else Notice(welcome, "busy"),
            summarize(summary),
            await _load_trends(context),
        ]
    problems = [problem async for problem in _find_problems(context) if problem]
    columns = [Column("Status", lambda row: row[0], "s"), Column("Problem", lambda row: row[1])]
    blocks.append(Table(problems, columns, title="Needs attention", empty="Nothing is failing or blocked."))
    if context.can(Scope.RUNS_READ):
        runs = await list_runs(context.access, validate(RunQuery, {"limit": 6}))
        blocks.append(
            Table(
                runs.items,
                RUN_COLUMNS,
                title="Recent runs",
                empty="No runs yet.",
                more=Link("All runs", "/runs"),
            )
        )
    return View("Overview", blocks, actions=["/report", "/runs/new"])


def summarize(summary: WorkspaceSummary | TargetSummary, target: UUID | None = None) -> Stats:
    """Build the dashboard tiles that count open findings (one tile per severity), assets and services."""
    findings = [
        Stat(
            Severity(name),
            count,
            with_query("/findings", status="open,confirmed", severity=name, target=target),
        )
        for name, count in reversed(list(summary.findings))
    ]
    assets = Stat("Assets", summary.assets, with_query("/inventory", target=target))
    services = Stat("Services", summary.services, with_query("/inventory/services", target=target))
    return Stats([*findings, assets, services])


async def _load_trends(context: Context) -> Row:
    today = datetime.now(UTC).date()
    query = validate(StatisticQuery, {"metric": list(_TRENDS), "days": TREND_DAYS, "until": today})
    points = (await get_statistics(context.access, query)).items
    charts = []
    for metric, title in _TRENDS.items():
        values = {f"{today - timedelta(days=age):%b %d}": 0 for age in reversed(range(TREND_DAYS))}
        for point in points:
            if point.metric.startswith(metric):
                values[f"{point.since:%b %d}"] += point.value
        charts.append(Chart(title, values))
    return Row(charts)


async def _find_problems(context: Context) -> AsyncIterator[tuple[Status, Link] | None]:
    access, limit = context.access, {"limit": _MAX_COUNTED}

    def report(
        rows: Sequence[object], status: str, noun: str, text: str, path: str
    ) -> tuple[Status, Link] | None:
        count = ("At least " if len(rows) == _MAX_COUNTED else "") + plural(len(rows), noun)
        return (Status(status), Link(f"{count} {text}", path)) if rows else None

    if context.can(Scope.INVENTORY_READ):
        critical = {**limit, "status": ["open"], "severity": ["critical"], "sort": "-severity"}
        findings = await list_findings(access, validate(FindingQuery, critical))
        yield report(
            findings.items, "open", "critical finding", "to triage", "/findings?status=open&severity=critical"
        )
    if context.can(Scope.RUNS_READ):
        running = await list_runs(access, validate(RunQuery, {**limit, "status": ["running"]}))
        blocked = [run for run in running.items if run.blocked_reason]
        yield report(blocked, "blocked", "run", "cannot continue", "/runs?status=running")
        since = datetime.now(UTC) - timedelta(days=1)
        failed = await list_runs(access, validate(RunQuery, {**limit, "status": ["failed"], "since": since}))
        yield report(failed.items, "failed", "run", "failed in the last 24 hours", "/runs?status=failed")
        yield report((await list_pauses(access)).items, "paused", "pause", "in effect", "/backlog")
    if context.can(Scope.WORKERS_READ):
        workers = await list_workers(access, validate(PageQuery, limit))
        offline = [worker for worker in workers.items if worker.status == "offline"]
        yield report(offline, "offline", "scan worker", "offline", "/workers")
    if context.can(Scope.WORK_ITEMS_READ):
        items = await list_work_dead_letters(access, validate(WorkDeadLetterQuery, {**limit, "open": True}))
        yield report(items.items, "failed", "work item", "failed", "/work-items?status=failed")
    if context.can(Scope.EVENTS_READ):
        letters = await list_dead_letters(access, validate(DeadLettersQuery, {**limit, "status": "open"}))
        yield report(letters.items, "failed", "event", "could not be handled", "/dead-letters?status=open")
    if context.can(Scope.INTEGRATIONS_READ):
        integrations = await list_integrations(access, validate(PageQuery, limit))
        failing = [each for each in integrations.items if each.failures and each.disabled_reason != "manual"]
        yield report(failing, "failing", "integration", "cannot deliver", "/integrations")
