# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Blackout windows: periods in which the hosts of a scope are not scanned.

Each job is checked before it is sent to a worker, and again when the worker claims it. If a window applies,
the job is postponed until the window ends. Jobs that are already running when a window begins finish.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime, time, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import bindparam, delete, func, select
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import Quota, require_found
from runlane.db.tables import blackout_windows, pauses
from runlane.inventory.scopes import Scope
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.policies import coverage
from runlane.registry.policies.blackout_windows import (
    OneOffPeriod,
    WeeklyPeriod,
    check_window,
    open_until,
)

QUOTA: Final = Quota("blackout", blackout_windows, 100)

PAUSE_WINDOW: Final = timedelta(hours=6)
"""A pause with a scope acts as consecutive windows of this length. Each compares the jobs with it again."""


@dataclass(frozen=True, slots=True)
class NewWindow:
    """A request to create a blackout window. Without a scope and a network, it covers the whole workspace."""

    workspace_id: UUID
    period: WeeklyPeriod | OneOffPeriod
    scope: Scope = field(default_factory=Scope)
    network: str | None = None
    """The name or ID of the internal network that the window is confined to."""


@dataclass(frozen=True, slots=True)
class BlackoutRow(coverage.PolicyRow):
    """A stored blackout window, which either occurs once or repeats weekly."""

    starts_at: datetime | None
    ends_at: datetime | None
    weekdays: list[int] | None
    begins: time | None
    ends: time | None
    time_zone: str | None
    reason: str | None
    created_by: str | None
    created_at: datetime


@dataclass(frozen=True, slots=True)
class OpenWindow:
    """A blackout window, or a pause with a scope, that is in effect now."""

    until: datetime
    scope: object
    """As it is stored."""
    network_id: UUID | None
    text: str
    """The message that tells users what their jobs are waiting for."""
    is_pause: bool = False


_NOW: Final = select(func.statement_timestamp())
_LIST: Final = select(blackout_windows).filter_by(workspace_id=bindparam("workspace")).order_by("id")
# The lock makes a concurrent delete wait, so that it sees and releases the jobs deferred meanwhile.
_LOCK: Final = _LIST.with_for_update(read=True, key_share=True)
_PAUSES: Final = (
    select(pauses)
    .filter_by(workspace_id=bindparam("workspace"), resumed_at=None)
    .where(pauses.c.scope != {})
    .order_by("id")
)
_LOCK_PAUSES: Final = _PAUSES.with_for_update(read=True)


def exists_sql(workspace: str) -> str:
    """Build a SQL condition for whether `list_open_windows` may find anything in a workspace."""
    return f"""(EXISTS (SELECT FROM blackout_windows b WHERE b.workspace_id = {workspace}) OR EXISTS (
  SELECT FROM pauses p WHERE p.workspace_id = {workspace} AND p.resumed_at IS NULL AND p.scope <> '{{}}'))"""


_OPEN: Final = f"jobs.{LIVE_JOB} AND jobs.status = {PENDING}"
_COVERED: Final = coverage.covers_sql("jobs", "$scope::jsonb", "$network_id::uuid")


def _defer_sql(condition: str) -> str:
    return f"""
UPDATE jobs SET due_at = $until, dispatch_id = NULL
WHERE id = ANY(ARRAY(
  SELECT id FROM jobs WHERE {condition} AND {_OPEN} AND due_at < $until AND {_COVERED}
  FOR UPDATE SKIP LOCKED
))
"""


_DEFER_STEP: Final = _defer_sql("run_id = $run_id AND step_id = $step_id AND dispatch_id IS NULL")
_DEFER_DISPATCHED: Final = _defer_sql("dispatch_id = $dispatch_id")

# Ordered to use `jobs_dispatchable`; otherwise the planner scans finished jobs.
_IS_DEFERRED: Final = f"""
SELECT (SELECT id FROM jobs
        WHERE run_id = $run_id AND step_id = $step_id AND dispatch_id IS NULL AND {_OPEN} AND due_at = $until
          AND {_COVERED}
        ORDER BY priority, created_at, id LIMIT 1) IS NOT NULL
"""

# Also releases jobs whose host has since left the scope. A job that another window covers
# until the same time is deferred again at its next dispatch.
_RELEASE: Final = f"""
UPDATE jobs SET due_at = clock_timestamp()
WHERE workspace_id = $2 AND dispatch_id IS NULL AND {_OPEN} AND due_at = $1
"""


async def create_window(conn: Connection, request: NewWindow, audit: AuditContext) -> BlackoutRow:
    """Create a blackout window, and nudge the workspace's unfinished runs to obey it.

    Raises:
        Invalid: `blackout.order` if it does not end after it starts; `blackout.weekdays`;
            `blackout.time_zone`.
        NotFound: The errors of `resolve_coverage`.
        Conflict: `blackout.too_many`.
    """
    workspace_id = request.workspace_id
    check_window(request.period)
    scope, network_id = await coverage.resolve_coverage(conn, workspace_id, request.scope, request.network)
    await QUOTA.reserve(conn, workspace_id)
    statement = (
        insert(blackout_windows)
        .values(workspace_id=workspace_id, scope=scope.as_json(), network_id=network_id)
        .values(**asdict(request.period))
        .values(reason=audit.clean_reason, created_by=audit.name)
    )
    window = await query.fetch_one(conn, statement.returning(blackout_windows), BlackoutRow)
    await _announce_change(conn, workspace_id, window.id, audit, AuditAction.BLACKOUT)
    return await coverage.with_names(conn, window)


async def delete_window(
    conn: Connection, workspace_id: UUID, window_id: UUID, audit: AuditContext
) -> BlackoutRow:
    """Delete a blackout window, and let the jobs that it postponed start now.

    Raises:
        NotFound: `blackout.not_found`.
    """
    statement = delete(blackout_windows).filter_by(workspace_id=workspace_id, id=window_id)
    rows = await query.fetch_records(conn, statement.returning(blackout_windows))
    row = require_found(next(iter(rows), None), "blackout", window_id)
    until = open_until(_to_period(row), await query.fetch_value(conn, _NOW))
    await _announce_change(conn, workspace_id, window_id, audit, AuditAction.BLACKOUT_REMOVE)
    if until is not None:
        await conn.execute(_RELEASE, until, workspace_id)
    return await coverage.with_names(conn, query.to_row(row, BlackoutRow))


async def release_paused_jobs(conn: Connection, workspace_id: UUID, paused_at: datetime) -> None:
    """Let the jobs that a pause postponed start now. The caller has ended it in this transaction."""
    await conn.execute(_RELEASE, _paused_until(paused_at, await query.fetch_value(conn, _NOW)), workspace_id)


async def list_windows(conn: Connection, workspace_id: UUID) -> list[BlackoutRow]:
    rows = await query.fetch_all(conn, _LIST, BlackoutRow, workspace=workspace_id)
    return [await coverage.with_names(conn, row) for row in rows]


async def list_open_windows(
    conn: Connection, workspace_id: UUID, *, lock: bool = False
) -> Sequence[OpenWindow]:
    """Return the blackout windows in effect now, starting with the one that ends last.

    Set `lock` to lock the windows' rows if you will postpone jobs because of them. To avoid a deadlock with
    `delete_window`, lock the windows before any run.
    """
    rows = await query.fetch_records(conn, _LOCK if lock else _LIST, workspace=workspace_id)
    paused = await query.fetch_records(conn, _LOCK_PAUSES if lock else _PAUSES, workspace=workspace_id)
    if not (rows or paused):
        return ()
    now = await query.fetch_value(conn, _NOW)
    windows = []
    for row in rows:
        if until := open_until(_to_period(row), now):
            text = _add_reason(f"blackout until {until:%Y-%m-%d %H:%M:%S} UTC", row)
            windows.append(OpenWindow(until, row["scope"], row["network_id"], text))
    for row in paused:
        until, text = _paused_until(row["created_at"], now), _add_reason("hosts paused", row)
        windows.append(OpenWindow(until, row["scope"], None, text, is_pause=True))
    return sorted(windows, key=lambda window: window.until, reverse=True)


async def defer_step_jobs(
    conn: Connection, workspace_id: UUID, run_id: UUID, step_id: str
) -> list[BlockedReason]:
    """Postpone the jobs of a step that fall under a blackout window, until it ends.

    Returns one reason for each window that is delaying the step's jobs.
    """
    # Uses the index jobs_live.
    reasons = []
    for window in await list_open_windows(conn, workspace_id, lock=True):
        params = asdict(window) | {"run_id": run_id, "step_id": step_id}
        await query.execute(conn, _DEFER_STEP, **params)
        if await query.fetch_value(conn, _IS_DEFERRED, **params):
            code = BlockCode.HOSTS_PAUSED if window.is_pause else BlockCode.BLACKOUT
            reasons.append(BlockedReason(code, step_id, window.text))
    return reasons


async def defer_dispatched_jobs(conn: Connection, workspace_id: UUID, dispatch_id: UUID) -> None:
    """Postpone the jobs of a batch that fall under a blackout window now in effect.

    The postponed jobs are removed from the batch.
    """
    # Uses the index jobs_dispatched.
    for window in await list_open_windows(conn, workspace_id, lock=True):
        await query.execute(conn, _DEFER_DISPATCHED, **asdict(window), dispatch_id=dispatch_id)


def _paused_until(paused_at: datetime, now: datetime) -> datetime:
    return now + PAUSE_WINDOW - (now - paused_at) % PAUSE_WINDOW


def _add_reason(text: str, row: Record) -> str:
    return f"{text}: {row['reason']}" if row["reason"] else text


def _to_period(row: Record) -> WeeklyPeriod | OneOffPeriod:
    if row["weekdays"] is None:
        return OneOffPeriod(row["starts_at"], row["ends_at"])
    return WeeklyPeriod(row["weekdays"], row["begins"], row["ends"], row["time_zone"])


async def _announce_change(
    conn: Connection, workspace_id: UUID, window_id: UUID, audit: AuditContext, action: AuditAction
) -> None:
    """Audit a change to a blackout window, and nudge unfinished scans to apply it."""
    await commands.nudge_scans(conn, workspace_id)
    await record_audit(conn, audit, AuditEntry(action, workspace_id, names.blackout_subject(window_id)))
