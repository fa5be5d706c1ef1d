"""The web console's home page: recent runs, those that need a person, what to fix and what was checked."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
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
)
from api.console.formatting import plural, relative_time, sentence, with_query
from api.console.forms import parse, validate
from api.console.pages import findings
from api.console.pages.progress import chart_open_findings, count_severities
from api.console.pages.projects import list_standings
from api.console.pages.run_list import (
    CREATE_WORKFLOW,
    get_run_status,
    get_start_path,
    link_run,
    load_recent_chart,
    load_run_columns,
)
from api.console.routing import Context, page
from api.console.time_zones import to_parameter
from api.health.model import list_failures
from api.pauses.routes import list_pauses
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.work_items.schemas import WorkQuery
from runlane.alerts.integrations.service import list_all_integrations
from runlane.alerts.messages.model import get_subject_path
from runlane.bridge.bus import dead_letters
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
from runlane.inventory.scopes import Scope
from runlane.inventory.statistics.progress import read_days_and_standings
from runlane.inventory.statistics.summaries import count_unscanned_targets
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.inspection.listing import ListedRun, count_runs, has_match
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.inspection.run_counts import count_needing_attention, get_recent_start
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
    access = context.access
    blocks: list[Block | None] = [Alerts([problem async for problem in _find_problems(context) if problem])]
    has_runs = context.can(Permission.RUNS_READ)
    runs = (await list_runs(access, validate(RunQuery, {"limit": _ROWS}))).items if has_runs else []
    tasks = None
    if runs:
        reasons = await _count_reasons(context)
        tasks = await _load_tasks(context, reasons)
        blocks.append(await _load_run_figures(context, reasons))
    surface_blocks = await _load_surface(context, tasks) if context.can(Permission.INVENTORY_READ) else []
    if runs and not any(isinstance(each, Stats) for each in surface_blocks):
        columns = await load_run_columns(context, runs)
        blocks += [tasks, Table(runs, columns, title="Recent runs", more=Link("All runs", "/runs"))]
    workflows = await list_definition_names(access.conn, access.workspace_id) if has_runs else {}
    if runs or surface_blocks:
        blocks += surface_blocks
    elif workflows:
        blocks.append(Notice(f"Nothing has run yet. You have {plural(len(workflows), 'workflow')} to start."))
    elif access.principal.is_limited:
        blocks.append(Notice("Your access is limited to projects, and they have no hosts."))
    elif context.can(Permission.RUNS_WRITE):
        blocks += [ScanPrompt(), Notice([CREATE_WORKFLOW, "if you want to run your own code instead."])]
    else:
        blocks.append(Notice("Nothing has run yet."))
    badges = ["Only your projects" if access.principal.is_limited else None]
    actions = ["/report", "/runs/new"] if surface_blocks else []
    return View("Overview", blocks, badges=badges, actions=[get_start_path(workflows), *actions])


async def _load_surface(context: Context, tasks: Table | None) -> list[Block | None]:
    """Return the sections about hosts and findings, if any. `tasks` is among them only beside the tiles."""
    args = context.access.conn, context.access.workspace_id
    checked, coverage = await _load_coverage(context)
    if not coverage.rows:
        return []
    is_checked = any(state is CheckState.CHECKED for state, *_ in coverage.rows)
    if not is_checked and not await has_findings(*args):
        return [coverage]  # Zeros would look like a clean result.
    totals = await count_open_totals(*args, _OPEN.scope)
    days, standings = await read_days_and_standings(*args, _OPEN, _CHART_DAYS)
    projects = list_standings(standings[:_ROWS])
    worst = await _load_worst_findings(context, _ROWS if tasks and tasks.rows else _ROWS + 3)
    return [
        await findings.warn_without_cve_data(context),
        Stats([*count_severities(totals, days), checked]),
        Row([tasks, projects, worst, coverage] if tasks and tasks.rows else [worst, projects, coverage]),
        chart_open_findings(days),
    ]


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
    filters: dict[str, str]

    @property
    def path(self) -> str:
        return with_query("/runs", **self.filters)


async def _count_reasons(context: Context) -> list[_Reason]:
    counts = await count_needing_attention(context.access.conn, context.access.workspace_id, Scope())
    failed = {"status": "failed", "since": to_parameter(get_recent_start()), "was_rerun": "false"}
    return [
        _Reason("with an owed undo", counts.owing_undo, {"owes_undo": "true"}),
        _Reason("with unread signals", counts.with_unread, {"has_unread": "true"}),
        _Reason(
            "waiting for approval", counts.awaiting_approval, {"waits_for": "approval", "sort": "created_at"}
        ),
        _Reason("blocked", counts.blocked, {"waits_for": "repair"}),
        _Reason("failed this week", counts.failed, failed),
    ]


async def _load_run_figures(context: Context, reasons: Sequence[_Reason]) -> Row | None:
    """Return the tiles and the chart of runs, unless the recent and the open runs are only scans."""
    args = context.access.conn, context.access.workspace_id
    is_open = [RunStatus.ACCEPTED, RunStatus.RUNNING]
    if not (
        await has_match(*args, RunFilter(kind="workflow", since=get_recent_start()))
        or await has_match(*args, RunFilter(kind="workflow", status=is_open))
    ):
        return None
    # Most workspaces never have these two, so they get a tile only while they do.
    shown = [*(each for each in reasons[:2] if each.count), *reasons[2:]]
    tiles = [
        Stat(
            "Open runs", await count_runs(*args, RunFilter(status=is_open)), "/runs?status=accepted,running"
        ),
        *(Stat(sentence(each.text), each.count, each.path) for each in shown),
    ]
    return Row([Stats(tiles), await load_recent_chart(context)])


async def _load_tasks(context: Context, reasons: Sequence[_Reason]) -> Table:
    """List the first runs that need a person, for each reason."""
    totals, runs = [], dict[UUID, ListedRun]()
    for reason in (each for each in reasons if each.count):
        values = reason.filters | {"limit": str(_RUNS_PER_REASON)}
        asked = parse(RunQuery, {name: [value] for name, value in values.items()})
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
    can_rerun = run.closed_at and run.owed_undos == run.held_undos and not run.parent_id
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
        yield report(
            sum(items.values()), "failed", "work item", "failed", "/work-items?status=failed&standalone=true"
        )
    if context.can(Permission.EVENTS_READ):
        letters = await dead_letters.count_open(access.conn, access.workspace_id)
        yield report(letters, "failed", "event", "could not be handled", "/dead-letters?status=open")
    if context.can(Permission.INTEGRATIONS_READ):
        integrations = await list_all_integrations(access.conn, access.workspace_id)
        failing = [each for each in integrations if each.failures and each.disabled_reason != "manual"]
        yield report(len(failing), "failing", "integration", "cannot deliver", "/integrations")
