"""Progress on findings: open findings over time, their age, and how fast they are fixed.

The figures come from `finding_transitions`, which triggers fill and no sweep prunes. They cover the findings
that match a filter now, each with its current severity. Days are in UTC, as due dates are.
"""

from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, Date, Float, Subquery, cast, extract, func, select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import finding_transitions, vulnerabilities
from runlane.inventory.queries import InventoryFilter, resolve_filter, select_findings
from runlane.inventory.triage import OPEN_STATUSES, TODAY, is_counted, is_overdue
from runlane.scanning.tools.records import RecordSeverity

DEFAULT_DAYS: Final = 30
AGE_BANDS: Final = {
    "Under 7 days": (0, 7),
    "7 to 29 days": (7, 30),
    "30 to 89 days": (30, 90),
    "90 days or more": (90, float("inf")),
}
_SEVERITIES: Final = [severity.value for severity in reversed(RecordSeverity)]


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
    """A period's figures. `open` is `open_before + new + reopened - fixed - dismissed`."""

    open_before: int
    new: int
    reopened: int
    """Open again for any reason, such as a regression or the end of an acceptance."""
    fixed: int
    """Fixes that a scan or retest has verified."""
    dismissed: int
    """No longer open, without a verified fix: triaged, or unreachable."""
    open: int
    overdue: int
    median_age_days: float | None
    ages: dict[str, int]
    """Open findings by the time since they were first seen, or seen again after a verified fix."""
    median_days_to_fix: float | None
    """The median age at which a fix was verified."""
    fixed_on_time: int
    fixed_late: int
    on_time_share: float | None
    """From 0 to 1: `fixed_on_time` out of those, `fixed_late` and `overdue`. Null if there are none."""


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress over a period that ends now. `possible` exposures are not counted."""

    total: ProgressFigures
    severities: dict[str, ProgressFigures]
    days: list[ProgressDay]


@dataclass(frozen=True, slots=True)
class _Change:
    day: date
    severity: str
    is_new: bool
    was_open: bool
    is_open: bool
    is_fix: bool
    count: int

    @property
    def effects(self) -> dict[str, int]:
        """Return what the change adds to each figure."""
        effects = {"open": (self.is_open - self.was_open) * self.count}
        if self.is_fix:
            # An unreachable finding was not counted as open. Its fix shows that it had come back.
            return effects | {"fixed": self.count, "reopened": 0 if self.was_open else self.count}
        if self.is_open != self.was_open:
            effects["new" if self.is_new else "reopened" if self.is_open else "dismissed"] = self.count
        return effects


async def read_progress(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, days: int = DEFAULT_DAYS
) -> Progress:
    """Compute the progress of the last `days` days, including today. The status filter is ignored.

    The time that this takes grows with the number of matching findings, open or not.

    Raises:
        NotFound: A project, target or assignee of the filter does not exist.
    """
    filters, v = await resolve_filter(conn, workspace_id, filters.without("status")), vulnerabilities.c
    columns = (v.id, v.status, v.effective_severity.label("severity"))
    matching = select_findings(workspace_id, filters, *columns, is_overdue(vulnerabilities).label("overdue"))
    findings = matching.where(is_counted(vulnerabilities)).subquery()
    today: date = await query.fetch_value(conn, select(TODAY))
    dates = [today - timedelta(days=age) for age in reversed(range(days))]

    before: Counter[str] = Counter()
    changes: Counter[tuple[date, str, str]] = Counter()
    for change in await _read_changes(conn, workspace_id, findings, dates):
        if change.day < dates[0]:
            before[change.severity] += change.effects["open"]
        else:
            changes.update({(change.day, name, change.severity): n for name, n in change.effects.items()})

    series, running = [], {each: before[each] for each in _SEVERITIES}
    for day in dates:
        running = {each: running[each] + changes[day, "open", each] for each in _SEVERITIES}
        opened = {each: changes[day, "new", each] + changes[day, "reopened", each] for each in _SEVERITIES}
        series.append(
            ProgressDay(day, running, opened, {each: changes[day, "fixed", each] for each in _SEVERITIES})
        )
    ages = await _read_ages(conn, workspace_id, findings)
    fixes = await _read_fixes(conn, workspace_id, findings, dates[0])

    def summarize(severity: str | None) -> ProgressFigures:
        chosen = [severity] if severity else _SEVERITIES
        age, fix = ages.get(severity, {}), fixes.get(severity, {})
        on_time, late, overdue = fix.get("on_time", 0), fix.get("late", 0), age.get("overdue", 0)
        return ProgressFigures(
            open_before=sum(before[each] for each in chosen),
            **{
                name: sum(changes[day, name, each] for day in dates for each in chosen)
                for name in ("new", "reopened", "fixed", "dismissed")
            },
            open=sum(running[each] for each in chosen),
            overdue=overdue,
            median_age_days=age.get("median"),
            ages={band: age.get(f"band_{number}", 0) for number, band in enumerate(AGE_BANDS)},
            median_days_to_fix=fix.get("median"),
            fixed_on_time=on_time,
            fixed_late=late,
            on_time_share=on_time / due if (due := on_time + late + overdue) else None,
        )

    return Progress(summarize(None), {each: summarize(each) for each in _SEVERITIES}, series)


async def _read_changes(
    conn: Connection, workspace_id: UUID, findings: Subquery, dates: list[date]
) -> list[_Change]:
    """Count all transitions. Those before the period are dated the day before it."""
    t = finding_transitions.c
    day = func.least(func.greatest(_utc_day(t.changed_at), dates[0] - timedelta(days=1)), dates[-1])
    rows = (
        select(day.label("day"), findings.c.severity, t.is_fix)
        .add_columns(
            t.previous_status.is_(None).label("is_new"), t.status.in_(OPEN_STATUSES).label("is_open")
        )
        .add_columns(t.previous_status.in_(OPEN_STATUSES).is_(True).label("was_open"))
        .where(t.workspace_id == workspace_id, t.finding_id == findings.c.id)
        .subquery()
    )
    return await query.fetch_all(conn, select(rows, func.count().label("count")).group_by(*rows.c), _Change)


async def _read_ages(
    conn: Connection, workspace_id: UUID, findings: Subquery
) -> dict[str | None, dict[str, Any]]:
    t = finding_transitions.c
    detected_at = select(func.max(t.detected_at)).filter_by(
        workspace_id=workspace_id, finding_id=findings.c.id
    )
    age = _days_between(detected_at.scalar_subquery(), func.statement_timestamp())
    is_open = findings.c.status.in_(OPEN_STATUSES)
    # The hint keeps PostgreSQL from repeating the subquery for each aggregate.
    rows = (
        select(*findings.c["severity", "overdue"], age.label("days"))
        .where(is_open)
        .suffix_with(AS_LOOKUP)
        .subquery()
    )
    bands = {
        f"band_{number}": (rows.c.days >= low) & (rows.c.days < high)
        for number, (low, high) in enumerate(AGE_BANDS.values())
    }
    return await _aggregate(conn, rows, overdue=rows.c.overdue, **bands)


async def _read_fixes(
    conn: Connection, workspace_id: UUID, findings: Subquery, since: date
) -> dict[str | None, dict[str, Any]]:
    t = finding_transitions.c
    rows = (
        select(findings.c.severity, _days_between(t.detected_at, t.changed_at).label("days"))
        .add_columns((_utc_day(t.changed_at) > t.due_on).label("is_late"))
        .where(t.workspace_id == workspace_id, t.finding_id == findings.c.id, t.is_fix)
        .where(t.changed_at >= datetime.combine(since, time.min, UTC))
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
