"""The console's list of runs, and its columns for other pages."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

from api.console import security
from api.console.components import (
    Alerts,
    Column,
    Filters,
    Lines,
    Link,
    Notice,
    Pager,
    Prose,
    SeverityCounts,
    Status,
    StatusCounts,
    Table,
    View,
)
from api.console.filters import get_filters, with_filters
from api.console.formatting import elapsed, with_query
from api.console.forms import Done, Field, Form
from api.console.halves import list_run_sections
from api.console.pages.run_operations import link_progress
from api.console.routing import Context, action, page
from api.console.run_charts import RunChart
from api.console.time_zones import format_scheduled, get_zone
from api.runs.schemas import RunFilters, RunQuery
from api.schemas import RequestModel, ScopeParams
from runlane.core.names import RunKind
from runlane.db.pagination import PageRequest
from runlane.inventory.lists import counts
from runlane.registry.automation.schedules import get_time_zones
from runlane.registry.bulk import run_operations
from runlane.registry.bulk.run_operations import RunAction
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.inspection import listing, queries
from runlane.registry.inspection.listing import ListedRun
from runlane.registry.inspection.queries import DescribedRun, Run, RunFilter
from runlane.registry.inspection.run_counts import (
    RECENT_DAYS,
    Interval,
    add_up,
    count_over_time,
    get_recent_start,
)
from runlane.registry.inspection.waits import Wait
from runlane.registry.inspection.workspace_use import WorkspaceUse
from runlane.registry.lifecycle.blocked_reasons import BlockCode
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.lifecycle.status_text import DisplayStatus
from runlane.workspaces.api_keys import Permission

CREATE_WORKFLOW: Final = Link("Create a workflow", "/workflows")

BY_ATTENTION: Final = (
    RunStatus.FAILED,
    RunStatus.RUNNING,
    RunStatus.ACCEPTED,
    RunStatus.CANCELLED,
    RunStatus.COMPLETED,
)

_MAX_TARGETS: Final = 3
_WAITS: Final[Mapping[str, str]] = {
    Wait.APPROVAL: "An approval",
    Wait.VALUE: "A signal",
    Wait.TIME: "A set time",
    Wait.RETRY: "A retry",
    Wait.WORKER: "A worker",
    Wait.RESUME: "The end of a pause",
    Wait.REPAIR: "A problem to be fixed",
}
_OPEN_STATUSES: Final = frozenset(
    {
        DisplayStatus.BLOCKED,
        DisplayStatus.RETRYING,
        DisplayStatus.NEEDS_APPROVAL,
        DisplayStatus.PAUSED,
        DisplayStatus.QUEUED,
        DisplayStatus.SNOOZED,
        DisplayStatus.WAITING,
    }
)
"""The statuses of a step that say more about its open run than "running" does."""
_BULK_PATHS: Final = {
    RunAction.RERUN: "/runs/rerun-all",
    RunAction.RERUN_FAILED: "/runs/rerun-all-failed",
    RunAction.CANCEL: "/runs/cancel-all",
}


def format_run_duration(run: Run) -> str | None:
    """Format `RUN_DURATION_S`."""
    return elapsed(run.created_at, run.closed_at)


def get_run_status(run: DescribedRun) -> Status:
    if run.unknown_pivots:
        return Status("outcome_unknown")
    if run.owed_undos != run.held_undos:
        return Status("undo_owed")
    if run.status is RunStatus.ACCEPTED and any(each.code is BlockCode.TURN for each in run.blocked_reasons):
        return Status(DisplayStatus.QUEUED)
    if not run.closed_at and run.current_step_status in _OPEN_STATUSES:
        return Status(str(run.current_step_status))
    return Status(run.status)


def link_run(run: Run) -> Link:
    """Link a run by its name and key. A key that is made from the input begins with the name."""
    text = f"{run.name} {run.key.removeprefix(f'{run.name}/')}" if run.key else run.name
    return Link(text, f"/runs/{run.id}")


def _describe_activity(run: ListedRun) -> Prose | None:
    is_plain = run.status is RunStatus.COMPLETED and not run.current_step
    return None if is_plain else Prose(run.status_text)


def _fit_progress(runs: Sequence[ListedRun], describe: Callable[[ListedRun], object]) -> Column:
    """Return the Progress column. If it is empty, it leaves its width to the runs' keys and inputs."""
    return Column("Progress", describe, "auto" if any(map(describe, runs)) else "xxs")


def _name_targets(values: list[str]) -> str:
    return ", ".join(values[:_MAX_TARGETS]) + (" and more" if values[_MAX_TARGETS:] else "")


async def load_run_columns(
    context: Context, runs: Sequence[ListedRun], *, names_parents: bool = True
) -> list[Column]:
    """Return the columns for these runs. Findings get their own only if all of the runs are scans."""
    args = context.access.conn, context.access.workspace_id
    targets = await queries.get_first_targets(*args, [run.id for run in runs], limit=_MAX_TARGETS + 1)
    scan_ids = [run.id for run in runs if run.is_scan and context.can(Permission.INVENTORY_READ)]
    seen = await counts.count_seen(*args, scan_ids) if scan_ids else {}
    parent_ids = list({run.parent_id for run in runs if run.parent_id and names_parents})
    parents = await queries.get_runs(*args, parent_ids) if parent_ids else {}

    schedule_ids = list({run.schedule_id for run in runs if run.schedule_id})
    zones = await get_time_zones(*args, schedule_ids) if schedule_ids else {}

    def name_scheduled_time(run: ListedRun) -> str | None:
        zone = zones.get(run.schedule_id, "UTC") if run.schedule_id else "UTC"
        return format_scheduled(run.scheduled_at, zone) if run.scheduled_at else None

    def identify(run: ListedRun) -> Lines:
        details = (
            f"For {name_scheduled_time(run)}" if run.scheduled_at and not run.parent_id else None,
            f"Iteration {run.iteration:,}" if run.chain_id else None,
            _name_targets(targets[run.id]),
            run.input_summary,
            None if run.parent_id else f"by {run.started_by}",
        )
        note = " · ".join(each for each in details if each and each != run.name)
        return Lines(
            link_run(run), Lines(note or None, relatives) if (relatives := link_relatives(run)) else note
        )

    def link_relatives(run: ListedRun) -> list[Link]:
        links = [
            Link(
                f"{count:,} {status} {'child' if count == 1 else 'children'}",
                with_query("/runs", parent=run.id, status=status),
            )
            for status in BY_ATTENTION
            if (count := run.children.get(status))
        ]
        if run.parent_id and (parent := parents.get(run.parent_id)):
            links.insert(0, Link(f"Child of {link_run(parent).text}", f"/runs/{parent.id}"))
        return links

    def link_findings(run: ListedRun) -> SeverityCounts | None:
        if run.id not in scan_ids:
            return None
        return SeverityCounts(seen[run.id], f"/findings?run={run.id}&status=any")

    def summarize(run: ListedRun) -> object:
        if run.id in scan_ids and any(seen[run.id].values()):
            return Lines(link_findings(run), _describe_activity(run))
        if run.release and run.status is RunStatus.FAILED:
            return Lines(_describe_activity(run), f"Release {run.release}")
        return _describe_activity(run)

    if context.is_export:
        middle = [
            Column("Run", "name"),
            Column("ID", "id"),
            Column("Key", "key"),
            Column("Input", "input_summary"),
            Column("Started by", "started_by"),
            Column("Progress", "status_text"),
        ]
        if any(run.scheduled_at for run in runs):
            middle.append(Column("Scheduled for", "scheduled_at"))
        if any(run.error_type for run in runs):
            middle += [Column("Failed step", "failed_step"), Column("Error type", "error_type")]
        if any(targets.values()):
            middle.append(Column("Targets", lambda run: _name_targets(targets[run.id])))
        if scan_ids:
            middle.append(Column("Findings", link_findings))
    elif len(scan_ids) == len(runs):
        middle = [
            Column("Run", identify),
            _fit_progress(runs, _describe_activity),
            Column("Findings", link_findings, "m"),
        ]
    else:
        middle = [Column("Run", identify), _fit_progress(runs, summarize)]
    return [
        Column("Status", get_run_status, "s"),
        *middle,
        Column("Created", "created_at", "xs", sort="created_at"),
        Column("Duration", format_run_duration, "xs", sort="duration"),
    ]


@page("/runs", Permission.RUNS_READ, "Runs")
async def list_runs(context: Context) -> View:
    args, asked = (context.access.conn, context.access.workspace_id), context.query(RunQuery)
    filters = await queries.resolve_filter(*args, asked.filters)
    intervals = []
    if not context.is_export:
        intervals = await count_over_time(*args, replace(filters, status=()), get_zone())
    found = await listing.list_runs(*args, _skip_empty_intervals(filters, intervals), asked.page)
    runs = found.items
    if filters.search and not (asked.sort or filters.key or context.is_export):
        runs = await _put_best_matches_first(context, filters, asked, runs)
    table = Table(
        runs,
        await load_run_columns(context, runs),
        empty="No runs yet. Each run of a workflow appears here, with what it is doing.",
        bulk=_list_row_actions(runs),
    )
    if context.is_export:  # It finds the table by its position.
        return View("Runs", [None, None, None, None, table, Pager(found.next)])

    workflows = await list_definition_names(*args)
    use = await context.load_use()
    tabs = list_run_sections(use)
    totals = add_up(intervals)
    bulk = [path for what, path in _BULK_PATHS.items() if totals.keys() & what.select_statuses(asked.filters)]
    if filters.parent_id:  # Only a rerun of its failed steps resumes a parent's children.
        bulk = [path for path in bulk if path != _BULK_PATHS[RunAction.RERUN]]
    actions = [get_start_path(workflows)]
    if use.has_scans:  # The last one is the main button.
        scanning = ["/runs/import", "/runs/new"]
        actions = [*actions, *scanning] if all(run.is_scan for run in found.items) else [*scanning, *actions]
    if asked.filters.is_empty and not totals:
        first_steps = [
            CREATE_WORKFLOW,
            Link("scan a target", "/runs/new"),
            Link("import results", "/runs/import"),
        ]
        return View(
            "Runs", [table, None if any(actions) else Notice(first_steps)], actions=actions, tabs=tabs
        )
    blocks = [
        await _load_filters(context, filters, list(workflows.values()), use),
        RunChart(
            _select_statuses(intervals, filters), {**get_filters(context, RunFilters), "sort": asked.sort}
        ),
        StatusCounts(
            {Status(status): totals[status] for status in RunStatus if status in totals},
            with_filters(context, RunFilters, *bulk),
        ),
        Alerts(
            [
                (Status("running"), link_progress(each))
                for each in await run_operations.list_unfinished(*args)
            ],
            "In progress",
        ),
        table,
        Pager(found.next),
    ]
    # A search reads every run, so it is not repeated.
    return View("Runs", blocks, actions=actions, tabs=tabs, is_live=not filters.search)


def _list_row_actions(runs: Sequence[ListedRun]) -> list[str]:
    """Return the actions on selected rows, without those that every one of these runs would refuse."""
    repeatable = [
        run for run in runs if run.closed_at and not (run.successor_id or run.redone_by or run.parent_id)
    ]
    has_failure = any(run.status is not RunStatus.COMPLETED or run.current_step for run in repeatable)
    is_possible = {
        "/runs/rerun-failed": has_failure or any(run.owed_undos for run in runs),
        "/runs/rerun": repeatable,
        "/runs/cancel": any(not run.closed_at for run in runs),
    }
    return [path for path, is_offered in is_possible.items() if is_offered]


def _skip_empty_intervals(filters: RunFilter, intervals: Sequence[Interval]) -> RunFilter:
    """Spare a search from testing the newest runs again, if the chart has found no match among them."""
    if not filters.search_plan or not intervals or intervals[-1].counts:
        return filters
    return replace(filters, until=max(each.until for each in intervals if each.counts))


def _select_statuses(intervals: list[Interval], filters: RunFilter) -> list[Interval]:
    if not filters.status:
        return intervals
    selected = [
        replace(each, counts={status: n for status, n in each.counts.items() if status in filters.status})
        for each in intervals
    ]
    return selected if add_up(selected) else []


async def load_recent_chart(
    context: Context, workflow: str | None = None, kind: RunKind | None = None
) -> RunChart:
    """Chart the runs of the last days, of one workflow or kind, or of all."""
    filters = RunFilter(workflow=workflow, kind=kind, since=get_recent_start())
    intervals = await count_over_time(context.access.conn, context.access.workspace_id, filters, get_zone())
    return RunChart(intervals, {"workflow": workflow, "kind": kind}, f"Runs of the last {RECENT_DAYS} days")


async def _put_best_matches_first(
    context: Context, filters: RunFilter, asked: RunQuery, runs: list[ListedRun]
) -> list[ListedRun]:
    """Move the latest runs that match a search best to the top of the first page."""
    args = context.access.conn, context.access.workspace_id, filters, PageRequest(asked.limit)
    exact = {run.id: run for run in await listing.list_exact_matches(*args)}
    others = [run for run in runs if run.id not in exact]
    return others if asked.after else [*exact.values(), *others]


async def _load_filters(
    context: Context, asked: RunFilter, workflows: Sequence[str], use: WorkspaceUse
) -> Filters:
    names = ["search", *(["workflow"] if workflows else []), "waits_for", "since", "until", "status"]
    names += ["started_by", "failed_since", "error_type", "failed_step"]
    if use.has_workflows:
        names += ["release", "owes_undo", "has_unknown_pivot", "has_unread", "with_children"]
    if use.has_scans:
        names += ["kind", *ScopeParams.model_fields]
    filters = Filters(
        RunQuery,
        names,
        {"owes_undo": "Owes an undo", "has_unread": "Has unread signals", "started_by": "On behalf of"},
        choices={"workflow": {name: name for name in workflows}, "waits_for": _WAITS},
        placeholder="Search by key, ID or input",
    )
    if security.is_background(context.request):  # Live updates leave filters alone.
        return filters
    waiting = await listing.count_by_wait(context.access.conn, context.access.workspace_id, asked)
    return replace(filters, counts={"waits_for": waiting})


def get_start_path(workflows: Mapping[UUID, str]) -> str | None:
    """Return the form that starts the only saved workflow, or that asks for one of several."""
    if len(workflows) > 1:
        return "/runs/start"
    return next((f"/workflows/{key}/start" for key in workflows), None)


class WorkflowChoice(RequestModel):
    workflow: UUID


async def ask_for_workflow(context: Context, verb: str) -> Form:
    """Build the form that leads to an action of the chosen workflow."""
    workflows = await list_definition_names(context.access.conn, context.access.workspace_id)

    async def submit(body: WorkflowChoice) -> Done:
        return Done("", f"/workflows/{body.workflow}/{verb}")

    field = Field("workflow", kind="select", choices={str(key): name for key, name in workflows.items()})
    return Form("You enter its input next.", submit, model=WorkflowChoice, fields=[field], button="Continue")


@action("/runs/start", Permission.RUNS_WRITE, "Start run", "primary")
async def choose_workflow(context: Context) -> Form:
    return await ask_for_workflow(context, "start")
