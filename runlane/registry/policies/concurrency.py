# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Set, list and delete job limits. `runlane.registry.policies.concurrency` enforces them during dispatch and claiming.

Limits: at most so many jobs in progress, and so many claims a minute, of a workspace or a tool set.

A limit's row is its lock: whoever dispatches or claims under it holds the row until its transaction ends, so
that two of them never use the same room. What a claim used is a row of `limit_claims`. It counts while its
attempt is in progress, whoever ends that, and towards the rate for a minute: nothing has to be given back.
Classes without a limit pay for none of this.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Uuid, delete, literal, or_, select
from sqlalchemy.dialects.postgresql import insert

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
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
"""`per_minute` counts claims of the last so many seconds, whenever these are."""

LOOK_S: Final = 300.0
"""A step that a limit holds back is looked at again after this, should nobody call when there is room: each
look is half a dozen events in the history of a workflow that may wait for days."""

_CALL_S: Final = 10
"""A workflow that was called because there is room, and has not come by then, is passed over."""

_PRUNE_FROM: Final = 500
"""Rows of a limit that no longer count are deleted once there are so many."""


def covers(workspace: str, toolset: str) -> str:
    """`l` limits what these two expressions name."""
    return f"""(l.workspace_id IS NULL OR l.workspace_id = {workspace})
  AND (l.toolset IS NULL OR l.toolset = {toolset})"""


@dataclass(frozen=True, slots=True)
class Room:
    """What the limits of a class leave. `jobs` None: as many as you like."""

    jobs: int | None = None
    wait_s: float = LOOK_S
    """When to look again if that is nothing."""
    most: int | None = None
    """The lowest limit that counts here: batches are cut so that its room is filled evenly."""
    reached: str | None = None
    """Which limit leaves nothing, in words."""
    limit_ids: Sequence[UUID] = ()
    """What a claim is to be counted against."""


@dataclass(frozen=True, slots=True)
class Asker:
    """A workflow that asks for room to dispatch jobs of a class. `priority` is that of its run."""

    workflow_id: str
    workspace_id: UUID
    toolset: str
    priority: int


_LOCK = f"""
SELECT l.id, l.workspace_id, l.toolset, l.max_in_progress, l.per_minute
FROM limits l
WHERE {covers("$1", "$2")}
ORDER BY l.id
FOR NO KEY UPDATE
"""

_USED = f"""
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

# Jobs that are out but not claimed yet: they will ask for room, so it is theirs. Those on a queue that nobody
# serves will not.
_ASKING = f"""
SELECT l.id, count(*)::int AS jobs
FROM limits l
JOIN dispatches d ON d.closed_at IS NULL
JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
WHERE l.id = ANY($1::uuid[]) AND {covers("j.workspace_id", "j.toolset")}
  AND EXISTS (
    SELECT FROM workers w
    WHERE w.status = 'online' AND w.deleted_at IS NULL AND j.toolset = ANY(w.toolsets)
      AND CASE WHEN d.task_queue LIKE '{names.SHARED_QUEUE_PREFIX}%' THEN w.scope = 'shared'
               ELSE w.workspace_id = j.workspace_id AND w.network_id IS NOT DISTINCT FROM j.network_id END)
GROUP BY l.id
"""

_FORGET = f"""
DELETE FROM limit_waiters
WHERE limit_id = ANY($1::uuid[]) AND nudged_at < clock_timestamp() - make_interval(secs => {_CALL_S})
"""

_FIRST = """
SELECT DISTINCT ON (limit_id) workflow_id FROM limit_waiters ORDER BY limit_id, priority, since
"""

_FIRST_AFTER = """
SELECT DISTINCT ON (limit_id) workflow_id FROM limit_waiters
WHERE EXISTS (SELECT FROM dispatches d JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
              WHERE d.id = ANY($1::uuid[]) AND s.closed_at IS NOT NULL)
ORDER BY limit_id, priority, since
"""

_AHEAD = """
SELECT o.workflow_id, min(o.priority) AS priority
FROM limit_waiters o
LEFT JOIN limit_waiters mine ON mine.limit_id = o.limit_id AND mine.workflow_id = $2
WHERE o.limit_id = ANY($1::uuid[]) AND o.workflow_id <> $2
  AND (o.priority, o.since) < ($3, coalesce(mine.since, 'infinity'))
GROUP BY o.workflow_id
ORDER BY min(o.priority), min(o.since)
"""

_CALL = """
UPDATE limit_waiters SET nudged_at = coalesce(nudged_at, clock_timestamp())
WHERE limit_id = ANY($1::uuid[]) AND workflow_id = ANY($2::text[])
"""

_WAIT = """
INSERT INTO limit_waiters (limit_id, workflow_id, priority)
SELECT l.id, $2, $3 FROM unnest($1::uuid[]) AS l (id)
ON CONFLICT (limit_id, workflow_id) DO UPDATE SET priority = excluded.priority, nudged_at = NULL
"""

_LEAVE = "DELETE FROM limit_waiters WHERE limit_id = ANY($1::uuid[]) AND workflow_id = $2"

_COUNT_CLAIMS = """
INSERT INTO limit_claims (limit_id, workspace_id, job_id, attempt)
SELECT l.id, $2, j.id, j.attempt
FROM unnest($1::uuid[]) AS l (id) CROSS JOIN unnest($3::uuid[], $4::int[]) AS j (id, attempt)
"""


async def room_to_claim(conn: Connection, workspace_id: UUID, toolset: str) -> Room:
    """How many jobs of a class may be claimed now; its limits stay locked until the transaction ends."""
    locked = await conn.fetch(_LOCK, workspace_id, toolset)
    return _least(locked, await _used(conn, locked), {}) if locked else Room()


async def room_to_dispatch(conn: Connection, asker: Asker) -> Room:
    """How many jobs of a class a workflow may dispatch now, besides those that are out already; as above.

    Workflows that found no room earlier, or have a higher priority, are asked to look and go first. One that
    does not come is passed over: its workflow may be gone.
    """
    locked = await conn.fetch(_LOCK, asker.workspace_id, asker.toolset)
    if not locked:
        return Room()
    ids = [row["id"] for row in locked]
    asking = await conn.fetch(_ASKING, ids)
    room = _least(locked, await _used(conn, locked), {row["id"]: row["jobs"] for row in asking})
    await conn.execute(_FORGET, ids)
    ahead = await conn.fetch(_AHEAD, ids, asker.workflow_id, asker.priority)
    if not ahead or not room.jobs:
        return room
    called = [row["workflow_id"] for row in ahead[: room.jobs]]
    await conn.execute(_CALL, ids, called)
    await commands.nudge_unheld(conn, called)
    is_outranked = any(row["priority"] < asker.priority for row in ahead)
    left = 0 if is_outranked else max(0, room.jobs - len(ahead))
    return replace(room, jobs=left, reached=room.reached or f"{len(ahead)} runs come first under a limit")


async def call_first(conn: Connection) -> int:
    """Calls whoever is first in each line: jobs have ended of a run that will not ask for room again."""
    rows = await conn.fetch(_FIRST)
    return await commands.nudge_unheld(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def call_first_after(conn: Connection, dispatch_ids: Sequence[UUID]) -> int:
    """The same if the step of one of these batches is closed: whatever its jobs became, it asks no more."""
    rows = await conn.fetch(_FIRST_AFTER, list(dispatch_ids))
    return await commands.nudge_unheld(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def wait_in_line(conn: Connection, asker: Asker, room: Room) -> None:
    """Remembers that a workflow has jobs for which there is no room; its place is that of the first time."""
    await conn.execute(_WAIT, list(room.limit_ids), asker.workflow_id, asker.priority)


async def leave_line(conn: Connection, asker: Asker, room: Room) -> None:
    """Forgets that a workflow waits: it was given room, or has nothing to dispatch any more."""
    await conn.execute(_LEAVE, list(room.limit_ids), asker.workflow_id)


async def count_claims(
    conn: Connection, room: Room, workspace_id: UUID, claimed: Sequence[tuple[UUID, int]]
) -> None:
    """Counts jobs, with their attempts, that were claimed in the room that was found."""
    if room.limit_ids and claimed:
        ids, attempts = [job_id for job_id, _ in claimed], [attempt for _, attempt in claimed]
        await conn.execute(_COUNT_CLAIMS, list(room.limit_ids), workspace_id, ids, attempts)


_USES = f"""
SELECT l.id, l.workspace_id, l.toolset, l.max_in_progress, l.per_minute
FROM limits l
WHERE {covers("$1", "$2")}
ORDER BY l.id
"""


@dataclass(frozen=True, slots=True)
class Uses:
    """How much of each limit of a class is used up now."""

    per_minute: Sequence[LimitUsage]
    in_progress: Sequence[LimitUsage]


async def uses_of(conn: Connection, workspace_id: UUID, toolset: str) -> Uses:
    """Reads the limits of a class without holding anybody up."""
    rows = await conn.fetch(_USES, workspace_id, toolset)
    if not rows:
        return Uses((), ())
    used = {row["id"]: row for row in await conn.fetch(_USED, [row["id"] for row in rows])}
    return Uses(
        per_minute=[
            LimitUsage(_scope_of(r), used[r["id"]]["recent"], r["per_minute"])
            for r in rows
            if r["per_minute"]
        ],
        in_progress=[
            LimitUsage(_scope_of(r), used[r["id"]]["running"], r["max_in_progress"])
            for r in rows
            if r["max_in_progress"]
        ],
    )


def describe_scope(workspace_id: UUID | None, toolset: str | None) -> str:
    """Describe a limit's scope for use in a message."""
    if workspace_id is None:
        return f"the tool set {toolset} everywhere"
    return f"the tool set {toolset}" if toolset else "the workspace"


def _scope_of(limit: Record) -> str:
    return describe_scope(limit["workspace_id"], limit["toolset"])


async def uses_of_limits(conn: Connection, limit_ids: Sequence[UUID]) -> Mapping[UUID, Mapping[str, int]]:
    """How much of each of these limits is used up now, by the names of the interface."""
    rows = await conn.fetch(_USED, list(limit_ids)) if limit_ids else []
    return {row["id"]: {"in_progress": row["running"], "last_minute": row["recent"]} for row in rows}


async def _used(conn: Connection, locked: Sequence[Record]) -> dict[UUID, Record]:
    used = {row["id"]: row for row in await conn.fetch(_USED, [row["id"] for row in locked])}
    for row in used.values():
        if row["kept"] - max(row["running"], row["recent"]) > _PRUNE_FROM:
            await conn.execute(_PRUNE, row["id"])
    return used


def _least(locked: Sequence[Record], used: dict[UUID, Record], asking: dict[UUID, int]) -> Room:
    rooms = [_room(limit, used[limit["id"]], asking.get(limit["id"], 0)) for limit in locked]
    least = min(rooms, key=lambda room: room.jobs if room.jobs is not None else 0)
    return Room(
        jobs=least.jobs,
        wait_s=least.wait_s,
        most=min((room.most for room in rooms if room.most is not None), default=None),
        reached=least.reached,
        limit_ids=[limit["id"] for limit in locked],
    )


def _room(limit: Record, used: Record, asking: int) -> Room:
    in_progress, per_minute = limit["max_in_progress"], limit["per_minute"]
    running = in_progress - used["running"] - asking if in_progress else None
    claims = per_minute - used["recent"] - asking if per_minute else None
    jobs = max(0, min(each for each in (running, claims) if each is not None))
    most = min(each for each in (in_progress, per_minute) if each is not None)
    if jobs:
        return Room(jobs, most=most)
    if claims is not None and claims <= 0:
        wait_s = max(1.0, used["wait_s"] or 0.0) if used["recent"] else LOOK_S
        told = f"{per_minute} of {per_minute} claimed in the last minute for {_scope_of(limit)}"
        return Room(0, wait_s, most, told)
    return Room(0, LOOK_S, most, f"{in_progress} of {in_progress} in progress for {_scope_of(limit)}")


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


async def set_limit(conn: Connection, request: NewLimit, audit: AuditContext) -> LimitRow:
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
        await _announce_change(conn, limit, audit, AuditAction.LIMIT)
    return limit


async def delete_limit(
    conn: Connection, workspace_id: UUID | None, limit_id: UUID, audit: AuditContext
) -> LimitRow:
    """Delete a workspace's own limit, or a platform limit if `workspace_id` is None.

    Raises:
        NotFound: `limit.not_found`.
    """
    statement = delete(limits).where(limits.c.workspace_id == workspace_id, limits.c.id == limit_id)
    row = await query.fetch_optional(conn, statement.returning(*_COLUMNS), LimitRow)
    limit = require_found(row, "limit", limit_id)
    await _announce_change(conn, limit, audit, AuditAction.LIMIT_REMOVE)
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


async def _announce_change(
    conn: Connection, limit: LimitRow, audit: AuditContext, action: AuditAction
) -> None:
    """Wake runs that the limit may have blocked, and audit the change in every affected workspace."""
    await commands.nudge_blocked(conn, limit.workspace_id)
    caps = f"{limit.max_in_progress or '-'} in progress, {limit.per_minute or '-'} a minute"
    summary = f"{describe_scope(limit.workspace_id, limit.toolset)}: {caps}"
    await record_audit(
        conn,
        audit,
        AuditEntry(action, limit.workspace_id, names.limit_subject(limit.id), ordinal=None, value=summary),
    )
