"""The web console's home page: what to fix first, what was checked, and the runs that need a person."""

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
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
from api.console.formatting import plural, relative_time, with_query
from api.console.forms import parse, validate
from api.console.pages import findings
from api.console.pages.progress import chart_open_findings, count_severities
from api.console.pages.projects import list_standings
from api.console.pages.run_list import (
    CREATE_WORKFLOW,
    get_run_status,
    get_start_path,
    link_run,
    load_run_columns,
)
from api.console.routing import Context, page
from api.events.routes import list_dead_letters
from api.events.schemas import DeadLettersQuery
from api.health.model import list_failures
from api.pauses.routes import list_pauses
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.work_items.routes import list_work_items
from api.work_items.schemas import WorkQuery
from runlane.alerts.integrations.service import list_all_integrations
from runlane.alerts.messages.model import get_subject_path
from runlane.db.pagination import PageRequest
from runlane.inventory.findings.lifecycle import OPEN_STATUSES
from runlane.inventory.lists import surface
from runlane.inventory.lists.check_states import CheckState, load_checks
from runlane.inventory.lists.finding_groups import FindingCounts, FindingGroup, count_findings, list_groups
from runlane.inventory.lists.queries import InventoryFilter, list_findings
from runlane.inventory.statistics.progress import read_progress, read_standings
from runlane.inventory.statistics.summaries import list_unscanned_targets
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.lifecycle.status_text import DisplayStatus
from runlane.registry.runs.listing import ListedRun, count_runs
from runlane.workspaces.api_keys import Permission

MAX_HOSTS: Final = 1_000
"""The newest hosts whose checks are counted."""
MAX_FINDINGS: Final = 10_000
"""Progress reads every finding, and the overview reloads on events. Above this, it only links to the page."""
MAX_LIMITED_FINDINGS: Final = 1_000
"""The same for a member who is limited to projects, for whom each finding costs far more."""
_MAX_COUNTED: Final = 100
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
    tasks = await _load_tasks(context) if runs else None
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
    args, is_limited = (context.access.conn, context.access.workspace_id), context.access.principal.is_limited
    checked, coverage = await _load_coverage(context)
    if not coverage.rows:
        return []
    totals = await count_findings(*args, _OPEN, MAX_LIMITED_FINDINGS if is_limited else None)
    if not totals.status and not any(state is CheckState.CHECKED for state, *_ in coverage.rows):
        return [coverage]  # Zeros would look like a clean result.
    progress = chart = None
    projects: Block = Notice("With this many findings, see Projects and Progress for each team's figures.")
    if not totals.is_partial and sum(totals.status.values()) <= MAX_FINDINGS:
        progress = await read_progress(*args, _OPEN, _CHART_DAYS)
        chart = chart_open_findings(progress)
        projects = list_standings((await read_standings(*args, _OPEN))[:_ROWS])
    worst = await _load_worst_findings(context, totals, _ROWS if tasks and tasks.rows else _ROWS + 3)
    return [
        await findings.warn_without_cve_data(context),
        Stats([*count_severities(totals, progress), checked]),
        Row([worst, projects, tasks or Notice(None), coverage]),
        chart,
    ]


async def _load_worst_findings(context: Context, totals: FindingCounts, limit: int) -> Table:
    args = context.access.conn, context.access.workspace_id, _OPEN, PageRequest(limit, sort="-risk")
    table = partial(Table, title="Fix first", more=Link("All findings", "/findings"))
    if totals.is_partial:  # Grouping reads all findings.
        return table((await list_findings(*args)).items, findings.FINDING_COLUMNS)

    def describe_time(group: FindingGroup) -> Lines:
        late = group.overdue and f"{group.overdue:,} of {group.findings:,} late"
        share = late or (group.unassigned and f"{group.unassigned:,} unassigned")
        note = share if group.findings > 1 else findings.describe_assignee(group.worst)
        if not group.worst.is_counted:
            return Lines(findings.describe_due(group.worst), Status("possible"))
        return Lines(findings.describe_due(group.worst), Status("exploited") if group.exploited else note)

    severity = Column("Severity", lambda group: Severity(group.severity), "xs")
    columns = [severity, Column("Finding", findings.describe_group), Column("Due", describe_time, "s")]
    return table((await list_groups(*args)).items, columns)


async def _load_coverage(context: Context) -> tuple[Stat, Table]:
    """Return a tile with the share of hosts that were checked, and a table of the hosts in each state."""
    args = context.access.conn, context.access.workspace_id
    hosts = await surface.list_new_hosts(*args, MAX_HOSTS)
    checks = await load_checks(*args, list(hosts))
    links = defaultdict(list)
    for key, name in hosts.items():
        links[checks[key]].append(Link(name, f"/inventory/hosts/{key}"))
    rows = [(state, f"{len(own):,}", own[0]) for state in CheckState if (own := links[state])]
    when = f"Last scan {relative_time(checks.last_tried_at)}" if checks.last_tried_at else "No scan yet"
    has_targets = context.can(Permission.TARGETS_READ) and not context.access.principal.is_limited
    if has_targets and (targets := await list_unscanned_targets(*args, MAX_HOSTS)):
        (key, name), count = next(iter(targets.items())), plural(len(targets), "target")
        rows.append((CheckState.NOT_SCANNED, count, Link(name, f"/targets/{key}")))
        when += f", {count} never scanned"
    note = f"The newest {MAX_HOSTS:,} hosts." if len(hosts) == MAX_HOSTS else ""
    share = f"{len(links[CheckState.CHECKED]):,} of {len(hosts):,}"
    stat = Stat("New hosts checked" if note else "Hosts checked", share, "/inventory", when)
    columns = [
        Column("State", lambda row: Lines(Status(row[0]), _REASONS.get(row[0]))),
        Column("Hosts", lambda row: row[1], "xs"),
        Column("Such as", lambda row: row[2]),
    ]
    more = Link("Hosts", "/inventory")
    return stat, Table(rows, columns, title="What was checked", note=note, more=more, wrap=True)


async def _load_tasks(context: Context) -> Table:
    """Count the runs that need a person, for each reason, and list the first of each."""
    access, week_ago = context.access, f"{datetime.now(UTC) - timedelta(days=7):%Y-%m-%dT%H:%M}"
    reasons = {
        "with an owed undo": {"owes_undo": "true"},
        "waiting for approval": {"waits_for": "approval", "sort": "created_at"},
        "blocked": {"waits_for": "repair"},
        "failed this week": {"status": "failed", "since": week_ago, "was_rerun": "false"},
    }
    totals, runs = [], dict[UUID, ListedRun]()
    for reason, filters in reasons.items():
        asked = parse(
            RunQuery, {name: [value] for name, value in filters.items()} | {"limit": [str(_RUNS_PER_REASON)]}
        )
        if count := await count_runs(access.conn, access.workspace_id, asked.filters):
            totals.append(Link(f"{count:,} {reason}", with_query("/runs", **filters)))
            runs |= {run.id: run for run in (await list_runs(access, asked)).items}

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
    return [f"/runs/{run.id}/rerun-failed"] if run.closed_at and not run.owed_undos else []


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
    for problem in context.resources.health.problems:
        is_own = problem.workspace_id == access.workspace_id and not access.principal.is_limited
        if is_own and context.can(Permission(problem.permission)):
            yield Status("failing"), Link(problem.describe(), get_subject_path(problem.subject))
    if context.can(Permission.RUNS_READ):
        yield report((await list_pauses(access)).items, "paused", "pause", "in effect", "/workers")
    if context.can(Permission.WORK_ITEMS_READ):
        # A step's failure is reported once, as its run's.
        failed = validate(WorkQuery, {**limit, "status": "failed", "standalone": True})
        items = (await list_work_items(access, failed)).items
        yield report(items, "failed", "work item", "failed", "/work-items?status=failed&standalone=true")
    if context.can(Permission.EVENTS_READ):
        letters = await list_dead_letters(access, validate(DeadLettersQuery, {**limit, "status": "open"}))
        yield report(letters.items, "failed", "event", "could not be handled", "/dead-letters?status=open")
    if context.can(Permission.INTEGRATIONS_READ):
        integrations = await list_all_integrations(access.conn, access.workspace_id)
        failing = [each for each in integrations if each.failures and each.disabled_reason != "manual"]
        yield report(failing, "failing", "integration", "cannot deliver", "/integrations")
