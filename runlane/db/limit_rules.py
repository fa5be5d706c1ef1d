"""Set, list and delete job limits. `runlane.db.limits` enforces them during dispatch and claiming."""

from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Uuid, delete, literal, or_, select
from sqlalchemy.dialects.postgresql import insert

from runlane import names
from runlane.db import nudges, query
from runlane.db.acts import Act, Action
from runlane.db.crud import require_found
from runlane.db.guards import status_in
from runlane.db.limits import describe_scope, uses_of_limits
from runlane.db.pool import Connection
from runlane.db.rule_deeds import RuleDeed, tell
from runlane.db.tables import jobs, limit_claims, limits, tools
from runlane.errors import Invalid
from runlane.jobs import JobStatus

MAX_LIMIT: Final = 1_000_000
"""Upper bound for `max_in_progress` and `per_minute`."""


@dataclass(frozen=True, slots=True)
class NewLimit:
    """A cap on concurrent jobs, on claims per minute, or on both.

    Without `workspace_id` it is a platform limit, shared by all workspaces. Without `toolset` it covers every
    tool of the workspace.
    """

    workspace_id: UUID | None
    toolset: str | None
    max_in_progress: int | None
    per_minute: int | None


@dataclass(frozen=True, slots=True)
class LimitRow(NewLimit):
    """A stored limit, unique by workspace and toolset."""

    id: UUID
    created_at: datetime


@dataclass(frozen=True, slots=True)
class LimitWithUsage(LimitRow):
    """A limit with the number of jobs now in progress and of claims in the last minute."""

    in_progress: int
    last_minute: int


_COLUMNS: Final = query.columns(limits, LimitRow)


async def set_limit(conn: Connection, request: NewLimit, act: Act) -> LimitRow:
    """Create a limit or replace its values. Idempotent: only a change is audited.

    Raises:
        Invalid: `limit.empty`, if neither value is set; `toolset.unknown`.
    """
    await _validate(conn, request)
    caps = {"max_in_progress": request.max_in_progress, "per_minute": request.per_minute}
    is_new = query.old(limits.c.id).is_(None)
    is_changed = or_(*(query.old(limits.c[name]).is_distinct_from(limits.c[name]) for name in caps))
    (record,) = await query.fetch_records(
        conn,
        insert(limits)
        .values(workspace_id=request.workspace_id, toolset=request.toolset, **caps)
        .on_conflict_do_update(index_elements=["workspace_id", "toolset"], set_=caps)
        .returning(*_COLUMNS, is_new.label("is_new"), is_changed.label("is_changed")),
    )
    limit = query.to_row(record, LimitRow)
    if record["is_new"]:
        await _count_running_jobs(conn, limit)
    if record["is_changed"]:
        await _announce_change(conn, limit, act, Action.LIMIT)
    return limit


async def delete_limit(conn: Connection, workspace_id: UUID | None, limit_id: UUID, act: Act) -> LimitRow:
    """Delete a workspace's own limit, or a platform limit if `workspace_id` is None.

    Raises:
        NotFound: `limit.not_found`.
    """
    statement = delete(limits).where(limits.c.workspace_id == workspace_id, limits.c.id == limit_id)
    row = await query.fetch_optional(conn, statement.returning(*_COLUMNS), LimitRow)
    limit = require_found(row, "limit", limit_id)
    await _announce_change(conn, limit, act, Action.LIMIT_REMOVE)
    return limit


async def list_limits(conn: Connection, workspace_id: UUID | None) -> list[LimitWithUsage]:
    """Return the platform's limits followed by the workspace's own, with their current usage."""
    statement = (
        select(*_COLUMNS)
        .where(or_(limits.c.workspace_id == workspace_id, limits.c.workspace_id.is_(None)))
        .order_by(limits.c.workspace_id.nulls_first(), limits.c.toolset.nulls_first())
    )
    rows = await query.fetch_all(conn, statement, LimitRow)
    usage = await uses_of_limits(conn, [row.id for row in rows])
    return [LimitWithUsage(**dict(asdict(row), **usage[row.id])) for row in rows]


async def _validate(conn: Connection, request: NewLimit) -> None:
    if request.max_in_progress is None and request.per_minute is None:
        detail = "Set `max_in_progress`, `per_minute`, or both."
        raise Invalid(detail, code="limit.empty", fields={"max_in_progress": detail})
    if request.toolset is not None and not await query.exists(
        conn, tools, tools.c.toolset == request.toolset
    ):
        detail = f"Unknown toolset '{request.toolset}'. Use the toolset of a built-in tool or a connector."
        raise Invalid(detail, code="toolset.unknown", fields={"toolset": detail})


async def _count_running_jobs(conn: Connection, limit: LimitRow) -> None:
    """Count jobs already in progress against a new limit, which would otherwise start out unused."""
    running = select(
        literal(limit.id, Uuid), jobs.c.workspace_id, jobs.c.id, jobs.c.attempt, jobs.c.picked_at
    ).where(
        jobs.c.completed_at.is_(None),  # Redundant, but it selects the partial index of live jobs.
        status_in(jobs, JobStatus.IN_PROGRESS),
    )
    if limit.workspace_id is not None:
        running = running.where(jobs.c.workspace_id == limit.workspace_id)
    if limit.toolset is not None:
        running = running.where(jobs.c.toolset == limit.toolset)
    columns = ["limit_id", "workspace_id", "job_id", "attempt", "claimed_at"]
    await query.execute(conn, insert(limit_claims).from_select(columns, running).on_conflict_do_nothing())


async def _announce_change(conn: Connection, limit: LimitRow, act: Act, action: Action) -> None:
    """Wake runs that the limit may have blocked, and audit the change in every affected workspace."""
    await nudges.nudge_blocked(conn, limit.workspace_id)
    caps = f"{limit.max_in_progress or '-'} in progress, {limit.per_minute or '-'} a minute"
    summary = f"{describe_scope(limit.workspace_id, limit.toolset)}: {caps}"
    await tell(conn, act, RuleDeed(action, limit.workspace_id, names.limit_subject(limit.id), summary))
