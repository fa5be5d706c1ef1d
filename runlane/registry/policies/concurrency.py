# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Job limits: caps on concurrent jobs and on job starts per minute, for a workspace or a toolset.

A transaction locks the rows of the applicable limits before it queues jobs or assigns them to a worker, so
two transactions cannot use the same capacity.

Each assigned job gets a row in `limit_claims`. The row counts toward the concurrency cap while the job is
running, and toward the start cap for one minute. Usage is computed from these rows, so there is no counter to
decrement. A job without a limit takes no locks and gets no row.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Uuid, delete, literal, or_, select
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import require_found
from runlane.db.status_guards import status_in
from runlane.db.tables import jobs, limit_claims, limits, tools
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import LimitUsage
from runlane.registry.lifecycle.states import JobStatus

MINUTE_S: Final = 60
"""Length of the sliding window for `per_minute`."""

MAX_LIMIT: Final = 1_000_000
"""Upper bound for `max_in_progress` and `per_minute`."""
RECHECK_S: Final = 300.0
"""Recheck interval for a blocked step, in case a nudge is lost. A check adds about six history events."""

_NUDGE_TIMEOUT_S: Final = 10
"""A workflow woken for free capacity loses its queue position if it does not dispatch within this time."""

_PRUNE_THRESHOLD: Final = 500
"""A limit's expired claim rows are deleted when there are more than this."""


def covers_sql(workspace: str, toolset: str) -> str:
    """Build a SQL condition for whether the job limit aliased `l` applies to a workspace and toolset.

    Both arguments are SQL expressions.
    """
    return f"""(l.workspace_id IS NULL OR l.workspace_id = {workspace})
  AND (l.toolset IS NULL OR l.toolset = {toolset})"""


@dataclass(frozen=True, slots=True)
class JobCapacity:
    """The number of additional jobs that may start under the limits on concurrency and start rate.

    `jobs` is None if no limit applies.
    """

    jobs: int | None = None
    wait_s: float = RECHECK_S
    """When to check again if no capacity is left."""
    lowest_limit: int | None = None
    """The lowest applicable limit, which batches are sized to fill evenly."""
    reason: str | None = None
    """A description of the exhausted limit."""
    limit_ids: Sequence[UUID] = ()
    """The limits that a claim counts against."""


@dataclass(frozen=True, slots=True)
class LimitWaiter:
    """A workflow that is waiting for a job limit to allow more jobs, with the priority of its run."""

    workflow_id: str
    workspace_id: UUID
    toolset: str
    priority: int


_APPLICABLE = f"""
SELECT l.id, l.workspace_id, l.toolset, l.max_in_progress, l.per_minute
FROM limits l
WHERE {covers_sql("$1", "$2")}
ORDER BY l.id
"""

_LOCK = f"{_APPLICABLE}FOR NO KEY UPDATE\n"

_USAGE = f"""
SELECT l.id, count(c.job_id)::int AS kept, count(j.id)::int AS running,
       count(*) FILTER (WHERE c.claimed_at > w.since)::int AS recent,
       extract(epoch FROM min(c.claimed_at) FILTER (WHERE c.claimed_at > w.since) - w.since)::float8 AS wait_s
FROM limits l
CROSS JOIN (SELECT statement_timestamp() - make_interval(secs => {MINUTE_S}) AS since) w
LEFT JOIN limit_claims c ON c.limit_id = l.id
LEFT JOIN jobs j ON j.id = c.job_id AND j.workspace_id = c.workspace_id AND j.attempt = c.attempt
  AND j.status = {IN_PROGRESS}
WHERE l.id = ANY($1::uuid[])
GROUP BY l.id, w.since
"""

_PRUNE = f"""
DELETE FROM limit_claims c
WHERE c.limit_id = $1 AND c.claimed_at < clock_timestamp() - make_interval(secs => {MINUTE_S})
  AND NOT EXISTS (SELECT FROM jobs j WHERE j.id = c.job_id AND j.workspace_id = c.workspace_id
                    AND j.attempt = c.attempt AND j.status = {IN_PROGRESS})
"""

# Dispatched but unclaimed jobs reserve capacity, unless their queue has no live worker.
_UNCLAIMED = f"""
SELECT l.id, count(*)::int AS jobs
FROM limits l
JOIN dispatches d ON d.closed_at IS NULL
JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
WHERE l.id = ANY($1::uuid[]) AND {covers_sql("j.workspace_id", "j.toolset")}
  AND EXISTS (
    SELECT FROM workers w
    WHERE w.status = 'online' AND w.deleted_at IS NULL AND j.toolset = ANY(w.toolsets)
      AND CASE WHEN d.task_queue LIKE '{names.SHARED_QUEUE_PREFIX}%' THEN w.scope = 'shared'
               ELSE w.workspace_id = j.workspace_id AND w.network_id IS NOT DISTINCT FROM j.network_id END)
GROUP BY l.id
"""

_EXPIRE_WAITERS = f"""
DELETE FROM limit_waiters
WHERE limit_id = ANY($1::uuid[]) AND nudged_at < clock_timestamp() - make_interval(secs => {_NUDGE_TIMEOUT_S})
"""

# Waiters are served by longest wait, but never before a higher priority of their own workspace. The order is
# the same for all limits, so that waiters cannot wait for each other in a cycle.
_TURN = "max(since) OVER (PARTITION BY fairness_key ORDER BY priority, since)"

_FIRST_WAITERS = f"""
SELECT DISTINCT ON (limit_id) workflow_id FROM limit_waiters ORDER BY limit_id, {_TURN}, priority, since
"""

_FIRST_WAITERS_IF_CLOSED = f"""
SELECT DISTINCT ON (limit_id) workflow_id FROM limit_waiters
WHERE EXISTS (SELECT FROM dispatches d JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
              WHERE d.id = ANY($1::uuid[]) AND s.closed_at IS NOT NULL)
ORDER BY limit_id, {_TURN}, priority, since
"""

_WAITERS_AHEAD = f"""
WITH waiters AS (
  SELECT limit_id, workflow_id, priority, fairness_key, since FROM limit_waiters
  WHERE NOT (limit_id = ANY($1::uuid[]) AND workflow_id = $2)
  UNION ALL
  SELECT l.id, $2, $3::smallint, $4::uuid, coalesce(w.since, 'infinity') FROM unnest($1::uuid[]) AS l (id)
  LEFT JOIN limit_waiters w ON w.limit_id = l.id AND w.workflow_id = $2
), turns AS (
  SELECT *, {_TURN} AS turn FROM waiters
)
SELECT o.workflow_id, bool_or(o.fairness_key = $4 AND o.priority < $3) AS outranks
FROM turns mine JOIN turns o USING (limit_id)
WHERE limit_id = ANY($1::uuid[]) AND mine.workflow_id = $2
  AND (o.turn, o.priority, o.since) < (mine.turn, mine.priority, mine.since)
GROUP BY o.workflow_id
ORDER BY min(o.turn), min(o.priority), min(o.since)
"""

_MARK_NUDGED = """
UPDATE limit_waiters SET nudged_at = coalesce(nudged_at, clock_timestamp())
WHERE limit_id = ANY($1::uuid[]) AND workflow_id = ANY($2::text[])
"""

_ADD_WAITER = """
INSERT INTO limit_waiters (limit_id, workflow_id, priority, fairness_key)
SELECT l.id, $2, $3, $4 FROM unnest($1::uuid[]) AS l (id)
ON CONFLICT (limit_id, workflow_id) DO UPDATE SET priority = excluded.priority, nudged_at = NULL
"""

_REMOVE_WAITER = "DELETE FROM limit_waiters WHERE limit_id = ANY($1::uuid[]) AND workflow_id = $2"

_COUNT_CLAIMS = """
INSERT INTO limit_claims (limit_id, workspace_id, job_id, attempt)
SELECT l.id, $2, j.id, j.attempt
FROM unnest($1::uuid[]) AS l (id) CROSS JOIN unnest($3::uuid[], $4::int[]) AS j (id, attempt)
"""


async def lock_claim_capacity(conn: Connection, workspace_id: UUID, toolset: str) -> JobCapacity:
    """Lock the applicable job limits and return how many jobs a worker may claim now."""
    locked = await conn.fetch(_LOCK, workspace_id, toolset)
    return _min_capacity(locked, await _load_usage(conn, locked), {}) if locked else JobCapacity()


async def lock_dispatch_capacity(conn: Connection, waiter: LimitWaiter) -> JobCapacity:
    """Return how many more jobs a run's workflow (`waiter`) may queue, and lock the job limits that apply.

    A job limit caps concurrent jobs or job starts per minute. Workflows that wait for the same limit are
    served by longest wait, and within a workspace first by priority. If capacity is free, the workflows ahead
    of `waiter` are nudged to use it. One that does not respond in time loses its place.
    """
    locked = await conn.fetch(_LOCK, waiter.workspace_id, waiter.toolset)
    if not locked:
        return JobCapacity()
    ids = [row["id"] for row in locked]
    unclaimed = await conn.fetch(_UNCLAIMED, ids)
    capacity = _min_capacity(
        locked, await _load_usage(conn, locked), {row["id"]: row["jobs"] for row in unclaimed}
    )
    await conn.execute(_EXPIRE_WAITERS, ids)
    ahead = await conn.fetch(_WAITERS_AHEAD, ids, waiter.workflow_id, waiter.priority, waiter.workspace_id)
    if not ahead or not capacity.jobs:
        return capacity
    nudged = [row["workflow_id"] for row in ahead[: capacity.jobs]]
    await conn.execute(_MARK_NUDGED, ids, nudged)
    await commands.nudge_nowait(conn, nudged)
    is_outranked = any(row["outranks"] for row in ahead)
    left = 0 if is_outranked else max(0, capacity.jobs - len(ahead))
    reason = capacity.reason or f"waiting behind {len(ahead)} runs for a job limit"
    return replace(capacity, jobs=left, reason=reason)


async def nudge_first_waiters(conn: Connection) -> int:
    """Wake the first workflow on the waiting list of each limit on job concurrency or start rate.

    Call this when a run no longer needs capacity that it was using. Returns the number of nudges queued.
    """
    rows = await conn.fetch(_FIRST_WAITERS)
    return await commands.nudge_nowait(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def nudge_waiters_if_closed(conn: Connection, dispatch_ids: Sequence[UUID]) -> int:
    """Wake workflows that are waiting to start jobs, if a step has ended and so freed capacity.

    If any batch in `dispatch_ids` belongs to a step that has ended, the first workflow on each job limit's
    waiting list is nudged. Returns the number of nudges queued.
    """
    rows = await conn.fetch(_FIRST_WAITERS_IF_CLOSED, list(dispatch_ids))
    return await commands.nudge_nowait(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def add_waiter(conn: Connection, waiter: LimitWaiter, capacity: JobCapacity) -> None:
    """Add a workflow to a job limit's waiting list. If it is already waiting, it keeps its position."""
    await conn.execute(
        _ADD_WAITER, list(capacity.limit_ids), waiter.workflow_id, waiter.priority, waiter.workspace_id
    )


async def remove_waiter(conn: Connection, waiter: LimitWaiter, capacity: JobCapacity) -> None:
    """Remove a workflow from the waiting lists of the job limits that `capacity` identifies.

    Call this when the workflow may start its jobs or has none left to start.
    """
    await conn.execute(_REMOVE_WAITER, list(capacity.limit_ids), waiter.workflow_id)


async def count_claims(
    conn: Connection, capacity: JobCapacity, workspace_id: UUID, claimed: Sequence[tuple[UUID, int]]
) -> None:
    """Count the jobs that a worker has just claimed toward the limits on concurrency and start rate.

    `capacity` identifies the limits. `claimed` holds `(job id, attempt)` pairs.
    """
    if capacity.limit_ids and claimed:
        ids, attempts = [job_id for job_id, _ in claimed], [attempt for _, attempt in claimed]
        await conn.execute(_COUNT_CLAIMS, list(capacity.limit_ids), workspace_id, ids, attempts)


@dataclass(frozen=True, slots=True)
class JobLimitUsage:
    """The current usage of the job limits that apply to a workspace and toolset."""

    per_minute: Sequence[LimitUsage]
    in_progress: Sequence[LimitUsage]


async def get_limit_usage(conn: Connection, workspace_id: UUID, toolset: str) -> JobLimitUsage:
    """Return the current usage of the job limits that apply to a workspace, without locking them."""
    rows = await conn.fetch(_APPLICABLE, workspace_id, toolset)
    if not rows:
        return JobLimitUsage((), ())
    used = {row["id"]: row for row in await conn.fetch(_USAGE, [row["id"] for row in rows])}
    return JobLimitUsage(
        per_minute=[
            LimitUsage(_describe(r), used[r["id"]]["recent"], r["per_minute"])
            for r in rows
            if r["per_minute"]
        ],
        in_progress=[
            LimitUsage(_describe(r), used[r["id"]]["running"], r["max_in_progress"])
            for r in rows
            if r["max_in_progress"]
        ],
    )


def describe_scope(workspace_id: UUID | None, toolset: str | None) -> str:
    """Describe a job limit's scope, such as a workspace or a toolset, for use in a message."""
    if workspace_id is None:
        return f"the toolset {toolset} in all workspaces"
    return f"the toolset {toolset}" if toolset else "the workspace"


def _describe(limit: Record) -> str:
    return describe_scope(limit["workspace_id"], limit["toolset"])


async def _load_usage(conn: Connection, locked: Sequence[Record]) -> dict[UUID, Record]:
    used = {row["id"]: row for row in await conn.fetch(_USAGE, [row["id"] for row in locked])}
    for row in used.values():
        if row["kept"] - max(row["running"], row["recent"]) > _PRUNE_THRESHOLD:
            await conn.execute(_PRUNE, row["id"])
    return used


def _min_capacity(
    locked: Sequence[Record], used: dict[UUID, Record], unclaimed: dict[UUID, int]
) -> JobCapacity:
    capacities = [
        _compute_capacity(limit, used[limit["id"]], unclaimed.get(limit["id"], 0)) for limit in locked
    ]
    smallest = min(capacities, key=lambda capacity: capacity.jobs if capacity.jobs is not None else 0)
    lowest = min(
        (capacity.lowest_limit for capacity in capacities if capacity.lowest_limit is not None), default=None
    )
    return replace(smallest, lowest_limit=lowest, limit_ids=[limit["id"] for limit in locked])


def _compute_capacity(limit: Record, used: Record, unclaimed: int) -> JobCapacity:
    in_progress, per_minute = limit["max_in_progress"], limit["per_minute"]
    running = in_progress - used["running"] - unclaimed if in_progress else None
    claims = per_minute - used["recent"] - unclaimed if per_minute else None
    jobs = max(0, min(value for value in (running, claims) if value is not None))
    lowest = min(value for value in (in_progress, per_minute) if value is not None)
    if jobs:
        return JobCapacity(jobs, lowest_limit=lowest)
    if claims is not None and claims <= 0:
        wait_s = max(1.0, used["wait_s"] or 0.0) if used["recent"] else RECHECK_S
        reason = f"{per_minute} of {per_minute} claimed in the last minute for {_describe(limit)}"
        return JobCapacity(0, wait_s, lowest, reason)
    return JobCapacity(
        0, RECHECK_S, lowest, f"{in_progress} of {in_progress} in progress for {_describe(limit)}"
    )


@dataclass(frozen=True, slots=True)
class NewLimit:
    """A request for a job limit: a cap on concurrent jobs, on jobs started per minute, or on both.

    Without `workspace_id`, all workspaces share the limit. Without `toolset`, it covers every tool.
    """

    workspace_id: UUID | None
    toolset: str | None
    max_in_progress: int | None
    per_minute: int | None


@dataclass(frozen=True, slots=True)
class LimitRow(NewLimit):
    """A stored cap on concurrent jobs or job starts, unique by workspace and toolset."""

    id: UUID
    created_at: datetime


@dataclass(frozen=True, slots=True)
class LimitWithUsage(LimitRow):
    """A job limit, with the numbers of jobs that are running now and that started in the last minute."""

    in_progress: int
    last_minute: int


_COLUMNS: Final = query.columns(limits, LimitRow)


async def set_limit(conn: Connection, request: NewLimit, audit: AuditContext) -> LimitRow:
    """Create or replace a limit on concurrent jobs or on job starts per minute.

    Idempotent. An audit event is written only if something changed.

    Raises:
        Invalid: `limit.empty`, if neither `max_in_progress` nor `per_minute` is set; `toolset.unknown`.
    """
    if request.max_in_progress is None and request.per_minute is None:
        detail = "Set `max_in_progress`, `per_minute`, or both."
        raise Invalid(detail, code="limit.empty", fields={"max_in_progress": detail})
    await validate_toolset(conn, request.toolset)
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
        await _announce_change(conn, limit, audit, AuditAction.LIMIT)
    return limit


async def delete_limit(
    conn: Connection, workspace_id: UUID | None, limit_id: UUID, audit: AuditContext
) -> LimitRow:
    """Delete a workspace's job limit, or a platform-wide one if `workspace_id` is None.

    Raises:
        NotFound: `limit.not_found`.
    """
    statement = delete(limits).where(limits.c.workspace_id == workspace_id, limits.c.id == limit_id)
    row = await query.fetch_optional(conn, statement.returning(*_COLUMNS), LimitRow)
    limit = require_found(row, "limit", limit_id)
    await _announce_change(conn, limit, audit, AuditAction.LIMIT_REMOVE)
    return limit


async def list_limits(conn: Connection, workspace_id: UUID | None) -> list[LimitWithUsage]:
    """Return the platform-wide job limits and then the workspace's own, with their current usage."""
    statement = (
        select(*_COLUMNS)
        .where(or_(limits.c.workspace_id == workspace_id, limits.c.workspace_id.is_(None)))
        .order_by(limits.c.workspace_id.nulls_first(), limits.c.toolset.nulls_first())
    )
    rows = await query.fetch_all(conn, statement, LimitRow)
    usage = {row["id"]: row for row in await conn.fetch(_USAGE, [row.id for row in rows])}
    return [
        LimitWithUsage(**asdict(r), in_progress=usage[r.id]["running"], last_minute=usage[r.id]["recent"])
        for r in rows
    ]


async def validate_toolset(conn: Connection, toolset: str | None) -> None:
    """Raise `Invalid` if a toolset is named but no tool belongs to it."""
    if toolset is not None and not await query.exists(conn, tools, tools.c.toolset == toolset):
        detail = f"Unknown toolset '{toolset}'. Use the toolset of a built-in tool or a connector."
        raise Invalid(detail, code="toolset.unknown", fields={"toolset": detail})


async def _count_running_jobs(conn: Connection, limit: LimitRow) -> None:
    """Initialize the usage of a new job limit with the jobs that are already running."""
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


async def _announce_change(
    conn: Connection, limit: LimitRow, audit: AuditContext, action: AuditAction
) -> None:
    """Audit a change to a job limit, and nudge the runs that it may have been holding back."""
    await commands.nudge_blocked(conn, limit.workspace_id)
    caps = f"{limit.max_in_progress or '-'} in progress, {limit.per_minute or '-'} a minute"
    summary = f"{describe_scope(limit.workspace_id, limit.toolset)}: {caps}"
    await record_audit(
        conn,
        audit,
        AuditEntry(action, limit.workspace_id, names.limit_subject(limit.id), ordinal=None, value=summary),
    )
