"""Progress on findings: open findings over time, their age, and how fast they are fixed.

The figures come from the findings and their changes of status in `finding_activity`, which no sweep prunes.
They cover the findings that match a filter now, each with its current severity. Days are in UTC, as due dates
are.
"""

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from itertools import dropwhile
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    ColumnElement,
    Date,
    Float,
    Integer,
    Select,
    Subquery,
    case,
    cast,
    extract,
    func,
    select,
    true,
)

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.project_limits import is_limited, whole_workspace
from runlane.db.tables import finding_activity, finding_locations, project_assets, projects, vulnerabilities
from runlane.inventory.findings.conditions import TODAY, is_counted, is_overdue, is_postponed
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, CauseKind, FindingStatus
from runlane.inventory.lists.queries import InventoryFilter, resolve_filter, select_findings
from runlane.scanning.tools.records import SEVERITIES

DEFAULT_DAYS: Final = 30
AGE_BANDS: Final = {
    "Under 7 days": (0, 7),
    "7 to 29 days": (7, 30),
    "30 to 89 days": (30, 90),
    "90 days or more": (90, float("inf")),
}


@dataclass(frozen=True, slots=True)
class ProgressDay:
    """Findings by severity: those open at the end of a day (UTC), and the day's changes."""

    day: date
    open: dict[str, int]
    opened: dict[str, int]
    """New and reopened findings."""
    fixed: dict[str, int]


@dataclass(frozen=True, slots=True)
class ProgressFigures:
    """A period's figures.

    `open` is `open_before + new + reopened - fixed - no_longer_seen - dismissed + were_dismissed`.
    """

    open_before: int
    new: int
    reopened: int
    """Open again for any reason, such as a regression or the end of an acceptance."""
    fixed: int
    """Fixes that a scan or retest has verified."""
    no_longer_seen: int
    """Findings that have ended without a verified fix."""
    dismissed: int
    """Accepted risks, false positives, duplicates, and exposures whose advisory was corrected."""
    were_dismissed: int
    """Those of `fixed` and `no_longer_seen` that had been dismissed earlier."""
    open: int
    overdue: int
    """Past the project's date, like `fixed_late`. A person's date counts only if there is no such date."""
    postponed: int
    """Open findings that a person gave a later date than the project's, no date or a lower severity."""
    median_age_days: float | None
    ages: dict[str, int]
    """Open findings by the time since they were first seen, or last returned."""
    median_days_to_fix: float | None
    """The median age at which a fix was verified."""
    fixed_on_time: int
    """Like `fixed_late`, this includes the findings that are no longer seen."""
    fixed_late: int
    on_time_share: float | None
    """From 0 to 1: `fixed_on_time` out of those, `fixed_late` and `overdue`. Null if there are none."""


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress over a period that ends now. `possible` findings are not counted."""

    total: ProgressFigures
    severities: dict[str, ProgressFigures]
    days: list[ProgressDay]

    @property
    def active_days(self) -> list[ProgressDay]:
        return skip_quiet_days(self.days)


def skip_quiet_days(days: Sequence[ProgressDay]) -> list[ProgressDay]:
    """Return the days from the first one with a finding, which is where charts start."""
    return list(dropwhile(lambda day: not any([*day.open.values(), *day.opened.values()]), days))


@dataclass(frozen=True, slots=True)
class Standing:
    """Some of the `ProgressFigures` of a project, or without `id` of the findings that are in none."""

    id: UUID | None
    name: str | None
    open: int = 0
    overdue: int = 0
    fixed_on_time: int = 0
    fixed_late: int = 0


@dataclass(frozen=True, slots=True)
class _Change:
    day: date
    severity: str
    previous_status: str | None
    """None for a new finding."""
    status: str
    ending: str | None
    """`fixed` or `no_longer_seen`."""
    count: int

    @property
    def effects(self) -> dict[str, int]:
        """Return what the change adds to each figure."""
        was_open, is_open = self.previous_status in OPEN_STATUSES, self.status in OPEN_STATUSES
        effects = {"open": (is_open - was_open) * self.count}
        if self.ending:
            return effects | {self.ending: self.count, "were_dismissed": 0 if was_open else self.count}
        if is_open != was_open:
            effects["dismissed" if was_open else "reopened" if self.previous_status else "new"] = self.count
        return effects


@dataclass(frozen=True, slots=True)
class _History:
    open_before: Counter[str]
    """By severity."""
    changes: Counter[tuple[date, str, str]]
    """By day, figure and severity."""
    days: list[ProgressDay]


_HISTORY: Final = finding_activity.c
_ENDING: Final = case(
    (_HISTORY.status == FindingStatus.RESOLVED, "fixed"),
    (
        (_HISTORY.status == FindingStatus.CLOSED)
        & _HISTORY.cause.not_in([CauseKind.ADVISORY, CauseKind.MOVE]),
        "no_longer_seen",
    ),
)


_COLUMNS: Final = (
    *vulnerabilities.c["id", "status", "first_seen", "reopened_at"],
    vulnerabilities.c.effective_severity.label("severity"),
    is_overdue(vulnerabilities).label("overdue"),
    is_postponed(vulnerabilities).label("postponed"),
)


def _select_counted(workspace_id: UUID, filters: InventoryFilter) -> Subquery:
    """Select the matching findings, except exposures that are only possible or never applied."""
    v = vulnerabilities.c
    matching = select_findings(workspace_id, filters, *_COLUMNS)
    has_applied = v.verdict.is_distinct_from("fixed") | (v.status != FindingStatus.CLOSED)
    return matching.where(is_counted(vulnerabilities), has_applied).subquery()


@asynccontextmanager
async def _open_counted(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter
) -> AsyncIterator[Subquery]:
    """Yield the findings of `_select_counted` with any status, for a block that only counts them.

    A member's limit costs several lookups for each row of each table. So it is applied once, to select the
    findings, and is lifted for the block.
    """
    findings = _select_counted(workspace_id, filters.without("status"))
    if is_limited(conn):
        v = vulnerabilities.c
        ids = await query.fetch_values(conn, select(findings.c.id))
        findings = select(*_COLUMNS).where(v.workspace_id == workspace_id, query.any_of(v.id, ids)).subquery()
    async with whole_workspace(conn):
        yield findings


async def count_changes(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, since: datetime
) -> Counter[str]:
    """Count the changes since a time, by the names of `ProgressFigures`. The filters must be resolved."""
    counts: Counter[str] = Counter()
    for change in await _read_changes(
        conn, workspace_id, _select_counted(workspace_id, filters), since=since
    ):
        counts.update(change.effects)
    return counts


async def read_progress(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, days: int = DEFAULT_DAYS
) -> Progress:
    """Compute the progress of the last `days` days, including today. The status filter is ignored.

    The time that this takes grows with the number of matching findings, open or not.

    Raises:
        NotFound: A project, target or assignee of the filter does not exist.
    """
    filters = await resolve_filter(conn, workspace_id, filters.without("status"))
    async with _open_counted(conn, workspace_id, filters) as findings:
        history = await _read_history(conn, workspace_id, findings, days)
        dates = [each.day for each in history.days]
        ages = await _read_ages(conn, findings)
        fixes = await _read_fixes(conn, workspace_id, findings, dates[0])

    def summarize(severity: str | None) -> ProgressFigures:
        chosen = [severity] if severity else SEVERITIES
        age, fix = ages.get(severity, {}), fixes.get(severity, {})
        on_time, late, overdue = fix.get("on_time", 0), fix.get("late", 0), age.get("overdue", 0)
        return ProgressFigures(
            open_before=sum(history.open_before[each] for each in chosen),
            **{
                name: sum(history.changes[day, name, each] for day in dates for each in chosen)
                for name in ("new", "reopened", "fixed", "no_longer_seen", "dismissed", "were_dismissed")
            },
            open=sum(history.days[-1].open[each] for each in chosen),
            overdue=overdue,
            postponed=age.get("postponed", 0),
            median_age_days=age.get("median"),
            ages={band: age.get(f"band_{number}", 0) for number, band in enumerate(AGE_BANDS)},
            median_days_to_fix=fix.get("median"),
            fixed_on_time=on_time,
            fixed_late=late,
            on_time_share=on_time / due if (due := on_time + late + overdue) else None,
        )

    return Progress(summarize(None), {each: summarize(each) for each in SEVERITIES}, history.days)


async def read_days_and_standings(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, days: int
) -> tuple[list[ProgressDay], list[Standing]]:
    """Return the `days` of `read_progress`, and `read_standings` for its default period, more cheaply."""
    project_ids = await _list_project_ids(conn, workspace_id)
    async with _open_counted(conn, workspace_id, filters) as findings:
        history = await _read_history(conn, workspace_id, findings, days)
        return history.days, await _read_standings(conn, workspace_id, findings, project_ids, DEFAULT_DAYS)


async def _read_history(conn: Connection, workspace_id: UUID, findings: Subquery, days: int) -> _History:
    today: date = await query.fetch_value(conn, select(TODAY))
    dates = [today - timedelta(days=age) for age in reversed(range(days))]

    before: Counter[str] = Counter()
    changes: Counter[tuple[date, str, str]] = Counter()
    for change in await _read_changes(conn, workspace_id, findings):
        if change.day < dates[0]:
            before[change.severity] += change.effects["open"]
        else:
            day = min(change.day, today)
            changes.update({(day, name, change.severity): n for name, n in change.effects.items()})

    series, running = [], {each: before[each] for each in SEVERITIES}
    for day in dates:
        running = {each: running[each] + changes[day, "open", each] for each in SEVERITIES}
        opened = {each: changes[day, "new", each] + changes[day, "reopened", each] for each in SEVERITIES}
        series.append(
            ProgressDay(day, running, opened, {each: changes[day, "fixed", each] for each in SEVERITIES})
        )
    return _History(before, changes, series)


async def read_standings(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, days: int = DEFAULT_DAYS
) -> list[Standing]:
    """Compare the projects that have ever had a matching finding, the most overdue first.

    The filters must be resolved. As for `read_progress`, their status is ignored and the cost is linear.
    """
    project_ids = await _list_project_ids(conn, workspace_id)
    async with _open_counted(conn, workspace_id, filters) as findings:
        return await _read_standings(conn, workspace_id, findings, project_ids, days)


async def _list_project_ids(conn: Connection, workspace_id: UUID) -> list[UUID]:
    """Return the projects that the caller may see. Call it outside `_open_counted`."""
    statement = select(projects.c.id).filter_by(workspace_id=workspace_id, deleted_at=None)
    return await query.fetch_values(conn, statement)


async def _read_standings(
    conn: Connection, workspace_id: UUID, findings: Subquery, project_ids: Sequence[UUID], days: int
) -> list[Standing]:
    f = findings.c
    t = _HISTORY
    place = finding_locations.c
    # Both have one row per finding and project at most, so that the totals need no DISTINCT.
    owners = (
        select(place.finding_id, project_assets.c.project_id)
        .add_columns(func.max(place.status).filter(place.status == "open").label("status"))
        .where(place.workspace_id == workspace_id, project_assets.c.workspace_id == workspace_id)
        .where(place.asset_id == project_assets.c.asset_id)
        .where(query.any_of(project_assets.c.project_id, project_ids))
        .group_by(place.finding_id, project_assets.c.project_id)
        .subquery()
    )
    is_late = _utc_day(t.created_at) > t.due_on
    endings = (
        select(
            t.finding_id,
            func.count().filter(~is_late).label("on_time"),
            func.count().filter(is_late).label("late"),
        )
        .where(t.workspace_id == workspace_id, t.due_on.is_not(None), _ENDING.is_not(None))
        .where(TODAY - _utc_day(t.created_at) < days)
        .group_by(t.finding_id)
        .subquery()
    )
    applies = (owners.c.finding_id == f.id) & func.runlane_location_applies(owners.c.status, f.status)
    rows = findings.outerjoin(endings, endings.c.finding_id == f.id).outerjoin(owners, applies)
    statement = (
        select(
            owners.c.project_id.label("id"),
            select(projects.c.name).where(projects.c.id == owners.c.project_id).label("name"),
            func.count().filter(f.status.in_(OPEN_STATUSES)).label("open"),
            func.count().filter(f.overdue).label("overdue"),
            cast(func.coalesce(func.sum(endings.c.on_time), 0), Integer).label("fixed_on_time"),
            cast(func.coalesce(func.sum(endings.c.late), 0), Integer).label("fixed_late"),
        )
        .select_from(rows)
        .group_by(owners.c.project_id)
    )
    await conn.execute("SET LOCAL plan_cache_mode = force_custom_plan")  # A generic plan takes twice as long.
    found = await query.fetch_all(conn, statement, Standing)
    return sorted(found, key=lambda row: (not row.id, -row.overdue, -row.open, row.name))


async def _read_changes(
    conn: Connection, workspace_id: UUID, findings: Subquery, since: datetime | None = None
) -> list[_Change]:
    """Count the new findings and the changes of status, by day."""
    t = _HISTORY
    changed = select(t.created_at, findings.c.severity, t.previous_status, t.status, _ENDING.label("ending"))
    changed = changed.where(
        t.workspace_id == workspace_id, t.finding_id == findings.c.id, t.status.is_not(None)
    )
    new = select(findings.c.first_seen, findings.c.severity)

    async def count_by_day(changes: Select[Any]) -> list[Record]:
        at, *others = changes.subquery().c
        # Cheaper than converting each row's time zone.
        midnight = func.date_bin(query.inline("1 day"), at, query.inline("epoch"))
        counts = select(_utc_day(midnight).label("day"), *others, func.count().label("count"))
        return await query.fetch_records(
            conn, counts.where(at >= since if since else true()).group_by(midnight, *others)
        )

    return [
        *(_Change(**row) for row in await count_by_day(changed)),
        *(
            _Change(**row, previous_status=None, status="open", ending=None)
            for row in await count_by_day(new)
        ),
    ]


async def _read_ages(conn: Connection, findings: Subquery) -> dict[str | None, dict[str, Any]]:
    age = _days_between(
        func.coalesce(findings.c.reopened_at, findings.c.first_seen), func.statement_timestamp()
    )
    is_open = findings.c.status.in_(OPEN_STATUSES)
    rows = (
        select(*findings.c["severity", "overdue", "postponed"], age.label("days")).where(is_open).subquery()
    )
    bands = {
        f"band_{number}": (rows.c.days >= low) & (rows.c.days < high)
        for number, (low, high) in enumerate(AGE_BANDS.values())
    }
    return await _aggregate(conn, rows, overdue=rows.c.overdue, postponed=rows.c.postponed, **bands)


async def _read_fixes(
    conn: Connection, workspace_id: UUID, findings: Subquery, since: date
) -> dict[str | None, dict[str, Any]]:
    t = _HISTORY
    days = case((t.status == FindingStatus.RESOLVED, _days_between(t.opened_at, t.created_at)))
    rows = (
        select(findings.c.severity, days.label("days"))
        .add_columns((_utc_day(t.created_at) > t.due_on).label("is_late"))
        .where(t.workspace_id == workspace_id, t.finding_id == findings.c.id, _ENDING.is_not(None))
        .where(t.created_at >= datetime.combine(since, time.min, UTC))
        .subquery()
    )
    return await _aggregate(conn, rows, on_time=rows.c.is_late.is_(False), late=rows.c.is_late.is_(True))


async def _aggregate(
    conn: Connection, rows: Subquery, **conditions: query.Condition
) -> dict[str | None, dict[str, Any]]:
    """Return the `median` of `rows.days` and a count per condition, by severity and under None for all."""
    median = func.percentile_cont(0.5).within_group(rows.c.days).label("median")
    counts = (func.count().filter(condition).label(name) for name, condition in conditions.items())
    statement = select(rows.c.severity, median, *counts).group_by(func.rollup(rows.c.severity))
    return {row["severity"]: dict(row) for row in await query.fetch_records(conn, statement)}


def _utc_day(moment: ColumnElement[datetime]) -> ColumnElement[date]:
    return cast(func.timezone(query.inline("UTC"), moment), Date)


def _days_between(start: ColumnElement[Any], end: ColumnElement[Any]) -> ColumnElement[Any]:
    return func.greatest(cast(extract("epoch", end - start), Float), 0.0) / 86_400.0
