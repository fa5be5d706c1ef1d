"""The console's two overviews, of workflows and of the attack surface. The home page shows the one in use."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from api.console.components import (
    Alerts,
    Block,
    Column,
    Lines,
    Link,
    Notice,
    Row,
    ScanPrompt,
    Severity,
    Stat,
    Stats,
    Status,
    Table,
    View,
    WorkflowPrompt,
)
from api.console.formatting import plural, relative_time, sentence, with_query
from api.console.forms import parse, validate
from api.console.halves import Half, build_tabs, list_halves
from api.console.pages import findings
from api.console.pages.failures import list_causes, to_parameters
from api.console.pages.lanes import warn_if_behind
from api.console.pages.notification_rules import warn_of_mutes
from api.console.pages.progress import chart_open_findings, count_severities
from api.console.pages.projects import list_standings
from api.console.pages.run_list import (
    get_run_status,
    get_start_path,
    link_run,
    load_recent_chart,
    load_run_columns,
)
from api.console.rendering import get_path
from api.console.routing import Context, page
from api.health.model import list_failures
from api.pauses.routes import list_pauses
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.work_items.schemas import WorkQuery
from runlane.alerts.integrations.service import list_all_integrations
from runlane.alerts.messages.model import get_subject_path
from runlane.bridge.bus import dead_letters
from runlane.bridge.events import Lane
from runlane.core.names import RunKind
from runlane.db.pagination import PageRequest
from runlane.inventory.findings.lifecycle import OPEN_STATUSES
from runlane.inventory.lists.check_states import CheckState
from runlane.inventory.lists.finding_groups import (
    FindingGroup,
    count_open_totals,
    has_findings,
    list_groups,
)
from runlane.inventory.lists.host_summaries import count_states
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.statistics.progress import read_days_and_standings
from runlane.inventory.statistics.summaries import count_unscanned_targets
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.inspection.listing import ListedRun, count_runs
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.inspection.run_counts import FailureCounts, count_failures, select_recent_failures
from runlane.registry.inspection.waits import Wait
from runlane.registry.inspection.workspace_use import WorkspaceUse
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.lifecycle.status_text import DisplayStatus
from runlane.work.queries import count_items_by
from runlane.workspaces.api_keys import Permission

_CHART_DAYS: Final = 90
_ROWS: Final = 5
_RUNS_PER_REASON: Final = 3
_OPEN: Final = InventoryFilter(status=OPEN_STATUSES)
_REASONS: Final = {CheckState.BLOCKED: "Firewall, login or limit", CheckState.NO_ADDRESS: "Does not resolve"}


@page("/", None, "Overview")
async def show_overview(context: Context) -> View:
    return await _show(context)


@page(Half.WORKFLOWS, Permission.RUNS_READ, "Workflows")
async def show_workflows(context: Context) -> View:
    return await _show(context, Half.WORKFLOWS)


@page(Half.SCANS, Permission.INVENTORY_READ, "Attack surface")
async def show_scans(context: Context) -> View:
    return await _show(context, Half.SCANS)


async def _show(context: Context, half: Half | None = None) -> View:
    use = await context.load_use()
    halves = list_halves(context, use)
    half = half or next(iter(halves), None)
    alerts = Alerts([problem async for problem in _find_problems(context) if problem])
    actions: list[str | None] = []
    if half is Half.WORKFLOWS:
        blocks, actions = await _load_workflows(context, use)
    elif half is Half.SCANS:
        blocks, actions = await _load_scans(context, use)
    elif context.can(Permission.RUNS_WRITE):
        blocks = [Row([WorkflowPrompt(), ScanPrompt()])]
    elif context.can(Permission.RUNS_READ) and use.has_scans:
        blocks = [await _load_recent_runs(context, None)]
    else:
        blocks = [Notice("Nothing has run yet.")]
    return View(
        "Overview",
        [alerts, await warn_of_mutes(context), *blocks],
        badges=["Only your projects" if context.access.principal.is_limited else None],
        actions=actions,
        tabs=build_tabs(halves, get_path(context.request), half),
    )


async def _load_workflows(context: Context, use: WorkspaceUse) -> tuple[list[Block | None], list[str | None]]:
    """Return the sections and the actions of the overview of workflows."""
    args = context.access.conn, context.access.workspace_id
    workflows = await list_definition_names(*args)
    actions = [get_start_path(workflows)]
    kind: RunKind | None = "workflow" if use.has_scans else None
    recent = await _load_recent_runs(context, kind) if use.has_workflow_runs else None
    if not use.has_workflows:
        return [WorkflowPrompt()], actions
    failures = select_recent_failures(RunFilter(kind=kind))
    counts = await count_failures(*args, failures)
    # An approval or an undo belongs to a workflow, also if that workflow scans.
    reasons = await _count_reasons(context, None, failures, counts)
    tasks = await _load_tasks(context, reasons[:-1])
    if not (recent and recent.rows):
        start = Link(f"You have {plural(len(workflows), 'workflow')} to start.", "/workflows")
        lead = "No workflow has run recently." if use.has_scans else "Nothing has run yet."
        return [Notice(Lines(lead, start)), tasks, list_causes(counts, failures, _ROWS)], actions
    is_open = [RunStatus.ACCEPTED, RunStatus.RUNNING]
    open_runs = await count_runs(*args, RunFilter(kind=kind, status=is_open))
    # Most workspaces never have the first three, so they get a tile only while they do.
    shown = [*(each for each in reasons[:3] if each.count), *reasons[3:]]
    tiles = [
        Stat("Open runs", open_runs, with_query("/runs", kind=kind, status="accepted,running")),
        *(Stat(sentence(each.text), each.count, each.path) for each in shown),
    ]
    if rerun := await count_runs(*args, replace(failures, was_rerun=True)):  # The chart counts these too.
        tiles[-1] = replace(tiles[-1], note=f"Plus {rerun:,} already rerun")
    chart = await load_recent_chart(context, kind=kind)
    return [Row([Stats(tiles), chart]), tasks, list_causes(counts, failures, _ROWS), recent], actions


async def _load_scans(context: Context, use: WorkspaceUse) -> tuple[list[Block | None], list[str | None]]:
    """Return the sections and the actions of the overview of the attack surface."""
    args = context.access.conn, context.access.workspace_id
    kind: RunKind | None = "scan" if use.has_workflows else None
    can_read_runs = context.can(Permission.RUNS_READ) and not context.access.principal.is_limited
    tasks = causes = None
    if can_read_runs:
        failures = select_recent_failures(RunFilter(kind=kind))
        counts = await count_failures(*args, failures)
        causes = list_causes(counts, failures, _ROWS)
        reasons = await _count_reasons(context, kind, failures, counts)
        tasks = replace(await _load_tasks(context, reasons), title="Scans that need you")
    actions: list[str | None] = ["/report", "/runs/new"]
    checked, coverage = await _load_coverage(context)
    is_checked = any(state is CheckState.CHECKED for state, *_ in coverage.rows)
    if not coverage.rows and context.access.principal.is_limited:
        return [Notice("Your access is limited to projects, and they have no hosts.")], []
    if not is_checked and not await has_findings(*args):  # Zeros would look like a clean result.
        recent = await _load_recent_runs(context, kind) if can_read_runs else None
        if coverage.rows:
            return [tasks, causes, recent, coverage], actions
        prompt = ScanPrompt() if context.can(Permission.RUNS_WRITE) else Notice("No host is known yet.")
        return [prompt, tasks, causes, recent], []
    totals = await count_open_totals(*args, _OPEN.scope)
    days, standings = await read_days_and_standings(*args, _OPEN, _CHART_DAYS)
    worst = await _load_worst_findings(context, _ROWS + 3)
    return [
        await findings.warn_without_cve_data(context),
        await warn_if_behind(context, Lane.PROJECTION),
        Stats([*count_severities(totals, days), checked]),
        Row([worst, list_standings(standings[:_ROWS]), coverage]),
        tasks,
        causes,
        chart_open_findings(days),
    ], actions


async def _load_recent_runs(context: Context, kind: RunKind | None) -> Table:
    runs = (await list_runs(context.access, validate(RunQuery, {"limit": _ROWS, "kind": kind}))).items
    more = Link("All runs", with_query("/runs", kind=kind))
    return Table(runs, await load_run_columns(context, runs), title="Recent runs", more=more)


async def _load_worst_findings(context: Context, limit: int) -> Table:
    args = context.access.conn, context.access.workspace_id, _OPEN, PageRequest(limit, sort="-risk")

    def describe_time(group: FindingGroup) -> Lines:
        late = group.overdue and f"{group.overdue:,} of {group.findings:,} late"
        share = late or (group.unassigned and f"{group.unassigned:,} unassigned")
        note = share if group.findings > 1 else findings.describe_assignee(group.worst)
        if not group.worst.is_counted:
            return Lines(findings.describe_due(group.worst), Status("possible"))
        return Lines(findings.describe_due(group.worst), Status("exploited") if group.exploited else note)

    severity = Column("Severity", lambda group: Severity(group.severity), "xs")
    columns = [severity, Column("Finding", findings.describe_group), Column("Due", describe_time, "s")]
    groups = await list_groups(*args)
    return Table(groups.items, columns, title="Fix first", more=Link("All findings", "/findings"))


async def _load_coverage(context: Context) -> tuple[Stat, Table]:
    """Return a tile with the share of hosts that were checked, and a table of the hosts in each state."""
    args = context.access.conn, context.access.workspace_id
    states = await count_states(*args)
    rows = [
        (each.state, f"{each.hosts:,}", Link(each.example, f"/inventory/hosts/{each.example_id}"))
        for each in states
    ]
    tried_at = max((each.tried_at for each in states if each.tried_at), default=None)
    when = f"Last scan {relative_time(tried_at)}" if tried_at else "No scan yet"
    has_targets = context.can(Permission.TARGETS_READ) and not context.access.principal.is_limited
    if has_targets and (unscanned := await count_unscanned_targets(*args)):
        count = plural(unscanned.targets, "target")
        rows.append(
            (CheckState.NOT_SCANNED, count, Link(unscanned.newest, f"/targets/{unscanned.newest_id}"))
        )
        when += f", {count} never scanned"
    hosts = {each.state: each.hosts for each in states}
    share = f"{hosts.get(CheckState.CHECKED, 0):,} of {sum(hosts.values()):,}"
    stat = Stat("Hosts checked", share, "/inventory", when)
    columns = [
        Column("State", lambda row: Lines(Status(row[0]), _REASONS.get(row[0]))),
        Column("Hosts", lambda row: row[1], "xs"),
        Column("Such as", lambda row: row[2]),
    ]
    more = Link("Hosts", "/inventory")
    return stat, Table(rows, columns, title="What was checked", more=more, wrap=True)


@dataclass(frozen=True)
class _Reason:
    """Why runs need a person, their number, and the filters that list them."""

    text: str
    count: int
    filters: dict[str, str | None]

    @property
    def path(self) -> str:
        return with_query("/runs", **self.filters)


async def _count_reasons(
    context: Context, kind: RunKind | None, failures: RunFilter, counts: FailureCounts
) -> list[_Reason]:
    """Count the runs of a kind that need a person. The last reason is that of the `failures`."""

    async def count(text: str, filters: RunFilter, **parameters: str) -> _Reason:
        runs = await count_runs(context.access.conn, context.access.workspace_id, filters)
        return _Reason(text, runs, {"kind": filters.kind, **parameters})

    approvals = RunFilter(kind=kind, waits_for=[Wait.APPROVAL])
    return [
        await count("with an owed undo", RunFilter(kind=kind, owes_undo=True), owes_undo="true"),
        await count(
            "with unknown pivots", RunFilter(kind=kind, has_unknown_pivot=True), has_unknown_pivot="true"
        ),
        await count("with unread signals", RunFilter(kind=kind, has_unread=True), has_unread="true"),
        await count("waiting for approval", approvals, waits_for="approval", sort="created_at"),
        await count("blocked", RunFilter(kind=failures.kind, waits_for=[Wait.REPAIR]), waits_for="repair"),
        _Reason("failed this week", counts.runs, to_parameters(failures)),
    ]


async def _load_tasks(context: Context, reasons: Sequence[_Reason]) -> Table:
    """List the first runs that need a person, for each reason."""
    totals, runs = [], dict[UUID, ListedRun]()
    for reason in (each for each in reasons if each.count):
        values = reason.filters | {"limit": str(_RUNS_PER_REASON)}
        asked = parse(RunQuery, {name: [value] for name, value in values.items() if value})
        totals.append(Link(f"{reason.count:,} {reason.text}", reason.path))
        runs |= {run.id: run for run in (await list_runs(context.access, asked)).items}

    def describe(run: ListedRun) -> Lines:
        link = link_run(run)
        return Lines([link, run.label] if run.label and not run.key else link, run.status_text)

    return Table(
        list(runs.values()),
        [Column("Status", get_run_status, "s"), Column("Run", describe)],
        title="Runs that need you",
        note=totals,
        more=Link("All runs", "/runs"),
        actions=_list_actions,
        wrap=True,
    )


def _list_actions(run: ListedRun) -> list[str]:
    if run.current_step_status is DisplayStatus.NEEDS_APPROVAL:
        return [f"/runs/{run.id}/steps/{run.current_step}/{verb}" for verb in ("refuse", "approve")]
    if run.unknown_pivots:
        return [f"/runs/{run.id}/steps/{run.unknown_pivots[0]}/record"]
    is_continued = run.parent_id or run.next_id or run.successor_id or run.redone_by
    needs_decision = run.owed_undos != run.held_undos or run.unsettled_child_id
    can_rerun = run.status is RunStatus.FAILED and not (is_continued or needs_decision)
    return [f"/runs/{run.id}/rerun-failed"] if can_rerun else []


async def _find_problems(context: Context) -> AsyncIterator[tuple[Status, Link] | None]:
    access = context.access

    def report(count: int, status: str, noun: str, text: str, path: str) -> tuple[Status, Link] | None:
        return (Status(status), Link(f"{plural(count, noun)} {text}", path)) if count else None

    if context.can(Permission.PLATFORM_ADMIN):
        for name, detail in list_failures(context.resources.health.results).items():
            yield Status("failing"), Link(f"{name}: {detail}", "/health")
    for problem in context.resources.health.problems:
        is_own = problem.workspace_id == access.workspace_id and not access.principal.is_limited
        if is_own and context.can(Permission(problem.permission)):
            yield Status("failing"), Link(problem.describe(), get_subject_path(problem.subject))
    if context.can(Permission.RUNS_READ):
        yield report(len((await list_pauses(access)).items), "paused", "pause", "in effect", "/workers")
    if context.can(Permission.WORK_ITEMS_READ):
        # A step's failure is reported once, as its run's.
        failed = validate(WorkQuery, {"status": "failed", "standalone": True})
        items = await count_items_by(access.conn, access.workspace_id, failed.filters, "status")
        yield report(sum(items.values()), "failed", "work item", "failed", "/work-items?status=failed")
    if context.can(Permission.EVENTS_READ):
        letters = await dead_letters.count_open(access.conn, access.workspace_id)
        yield report(letters, "failed", "event", "could not be handled", "/dead-letters?status=open")
    if context.can(Permission.INTEGRATIONS_READ):
        integrations = await list_all_integrations(access.conn, access.workspace_id)
        failing = [each for each in integrations if each.failures and each.disabled_reason != "manual"]
        yield report(len(failing), "failing", "integration", "cannot deliver", "/integrations")
