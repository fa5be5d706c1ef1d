"""Counts of a workspace's runs: over time, by the cause of their failure, and those that need a person."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise
from typing import Final
from uuid import UUID

from sqlalchemy import case, func, select
from sqlalchemy.dialects.postgresql import aggregate_order_by

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import job_histories
from runlane.inventory.scopes import Scope
from runlane.registry.inspection.listing import count_runs
from runlane.registry.inspection.queries import ERROR_TYPE, RunFilter, resolve_filter, select_runs
from runlane.registry.inspection.waits import Wait
from runlane.registry.lifecycle.states import RunStatus

RECENT_DAYS: Final = 7
MIN_INTERVALS: Final = 24
MAX_INTERVALS: Final = 60
MAX_CAUSES: Final = 1_000
SAMPLE_SIZE: Final = 20

_WIDTHS: Final = (
    *(timedelta(minutes=each) for each in (1, 5, 15)),
    *(timedelta(hours=each) for each in (1, 3, 6, 12)),
    *(timedelta(days=each) for each in (1, 7, 28, 364)),
)
"""Each divides all later ones, so counts for narrow intervals add up to those for wide ones."""


@dataclass(frozen=True, slots=True)
class Interval:
    """The runs that were created from `since` until just before `until`, by their present status."""

    since: datetime
    until: datetime
    counts: Mapping[str, int]


@read_model
class FailureCause:
    """The failed runs that have the same step and error type."""

    failed_step: str | None = described("Null if no step is the cause, or if it is unknown.")
    error_type: str = described("An exception's class, a code such as `timed_out`, or `unknown`.")
    runs: int
    last_failed_at: datetime


@read_model
class FailureCounts:
    """Failed runs, counted by their cause."""

    items: list[FailureCause] = described(f"The commonest first, and at most {MAX_CAUSES:,}.")
    runs: int = described("The number of failed runs, including those of any further causes.")


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """The failed runs of one workflow that have the same step and error type."""

    workflow: str
    failed_step: str | None
    error_type: str
    runs: int
    latest_ids: list[UUID]
    """At most `SAMPLE_SIZE` of the runs."""


@dataclass(frozen=True, slots=True)
class AttentionCounts:
    """The numbers of runs that need a person. A run can need one for several reasons."""

    owing_undo: int
    with_unknown_pivot: int
    with_unread: int
    awaiting_approval: int
    blocked: int
    failed: int
    """Those of the last `RECENT_DAYS` days that were not rerun."""


def get_recent_start() -> datetime:
    """Return the start of the last `RECENT_DAYS` days. It is a whole minute, as a filter shows it."""
    return datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(days=RECENT_DAYS)


def select_recent_failures(filters: RunFilter) -> RunFilter:
    """Narrow a filter to the runs that failed in the last `RECENT_DAYS` days and were not rerun."""
    return replace(filters, status=[RunStatus.FAILED], failed_since=get_recent_start(), was_rerun=False)


async def count_failures(conn: Connection, workspace_id: UUID, filters: RunFilter) -> FailureCounts:
    """Count the failed runs among the matching ones by their step and error type."""
    run = job_histories.c
    matches = select_runs(workspace_id, await resolve_filter(conn, workspace_id, filters))
    statement = (
        matches.with_only_columns(
            run.failed_step,
            ERROR_TYPE.label("error_type"),
            func.count().label("runs"),
            func.max(run.closed_at).label("last_failed_at"),
            func.sum(func.count()).over().label("total"),
        )
        .where(run.status == RunStatus.FAILED)
        .group_by(run.failed_step, run.error_type)
        .order_by(func.count().desc(), run.error_type, run.failed_step)
    )
    rows = await query.fetch_records(conn, statement.limit(MAX_CAUSES))
    return FailureCounts(
        [query.to_row(row, FailureCause) for row in rows], int(rows[0]["total"]) if rows else 0
    )


async def group_failures(
    conn: Connection, workspace_id: UUID, filters: RunFilter, limit: int
) -> list[FailureGroup]:
    """Count the failed runs among the matching ones by workflow, step and error type, the commonest first."""
    run = job_histories.c
    matches = select_runs(workspace_id, await resolve_filter(conn, workspace_id, filters))
    failed = (
        matches.where(run.status == RunStatus.FAILED)
        .with_only_columns(
            run.definition["name"].astext.label("workflow"),
            run.failed_step,
            ERROR_TYPE.label("error_type"),
            run.id,
        )
        .subquery()
    )
    keys = failed.c["workflow", "failed_step", "error_type"]
    latest = func.array_agg(aggregate_order_by(failed.c.id, failed.c.id.desc()))[1:SAMPLE_SIZE]
    statement = select(*keys, func.count().label("runs"), latest.label("latest_ids")).group_by(*keys)
    return await query.fetch_all(
        conn, statement.order_by(func.count().desc(), *keys).limit(limit), FailureGroup
    )


async def count_needing_attention(conn: Connection, workspace_id: UUID, scope: Scope) -> AttentionCounts:
    runs = await resolve_filter(conn, workspace_id, RunFilter(scope=scope))
    return AttentionCounts(
        owing_undo=await count_runs(conn, workspace_id, replace(runs, owes_undo=True)),
        with_unknown_pivot=await count_runs(conn, workspace_id, replace(runs, has_unknown_pivot=True)),
        with_unread=await count_runs(conn, workspace_id, replace(runs, has_unread=True)),
        awaiting_approval=await count_runs(conn, workspace_id, replace(runs, waits_for=[Wait.APPROVAL])),
        blocked=await count_runs(conn, workspace_id, replace(runs, waits_for=[Wait.REPAIR])),
        failed=await count_runs(conn, workspace_id, select_recent_failures(runs)),
    )


async def count_over_time(
    conn: Connection, workspace_id: UUID, filters: RunFilter, zone: tzinfo = UTC
) -> list[Interval]:
    """Count all matching runs in consecutive intervals of equal width, oldest first.

    The intervals reach from the first match until the filter's `until`, or until now. Their width is chosen
    so that there are about `MAX_INTERVALS` at most. Days begin at midnight, by the present offset of `zone`.

    Returns:
        An empty list if no run matches.
    """
    now = datetime.now(UTC)
    end = min(filters.until or now, now)
    origin = datetime(2001, 1, 1, tzinfo=UTC) - (now.astimezone(zone).utcoffset() or timedelta())  # A Monday.
    rows = await _count_by_age(conn, workspace_id, filters, end, origin)
    if not rows:
        return []
    first = min(start for start, _, _ in rows)
    width = next((each for each in _WIDTHS if first >= _get_limit(each, end, origin)), _WIDTHS[-1])
    counts: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for start, status, count in rows:
        counts[(start - origin) // width][status] += count
    last = max((end - timedelta.resolution - origin) // width, *counts)
    padded = last - MIN_INTERVALS + 1
    if filters.since:
        padded = max(padded, (filters.since - origin) // width)
    intervals = []
    for number in range(min(padded, *counts), last + 1):
        since, until = origin + number * width, origin + (number + 1) * width
        since, until = max(since, filters.since or since), min(until, filters.until or until)
        intervals.append(Interval(since, until, counts[number]))
    return intervals


def add_up(intervals: Sequence[Interval]) -> Counter[str]:
    """Return the number of runs in each status."""
    return sum((Counter(each.counts) for each in intervals), Counter())


def _get_limit(width: timedelta, end: datetime, origin: datetime) -> datetime:
    """Return the earliest time that intervals of this width can show."""
    return origin + ((end - origin) // width - MAX_INTERVALS) * width


async def _count_by_age(
    conn: Connection, workspace_id: UUID, filters: RunFilter, end: datetime, origin: datetime
) -> list[tuple[datetime, str, int]]:
    """Count in intervals that are wider for older runs, so one pass suffices whichever run is the oldest."""
    run = job_histories.c
    if filters.until and end < origin:  # No run is that old, and the limits below could precede year 1.
        return []
    oldest = select(func.min(run.created_at)).where(run.workspace_id == workspace_id)
    earliest = filters.since or await query.fetch_value(conn, oldest) or end
    limits = [(_get_limit(narrower, end, origin), wider) for narrower, wider in pairwise(_WIDTHS)]
    # Most runs are old, so testing the oldest limit first saves comparisons.
    widths = [(run.created_at < limit, wider) for limit, wider in reversed(limits) if limit > earliest]
    start = func.date_bin(case(*widths, else_=_WIDTHS[0]) if widths else _WIDTHS[0], run.created_at, origin)
    filters = await resolve_filter(conn, workspace_id, filters)
    if filters.search_plan:
        # A merge join reads every run through an index. That, or a generic plan, costs about a third more.
        await conn.execute("SET LOCAL enable_mergejoin = off; SET LOCAL plan_cache_mode = force_custom_plan")
    matches = select_runs(workspace_id, filters)
    # The hint hides the statistics of `created_at`. The planner would expect a group for each run, and sort.
    runs = matches.with_only_columns(start.label("start"), run.status).suffix_with(AS_LOOKUP).subquery()
    rows = await query.fetch_records(conn, select(*runs.c, func.count()).group_by(*runs.c))
    return [(row[0], row[1], row[2]) for row in rows]
