# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Blackout windows: periods in which a workspace, target, tag or internal network is not scanned.

Each job is checked before it is sent to a worker, and again when the worker claims it. If a window applies,
the job is postponed until the window ends. For jobs that are already running when a window begins, see
`runlane.registry.jobs.preemption`.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, time
from typing import Final
from uuid import UUID

from sqlalchemy import bindparam, delete, func, select
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.containment import job_targets_sql
from runlane.db.crud import Quota, require_found
from runlane.db.tables import blackout_windows, job_histories, targets
from runlane.inventory.targets.networks import pin_network
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.policies.blackout_windows import (
    BlackoutPolicy,
    OneOffPeriod,
    WeeklyPeriod,
    check_window,
    open_until,
)

QUOTA: Final = Quota("blackout", blackout_windows, 100)


@dataclass(frozen=True, slots=True)
class NewWindow:
    """A request to create a blackout window.

    If no target, tag or network is given, it covers the whole workspace. Networks are given by name or id.
    """

    workspace_id: UUID
    period: WeeklyPeriod | OneOffPeriod
    target_id: UUID | None = None
    tag: str | None = None
    policy: BlackoutPolicy = BlackoutPolicy.FINISH
    network: str | None = None


@dataclass(frozen=True, slots=True)
class BlackoutRow:
    """A stored blackout window, which either occurs once or repeats weekly."""

    id: UUID
    target_id: UUID | None
    tag: str | None
    network_id: UUID | None
    policy: BlackoutPolicy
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
    """A blackout window that is in effect now."""

    until: datetime
    target_id: UUID | None
    tag: str | None
    network_id: UUID | None
    policy: BlackoutPolicy
    reason: str | None

    @property
    def scope(self) -> tuple[UUID | None, str | None, UUID | None]:
        """The `(target id, tag, network id)` to which this blackout window applies.

        All three are None if it applies to the whole workspace.
        """
        return self.target_id, self.tag, self.network_id

    @property
    def text(self) -> str:
        """The message that tells users that their jobs are waiting for this blackout window to end."""
        suffix = f": {self.reason}" if self.reason else ""
        return f"blackout until {self.until:%Y-%m-%d %H:%M:%S} UTC{suffix}"


_NOW: Final = select(func.statement_timestamp())
_LIST: Final = select(blackout_windows).filter_by(workspace_id=bindparam("workspace")).order_by("id")
# The lock makes a concurrent delete wait, so that it sees and releases the jobs deferred meanwhile.
_LOCK: Final = _LIST.with_for_update(read=True, key_share=True)


def covers_sql(job: str, *, first: int) -> str:
    """Build a SQL condition for whether a blackout window applies to a job.

    `job` is the alias of the jobs table. The query must pass the window's target, tag and network as
    three consecutive parameters. For example, with `first=3` they are `$3` to `$5`.
    """
    target, tag, network = (f"${first + number}" for number in range(3))
    return f"""(num_nonnulls({target}::uuid, {tag}::text, {network}::uuid) = 0
  OR {job}.network_id = {network}
  OR {network}::uuid IS NULL AND EXISTS (
    SELECT FROM targets t
    WHERE t.workspace_id = {job}.workspace_id AND t.id = ANY (ARRAY{job_targets_sql(job)})
      AND (t.id = {target} OR t.tags @> ARRAY[{tag}::text])))"""


_OPEN: Final = f"jobs.{LIVE_JOB} AND jobs.status = {PENDING}"
_COVERED: Final = covers_sql("jobs", first=2)


def _defer_sql(condition: str) -> str:
    return f"""
UPDATE jobs SET due_at = $1, dispatch_id = NULL
WHERE id = ANY(ARRAY(
  SELECT id FROM jobs WHERE {condition} AND {_OPEN} AND due_at < $1 AND {_COVERED}
  FOR UPDATE SKIP LOCKED
))
"""


_DEFER_STEP: Final = _defer_sql("run_id = $5 AND step_id = $6 AND dispatch_id IS NULL")
_DEFER_DISPATCHED: Final = _defer_sql("dispatch_id = $5")

# Ordered to use `jobs_dispatchable`; otherwise the planner scans finished jobs.
_IS_DEFERRED: Final = f"""
SELECT (SELECT id FROM jobs
        WHERE run_id = $5 AND step_id = $6 AND dispatch_id IS NULL AND {_OPEN} AND due_at = $1 AND {_COVERED}
        ORDER BY priority, created_at, id LIMIT 1) IS NOT NULL
"""

# Also releases jobs whose target has since lost the tag. A job that another window covers
# until the same time is deferred again at its next dispatch.
_RELEASE: Final = f"""
UPDATE jobs SET due_at = clock_timestamp()
WHERE workspace_id = $2 AND dispatch_id IS NULL AND {_OPEN} AND due_at = $1
"""


async def create_window(conn: Connection, request: NewWindow, audit: AuditContext) -> BlackoutRow:
    """Create a blackout window, and nudge the workspace's unfinished runs to obey it.

    Raises:
        Invalid: `blackout.order` if it does not end after it starts; `blackout.weekdays`;
            `blackout.time_zone`; `blackout.scope` if more than one scope is set.
        NotFound: `target.not_found`, `network.not_found`.
        Conflict: `blackout.too_many`.
    """
    workspace_id, target_id = request.workspace_id, request.target_id
    check_window(request.period)
    if sum(scope is not None for scope in (target_id, request.tag, request.network)) > 1:
        detail = "Set at most one of `target_id`, `tag` and `network`."
        raise Invalid(detail, code="blackout.scope", fields={"target_id": detail})
    network_id = None if request.network is None else await pin_network(conn, workspace_id, request.network)
    if target_id:
        target = select(targets.c.id).filter_by(workspace_id=workspace_id, id=target_id, deleted_at=None)
        require_found(await query.fetch_value(conn, target), "target", target_id)
    await QUOTA.reserve(conn, workspace_id)
    statement = (
        insert(blackout_windows)
        .values(workspace_id=workspace_id, target_id=target_id, network_id=network_id, tag=request.tag)
        .values(policy=request.policy, **asdict(request.period))
        .values(reason=audit.clean_reason, created_by=audit.name)
    )
    window = await query.fetch_one(conn, statement.returning(blackout_windows), BlackoutRow)
    await _announce_change(conn, workspace_id, window.id, audit, AuditAction.BLACKOUT)
    return window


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
    return query.to_row(row, BlackoutRow)


async def list_windows(conn: Connection, workspace_id: UUID) -> list[BlackoutRow]:
    return await query.fetch_all(conn, _LIST, BlackoutRow, workspace=workspace_id)


async def list_open_windows(
    conn: Connection, workspace_id: UUID, *, lock: bool = False
) -> Sequence[OpenWindow]:
    """Return the blackout windows in effect now, starting with the one that ends last.

    Set `lock` to lock the windows' rows if you will postpone jobs because of them. To avoid a deadlock with
    `delete_window`, lock the windows before any run.
    """
    rows = await query.fetch_records(conn, _LOCK if lock else _LIST, workspace=workspace_id)
    if not rows:
        return ()
    now = await query.fetch_value(conn, _NOW)
    windows = []
    for row in rows:
        if until := open_until(_to_period(row), now):
            scope = (row["target_id"], row["tag"], row["network_id"])
            windows.append(OpenWindow(until, *scope, BlackoutPolicy(row["policy"]), row["reason"]))
    return sorted(windows, key=lambda window: window.until, reverse=True)


async def defer_step_jobs(conn: Connection, workspace_id: UUID, run_id: UUID, step_id: str) -> Sequence[str]:
    """Postpone the jobs of a step that fall under a blackout window, until it ends.

    Returns one user-facing message for each window that is delaying the step's jobs.
    """
    # Uses the index jobs_live.
    reasons = []
    for window in await list_open_windows(conn, workspace_id, lock=True):
        args = (window.until, *window.scope, run_id, step_id)
        await conn.execute(_DEFER_STEP, *args)
        if await conn.fetchval(_IS_DEFERRED, *args):
            reasons.append(window.text)
    return reasons


async def defer_dispatched_jobs(conn: Connection, workspace_id: UUID, dispatch_id: UUID) -> None:
    """Postpone the jobs of a batch that fall under a blackout window now in effect.

    The postponed jobs are removed from the batch.
    """
    # Uses the index jobs_dispatched.
    for window in await list_open_windows(conn, workspace_id, lock=True):
        await conn.execute(_DEFER_DISPATCHED, window.until, *window.scope, dispatch_id)


def _to_period(row: Record) -> WeeklyPeriod | OneOffPeriod:
    if row["weekdays"] is None:
        return OneOffPeriod(row["starts_at"], row["ends_at"])
    return WeeklyPeriod(row["weekdays"], row["begins"], row["ends"], row["time_zone"])


async def _announce_change(
    conn: Connection, workspace_id: UUID, window_id: UUID, audit: AuditContext, action: AuditAction
) -> None:
    """Audit a change to a blackout window, and nudge unfinished runs to apply it."""
    open_runs = select(job_histories.c.id).filter_by(workspace_id=workspace_id, closed_at=None).order_by("id")
    if run_ids := await query.fetch_values(conn, open_runs):
        await commands.nudge_runs(conn, run_ids)
    await record_audit(conn, audit, AuditEntry(action, workspace_id, names.blackout_subject(window_id)))
