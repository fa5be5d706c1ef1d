"""The progress page, and the part of it that the overview shows."""

from collections.abc import Callable
from typing import Final, NamedTuple

import pydantic

from api.console.components import (
    Block,
    Chart,
    Column,
    Facts,
    Filters,
    Link,
    Notice,
    Pager,
    Row,
    Severity,
    Stat,
    Stats,
    Table,
    View,
)
from api.console.formatting import with_query
from api.console.forms import validate
from api.console.routing import Context, page
from api.inventory.schemas import SearchText
from api.schemas import RequestModel
from api.statistics.routes import get_progress
from api.statistics.schemas import ProgressQuery
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory.finding_groups import count_findings
from runlane.inventory.projects.service import list_projects
from runlane.inventory.queries import InventoryFilter
from runlane.inventory.statistics.model import MAX_DAYS
from runlane.inventory.statistics.progress import DEFAULT_DAYS, Progress, ProgressFigures
from runlane.reports.progress_labels import EXPLANATION, LABELS, format_figures
from runlane.workspaces.api_keys import Permission

MAX_OVERVIEW_FINDINGS: Final = 10_000
"""Progress reads every finding, and the overview reloads on events. Above this, it only links to the page."""
_PROJECTS_PER_PAGE: Final = 10
_PROJECTS_NOTE: Final = "Findings on unowned hosts are in no row, and shared ones are in several."
_PERIODS: Final = {str(days): f"Last {days} days" for days in (7, 30, 90, 365)}


class ProgressPageQuery(RequestModel):
    project: SearchText | None = None
    days: int = pydantic.Field(DEFAULT_DAYS, ge=1, le=MAX_DAYS)
    after: int = pydantic.Field(0, ge=0)


class _Group(NamedTuple):
    label: object
    figures: ProgressFigures


@page("/progress", Permission.INVENTORY_READ, "Progress")
async def show_progress(context: Context) -> View:
    access, query = context.access, context.query(ProgressPageQuery)
    context.values = {"days": [str(query.days)], **context.values}
    progress = await _load(context, query.days, query.project)
    projects = (
        await list_projects(access.conn, access.workspace_id, PageRequest(MAX_LIMIT, sort="name"))
    ).items
    end = query.after + _PROJECTS_PER_PAGE
    by_project = [
        _Group(
            Link(each.name, with_query("/progress", project=each.id, days=query.days)),
            (await _load(context, query.days, str(each.id))).total,
        )
        for each in ([] if query.project else projects[query.after : end])
    ]
    by_severity = [
        _Group(Severity(name), figures)
        for name, figures in progress.severities.items()
        if figures.open_before or figures.new or figures.reopened
    ]
    blocks = [
        Filters(
            ProgressPageQuery,
            ["days", *(["project"] if projects else [])],
            {"days": "Period"},
            choices={"days": _PERIODS, "project": {str(each.id): each.name for each in projects}},
        ),
        *_summarize(progress, query.project),
        Table(by_severity, _build_columns("Severity"), title="By severity", note=EXPLANATION),
        Table(by_project, _build_columns("Project"), title="By project", note=_PROJECTS_NOTE),
        Pager(str(end) if by_project and end < len(projects) else None),
        Row([Facts(progress.total.ages, "Age of open findings"), _describe_balance(progress.total)]),
    ]
    report = with_query("/report", project=query.project, days=query.days)
    return View("Progress", blocks, actions=[report], is_live=False)


async def load_recent_progress(context: Context) -> list[Block]:
    """Build the overview's figures and charts, or only a link if that would make it slow."""
    access = context.access
    counts = await count_findings(access.conn, access.workspace_id, InventoryFilter(), MAX_OVERVIEW_FINDINGS)
    if counts.is_partial:
        return [Notice(Link("Show open findings over time and the time to fix.", "/progress"))]
    return _summarize(await _load(context, DEFAULT_DAYS, None), None)


async def _load(context: Context, days: int, project: str | None) -> Progress:
    query = validate(ProgressQuery, {"days": days, **({"project": project} if project else {})})
    return await get_progress(context.access, query)


def _summarize(progress: Progress, project: str | None) -> list[Block]:
    texts, days = format_figures(progress.total), len(progress.days)
    details = with_query("/progress", project=project, days=days)
    paths = {
        "median_days_to_fix": details,
        "on_time_share": details,
        "median_age_days": details,
        "overdue": with_query("/findings", project=project, overdue="true"),
        "postponed": with_query("/findings", project=project, postponed="true"),
    }
    remaining, opened, fixed = (
        {f"{day.day:%b %d, %Y}": getattr(day, name) for day in progress.days}
        for name in ("open", "opened", "fixed")
    )
    peak, total = max(sum(each.values()) for each in (*opened.values(), *fixed.values())), progress.total
    return [
        Chart(f"Open findings, last {days} days", remaining, total.open, note=_describe_trend(total)),
        Stats([Stat(LABELS[name], texts[name], path) for name, path in paths.items()]),
        Row(
            [
                Chart("New and reopened", opened, total.new + total.reopened, peak),
                Chart("Verified fixes", fixed, total.fixed, peak),
            ]
        ),
    ]


def _describe_trend(figures: ProgressFigures) -> str:
    if figures.open == figures.open_before:
        return "as at the start"
    return f"{'up' if figures.open > figures.open_before else 'down'} from {figures.open_before:,}"


def _describe_balance(figures: ProgressFigures) -> Facts:
    cells = {
        "Open at the start": figures.open_before,
        "New or reopened": figures.new + figures.reopened,
        "Verified fixes": figures.fixed,
        "No longer seen": figures.no_longer_seen,
        "Dismissed": figures.dismissed,
        "Ended after a dismissal": figures.were_dismissed or None,
    }
    return Facts(cells, f"From {figures.open_before:,} to {figures.open:,} open findings")


def _build_columns(heading: str) -> list[Column]:
    def read(name: str) -> Callable[[_Group], str]:
        return lambda row: format_figures(row.figures)[name]

    return [Column(heading, "label"), *(Column(label, read(name), "xs") for name, label in LABELS.items())]
