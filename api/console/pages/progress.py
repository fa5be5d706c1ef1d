"""The progress page, and its chart that the overview shows."""

from collections.abc import Sequence
from operator import itemgetter
from typing import Final

import pydantic

from api.console.components import (
    SEVERITIES,
    Block,
    Chart,
    Column,
    Facts,
    Filters,
    Row,
    Severity,
    Stat,
    Stats,
    Table,
    Toned,
    View,
)
from api.console.formatting import with_query
from api.console.forms import validate
from api.console.halves import Half, build_tabs, list_halves
from api.console.pages.lanes import warn_if_behind
from api.console.routing import Context, page
from api.inventory.schemas import SearchText
from api.schemas import RequestModel
from api.statistics.routes import get_progress
from api.statistics.schemas import ProgressQuery
from runlane.bridge.events import Lane
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory.lists.finding_groups import FindingCounts, OpenTotals
from runlane.inventory.projects.service import list_projects
from runlane.inventory.statistics.model import MAX_DAYS
from runlane.inventory.statistics.progress import (
    DEFAULT_DAYS,
    Progress,
    ProgressDay,
    ProgressFigures,
    skip_quiet_days,
)
from runlane.reports.progress_labels import EXPLANATION, LABELS, format_figures
from runlane.workspaces.api_keys import Permission

_PERIODS: Final = {str(days): f"Last {days} days" for days in (7, 30, 90, 365)}


class ProgressPageQuery(RequestModel):
    project: SearchText | None = None
    days: int = pydantic.Field(DEFAULT_DAYS, ge=1, le=MAX_DAYS)


@page("/progress", Permission.INVENTORY_READ, "Progress")
async def show_progress(context: Context) -> View:
    access, query = context.access, context.query(ProgressPageQuery)
    context.values = {"days": [str(query.days)], **context.values}
    progress = await get_progress(access, validate(ProgressQuery, query.model_dump(exclude_none=True)))
    projects = (
        await list_projects(access.conn, access.workspace_id, PageRequest(MAX_LIMIT, sort="name"))
    ).items
    by_severity = [
        {"name": name, **format_figures(figures)}
        for name, figures in progress.severities.items()
        if figures.open_before or figures.new or figures.reopened
    ]
    columns = [Column(label, itemgetter(name), "xs") for name, label in LABELS.items()]
    columns.insert(0, Column("Severity", lambda row: Severity(row["name"]), "xs"))
    blocks = [
        await warn_if_behind(context, Lane.PROJECTION),
        Filters(
            ProgressPageQuery,
            ["days", *(["project"] if projects else [])],
            {"days": "Period"},
            choices={"days": _PERIODS, "project": {str(each.id): each.name for each in projects}},
        ),
        *_summarize(progress, query.project),
        Table(by_severity, columns, title="By severity", note=EXPLANATION, wrap=True),
        Row([Facts(progress.total.ages, "Age of open findings"), _describe_balance(progress.total)]),
    ]
    report = with_query("/report", project=query.project, days=query.days)
    tabs = build_tabs([*list_halves(context, await context.load_use()), Half.SCANS], "/progress", None)
    return View("Progress", blocks, actions=[report], tabs=tabs, is_live=False)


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
    opened, fixed = (_plot(progress.days, name) for name in ("opened", "fixed"))
    peak = max((sum(each.values()) for each in (*opened.values(), *fixed.values())), default=0)
    total = progress.total
    return [
        Stats([Stat(LABELS[name], texts[name], path) for name, path in paths.items()]),
        chart_open_findings(progress.days),
        Row(
            [
                Chart("New and reopened", opened, f"{total.new + total.reopened:,} in all", peak),
                Chart("Verified fixes", fixed, f"{total.fixed:,} in all", peak),
            ]
        ),
    ]


def count_severities(
    totals: OpenTotals | FindingCounts, days: Sequence[ProgressDay] = (), **scope: object
) -> list[Stat]:
    """Build the tiles of open findings. With `days`, they show their change in a week."""

    def count(label: object, number: int, note: object, **filters: str) -> Stat:
        return Stat(label, f"{number:,}", with_query("/findings", **scope, **filters), note)

    def count_severity(name: str) -> Stat:
        note: object = None
        if skip_quiet_days(days)[7:]:
            change = days[-1].open[name] - days[-8].open[name]
            note = Toned(f"{change:+,} in 7 days", "bad" if change > 0 else "good") if change else "No change"
        return count(Severity(name), totals.severity.get(name, 0), note, severity=name)

    exploited = [count("Exploited", totals.exploited, None, exploited="true")] if totals.exploited else []
    undated = totals.undated and f"No due date: {totals.undated:,}"
    overdue = count("Overdue", totals.overdue, undated, overdue="true")
    return [*map(count_severity, SEVERITIES[: 5 if totals.severity.get("info") else 4]), *exploited, overdue]


def chart_open_findings(days: Sequence[ProgressDay]) -> Chart:
    fixed = sum(sum(day.fixed.values()) for day in days)
    note = f"{sum(days[-1].open.values()):,} now, {fixed:,} fixed in {len(days)} days"
    return Chart("Open findings", _plot(days, "open"), note)


def _plot(days: Sequence[ProgressDay], series: str) -> dict[str, dict[str, int]]:
    return {f"{day.day:%b %d, %Y}": getattr(day, series) for day in skip_quiet_days(days)}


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
