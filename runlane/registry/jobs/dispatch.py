# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Dispatch: groups due jobs of a run into batches and writes one dispatch row for each.

`jobs.dispatch_id` is the fence: rows are taken `WHERE dispatch_id IS NULL` under `FOR UPDATE SKIP LOCKED`, so
the run's workflow, its shards and a repeated call never take a row twice. A call is keyed by the workflow's
run and the call's number: repeated after a lost reply, it answers what it answered.

Taking: which due jobs of one step go into batches now, and what is left of it.

What may not go is decided in the statements that take rows, so that it never stands before what may: jobs of
a class that no live worker serves, those that a limit or the share of shared workers has no room for, and all
but one of the jobs that may be what ends workers.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import locks
from runlane.db.connection import Connection, Record
from runlane.registry.fleet.routing import (
    NO_NETWORK,
    OWN_ONLY,
    PLACE,
    Owned,
    Routes,
    dead_classes,
    routes_of,
    take_back,
)
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import describe_disabled_tool, describe_no_worker
from runlane.registry.lifecycle.step_graph import BATCHES_PER_SLOT, BatchLimits, batch_size
from runlane.registry.policies import concurrency, rate_limits
from runlane.registry.policies.blackouts import hold_step
from runlane.registry.policies.concurrency import Asker, Room, leave_line, room_to_dispatch, wait_in_line
from runlane.registry.policies.fair_share import SHARE_LOOK_S, Sharer, use_of
from runlane.registry.policies.pauses import is_paused
from runlane.registry.policies.rate_limits import HEADS, wait_for_rates
from runlane.tools.workloads import runs_sequentially

COUNTED: Final = 10_000
"""Due jobs are counted up to here at each call. With more of them batches are as large as they may be,
however many slots there are: the end of a step is spread evenly, its beginning need not be."""

SUSPECT_LOOK_S: Final = 60.0
"""A suspect waits until no other one of its class is out; that may be another run's."""

DEAD_LOOK_S: Final = 600.0
"""Jobs of a class that nobody serves are looked at again after this, should nobody call when one comes."""

SUSPECT: Final = "losses >= 2"
"""A job that was lost with its worker twice. Such jobs are dispatched one after the other, so that the one
that ends workers is alone with its deed and the others finish. As in the partial index `jobs_suspect`."""

_OPEN: Final = f"""run_id = $1 AND step_id = $2 AND {LIVE_JOB} AND status = {PENDING} AND dispatch_id IS NULL
    AND ($3 OR {PLACE} = ANY($4::uuid[]))
    AND (target_id = ANY($5::uuid[]) OR network_id = ANY($5)) IS NOT TRUE"""

_DUE = f"""
SELECT count(*) FROM (
  SELECT 1 FROM jobs
  WHERE {_OPEN} AND NOT ({SUSPECT}) AND due_at <= clock_timestamp()
  LIMIT $6
) due
"""

_TAKE = f"""
SELECT id, priority, {PLACE} AS place, isolated, target_id, network_id FROM jobs
WHERE {_OPEN} AND NOT ({SUSPECT}) AND due_at <= clock_timestamp()
ORDER BY priority, created_at, id
LIMIT $6
FOR UPDATE SKIP LOCKED
"""

# What the first jobs wait for among what rates have closed ($6).
_HEADS = f"""
SELECT DISTINCT k.key FROM (
  SELECT target_id, network_id FROM jobs
  WHERE {_OPEN} AND NOT ({SUSPECT}) AND due_at <= clock_timestamp()
  ORDER BY priority, created_at, id
  LIMIT {HEADS}
) head
CROSS JOIN LATERAL (VALUES (head.target_id), (head.network_id), ($7::uuid)) AS k (key)
WHERE k.key = ANY($6::uuid[])
"""

_IS_SUSPECT_OUT = f"""
SELECT EXISTS (SELECT 1 FROM jobs o
               WHERE o.workspace_id = $1 AND o.toolset = $2 AND o.{LIVE_JOB} AND o.{SUSPECT}
                 AND o.dispatch_id IS NOT NULL)
"""

_TAKE_SUSPECT = f"""
SELECT id, priority, {PLACE} AS place, isolated FROM jobs
WHERE {_OPEN} AND {SUSPECT} AND due_at <= clock_timestamp()
ORDER BY priority, created_at, id
LIMIT 1
FOR UPDATE SKIP LOCKED
"""

# In the order of jobs_live. For EXISTS the planner reads the table from its start when a step is large: it
# expects a live job soon, and they are behind all that have ended.
_LIVE = f"""
SELECT $2::text IS NOT DISTINCT FROM (
  SELECT step_id FROM jobs WHERE run_id = $1 AND step_id >= $2 AND {LIVE_JOB} ORDER BY step_id LIMIT 1)
"""

_NEXT_DUE = f"""
SELECT extract(epoch FROM min(due_at) FILTER (WHERE NOT ({SUSPECT})) - clock_timestamp())::float8 AS plain,
       extract(epoch FROM min(due_at) FILTER (WHERE {SUSPECT}) - clock_timestamp())::float8 AS suspect
FROM jobs
WHERE {_OPEN}
"""


@dataclass(frozen=True, slots=True)
class StepWork:
    """What is left of a step after the call."""

    step_id: str
    is_live: bool
    """A job is pending or in progress."""
    has_more: bool = False
    """Due jobs were left for want of room."""
    next_due_s: float | None = None
    """Seconds until the next back-off ends, when nothing due is left that may go."""


@dataclass(frozen=True, slots=True)
class StepCall:
    """The step that is asked about, and who asks."""

    run_id: UUID
    workspace_id: UUID
    step_id: str
    workflow_id: str
    least_batch: int


@dataclass(frozen=True, slots=True)
class Group:
    """Jobs of one batch, and the queue of their class."""

    rows: Sequence[Record]
    task_queue: str


@dataclass(frozen=True, slots=True)
class Taken:
    """Jobs that go, as batches. `due` counts those that were due; more than that change nothing."""

    groups: Sequence[Group] = ()
    due: int = 0
    look_s: float | None = None
    """Due jobs were left that have to wait for room: look again after this."""
    waits_for: Sequence[str] = ()
    """What holds such jobs back, in words."""

    @property
    def jobs(self) -> int:
        """How many go."""
        return sum(len(group.rows) for group in self.groups)


@dataclass(slots=True)
class _Gate:
    """Which open rows may go: of any place, or of these."""

    is_open_to_all: bool
    places: list[UUID]
    closed: list[UUID] = field(default_factory=list)
    """Targets and networks to which nothing may go now."""
    look_s: float | None = None
    waits_for: list[str] = field(default_factory=list)

    def hold(self, look_s: float, why: str) -> None:
        self.look_s = look_s
        self.waits_for.append(why)


async def has_live_jobs(conn: Connection, run_id: UUID, step_id: str) -> bool:
    """Whether a job of the step is pending or in progress. Uses `jobs_live`."""
    return bool(await conn.fetchval(_LIVE, run_id, step_id))


class StepTaker:
    """Takes the due jobs of one step, whose row is `step`."""

    def __init__(self, conn: Connection, call: StepCall, step: Record) -> None:
        self._conn = conn
        self._call = call
        self._step = step
        self._most = BatchLimits(step["max_batch"], step["large_max_batch"]).max_size(step["jobs_total"])
        self._gate = _Gate(is_open_to_all=True, places=[])
        self._routes = Routes(call.workspace_id, step["toolset"], {})

    async def take(self, room: int) -> Taken:
        """Locks the jobs of up to `room` batches; the caller writes their dispatch."""
        toolset, workspace_id = self._step["toolset"], self._call.workspace_id
        allow_shared = self._step["allow_shared"]
        self._routes = routes = await routes_of(self._conn, workspace_id, toolset, allow_shared=allow_shared)
        owned = Owned(self._call.run_id, self._call.step_id, self._call.workflow_id)
        await take_back(self._conn, owned, routes, self._step["queues"])
        self._gate = _Gate(not routes.is_served, routes.live_places)
        shared_room = await self._shared_room()
        rated = await self._rated()
        limit = await self._limit(room)
        if rated is not None:
            await self._wait_for_turn()
        if room <= 0 or limit.jobs == 0 or workspace_id in self._gate.closed:
            return self._taken([], 0)
        return await self._take(room, limit, shared_room, rated)

    async def _wait_for_turn(self) -> None:
        """Puts the step in line for the rates that hold back what it would take first."""
        call, closed = self._call, self._gate.closed
        step = (call.run_id, call.step_id)
        heads = await self._conn.fetch(_HEADS, *self._unrated, closed, call.workspace_id) if closed else []
        await wait_for_rates(self._conn, call.workspace_id, step, [row["key"] for row in heads])

    async def _rated(self) -> rate_limits.Room | None:
        """What rates leave; what they close is not taken, and jobs of it wait for a call."""
        if not self._step["has_rates"]:
            return None
        workspace_id = self._call.workspace_id
        step = (self._call.run_id, self._call.step_id)
        left = await rate_limits.room_of(self._conn, workspace_id, self._step["tool_id"], step, asking=True)
        self._gate.closed = left.closed()
        if workspace_id in self._gate.closed or (self._gate.closed and not await self._due(1)):
            uses = await rate_limits.uses_of(self._conn, workspace_id)
            why = "; ".join(rate_limits.reached(uses)) or "shares of a rate are asked for"
            self._gate.hold(rate_limits.LOOK_S, left.turn.text if left.turn and left.turn.is_first else why)
        return left

    async def _take(
        self, room: int, limit: Room, shared_room: int | None, rated: rate_limits.Room | None
    ) -> Taken:
        slots = sum(self._routes.slots.values())
        spread = BATCHES_PER_SLOT * max(1, slots) * self._most
        enough = max(min(spread, COUNTED), room * self._most) + 1
        due = await self._due(enough)
        is_plenty = due == enough
        size = self._most if is_plenty else batch_size(due, slots, self._most, self._call.least_batch)
        if limit.most is not None:
            size = max(1, min(size, limit.most // BATCHES_PER_SLOT))
        if rated is not None and runs_sequentially(self._step["tool_id"]):
            size = 1
        wanted = room * size if limit.jobs is None else min(room * size, limit.jobs)
        rows = await self._conn.fetch(_TAKE, *self._open, wanted) if due else []
        fitting = rows if rated is None else rated.fitting(rows)
        batches = list(_grouped(fitting, size))[:room]
        if len(batches) < room and (limit.jobs is None or len(rows) < limit.jobs):
            batches += await self._suspect()
        if limit.jobs is not None and len(rows) == limit.jobs and due > len(rows):
            self._gate.look_s = limit.wait_s  # what was taken comes back sooner, and then there is room
        return self._taken(self._routed(batches, shared_room), due)

    @property
    def _open(self) -> tuple[object, ...]:
        gate = self._gate
        return self._call.run_id, self._call.step_id, gate.is_open_to_all, gate.places, gate.closed

    @property
    def _unrated(self) -> tuple[object, ...]:
        """What is open but for rates."""
        return *self._open[:-1], []

    async def _due(self, enough: int) -> int:
        return int(await self._conn.fetchval(_DUE, *self._open, enough))

    async def _shared_room(self) -> int | None:
        """Batches that may go to shared workers; None: as many as you like."""
        queue = self._routes.queue_of(NO_NETWORK)
        if queue != names.shared_scan_queue(self._step["toolset"]):
            return None
        use = await use_of(self._conn, Sharer(self._call.workspace_id, self._step["toolset"]))
        if use.room == 0:
            self._gate.places.remove(NO_NETWORK)
            self._gate.hold(SHARE_LOOK_S, f"{use.out} of {use.most} shared slots while others wait")
        return use.room

    async def _limit(self, room: int) -> Room:
        if not self._step["is_limited"]:
            return Room()
        call = self._call
        asker = Asker(call.workflow_id, call.workspace_id, self._step["toolset"], self._step["priority"])
        limit = await room_to_dispatch(self._conn, asker)
        if limit.jobs == 0 and await self._due(1):
            self._gate.hold(limit.wait_s, limit.reached or "")
            if room > 0 or not self._step["queues"]:
                await wait_in_line(self._conn, asker, limit)
        else:
            await leave_line(self._conn, asker, limit)
        return limit

    async def _suspect(self) -> list[list[Record]]:
        """One job that may be what ends workers, if none of its class is out."""
        if not self._step["has_suspects"]:
            return []
        workspace_id, toolset = self._call.workspace_id, self._step["toolset"]
        await locks.lock(self._conn, f"suspects/{workspace_id}/{toolset}")
        if await self._conn.fetchval(_IS_SUSPECT_OUT, workspace_id, toolset):
            return []
        rows = await self._conn.fetch(_TAKE_SUSPECT, *self._open)
        return [rows] if rows else []

    def _routed(self, batches: Sequence[Sequence[Record]], shared_room: int | None) -> list[Group]:
        shared_queue = names.shared_scan_queue(self._step["toolset"])
        groups: list[Group] = []
        left = len(batches) if shared_room is None else shared_room
        for rows in batches:
            queue = self._routes.queue_of(rows[0]["place"])
            if queue == shared_queue:
                left -= 1
                if left < 0:
                    continue
            groups.append(Group(rows, queue))
        return groups

    def _taken(self, groups: Sequence[Group], due: int) -> Taken:
        return Taken(groups, due, self._gate.look_s, self._gate.waits_for)

    async def rest(self, taken: Taken, room: int) -> StepWork:
        """What is left of the step."""
        step_id = self._call.step_id
        if taken.due > taken.jobs and taken.look_s is None:
            return StepWork(step_id, is_live=True, has_more=True)
        if not taken.jobs and not await has_live_jobs(self._conn, self._call.run_id, step_id):
            return StepWork(step_id, is_live=False)
        next_due_s = await self._next_due(taken)
        has_more = room == 0 and next_due_s is not None and next_due_s <= 0
        return StepWork(step_id, is_live=True, has_more=has_more, next_due_s=None if has_more else next_due_s)

    async def _next_due(self, taken: Taken) -> float | None:
        row = await self._conn.fetchrow(_NEXT_DUE, *self._open)
        plain, suspect = (row["plain"], row["suspect"]) if row is not None else (None, None)
        if taken.look_s is not None and (plain is None or plain <= 0):
            plain = taken.look_s
        if suspect is not None and await self._conn.fetchval(
            _IS_SUSPECT_OUT, self._call.workspace_id, self._step["toolset"]
        ):
            suspect = max(suspect, SUSPECT_LOOK_S)
        elsewhere = None if self._gate.is_open_to_all or not self._has_other_places else DEAD_LOOK_S
        return min((each for each in (plain, suspect, elsewhere) if each is not None), default=None)

    @property
    def _has_other_places(self) -> bool:
        """Whether jobs may wait for another class than that of ordinary targets."""
        has_own_only: bool = self._step["has_own_only"] and OWN_ONLY not in self._routes.live_places
        return has_own_only or bool(self._step["has_networks"])

    async def missing(self) -> list[str]:
        """Which classes of the step's waiting jobs nobody serves, in words."""
        if not self._has_other_places:
            return [] if self._routes.is_served else [describe_no_worker(self._step["toolset"])]
        return await dead_classes(self._conn, self._call.run_id, self._call.step_id, self._routes)


def _grouped(rows: Iterable[Record], size: int) -> Iterable[list[Record]]:
    """Batches of one priority and one place, in order; a job marked alone is a batch by itself."""
    batch: list[Record] = []
    for row in rows:
        fits = (
            batch
            and not row["isolated"]
            and not batch[0]["isolated"]
            and len(batch) < size
            and batch[0]["priority"] == row["priority"]
            and batch[0]["place"] == row["place"]
        )
        if batch and not fits:
            yield batch
            batch = []
        batch.append(row)
    if batch:
        yield batch


PAUSED_LOOK_S: Final = 21_600.0
"""A paused step is looked at again after six hours, should every nudge of the resume be lost: each look is
half a dozen events in the history of a workflow that may be paused for weeks. So is one whose tool is off."""

PAUSED: Final = "paused"
"""What a run waits for whose dispatch a person has stopped."""


@dataclass(frozen=True, slots=True)
class NextBatches:
    """One call: which workflow asks for how many batches of which steps."""

    run_id: UUID
    workspace_id: UUID
    workflow_id: str
    workflow_run_id: str
    owner: str
    """Temporal run id of the workflow that drives the run: the caller, or the parent of a shard."""
    call_number: int
    rooms: Mapping[str, int]
    """Step id → batches wanted, 0 to only look."""
    least_batch: int = 1


@dataclass(frozen=True, slots=True)
class Dispatch:
    """A batch that is ready to be started as an activity of that id."""

    dispatch_id: UUID
    step_id: str
    tool_id: str
    task_queue: str
    priority: int
    size: int
    timeout_s: float
    """Limit of one job."""
    parallelism: int
    """Jobs of the batch that are worked on at once."""

    @property
    def is_shared(self) -> bool:
        """Whether workers that several workspaces share may take it."""
        return self.task_queue.startswith(names.SHARED_QUEUE_PREFIX)


@dataclass(frozen=True, slots=True)
class Batches:
    """Answer of a call."""

    is_closed: bool
    is_superseded: bool = False
    """Another workflow has adopted the run since: this one takes no rows."""
    dispatches: list[Dispatch] = field(default_factory=list)
    steps: list[StepWork] = field(default_factory=list)


_REPEATED = """
SELECT d.id, d.step_id, s.tool_id, d.task_queue, d.priority, d.size, t.timeout_s, t.parallelism
FROM dispatches d
JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
JOIN tools t ON t.id = s.tool_id
WHERE d.workflow_run_id = $1 AND d.call_number = $2
ORDER BY d.id
"""

_STEP = f"""
SELECT s.tool_id, s.jobs_total, t.toolset, t.enabled, t.timeout_s, t.parallelism, t.max_batch,
  t.large_max_batch,
       w.allow_shared, h.blocked_reason, h.priority,
       ARRAY(SELECT DISTINCT d.task_queue FROM dispatches d
             WHERE d.run_id = s.run_id AND d.step_id = s.step_id AND d.workflow_id = $4
               AND d.closed_at IS NULL) AS queues,
       EXISTS (SELECT FROM limits l WHERE {concurrency.covers("s.workspace_id", "t.toolset")}) AS is_limited,
       {rate_limits.apply_in("s.workspace_id", "s.tool_id")} AS has_rates,
       EXISTS (SELECT FROM internal_networks n WHERE n.workspace_id = s.workspace_id) AS has_networks,
       EXISTS (SELECT FROM jobs j WHERE j.run_id = s.run_id AND j.step_id = s.step_id
                 AND j.completed_at IS NULL AND j.workspace_workers_only) AS has_own_only,
       EXISTS (SELECT FROM jobs j WHERE j.workspace_id = s.workspace_id AND j.toolset = t.toolset
                 AND j.completed_at IS NULL AND j.{SUSPECT}) AS has_suspects,
       EXISTS (SELECT FROM blackout_windows b WHERE b.workspace_id = s.workspace_id) AS has_windows,
       h.closed_at IS NOT NULL AS is_closed, s.closed_at IS NOT NULL AS is_step_closed,
       h.owner IS DISTINCT FROM $3 AS is_superseded,
       {is_paused("s.workspace_id", "s.run_id", "t.toolset")} AS is_paused
FROM run_steps s
JOIN job_histories h ON h.id = s.run_id
JOIN workspaces w ON w.id = s.workspace_id
JOIN tools t ON t.id = s.tool_id
WHERE s.run_id = $1 AND s.step_id = $2
FOR KEY SHARE OF h
"""

_INSERT = """
INSERT INTO dispatches (id, workspace_id, run_id, step_id, workflow_id, workflow_run_id, call_number,
                        task_queue, priority, size)
SELECT u.id, $1, $2, $3, $4, $5, $6, u.task_queue, u.priority, u.size
FROM unnest($7::uuid[], $8::text[], $9::smallint[], $10::int[]) AS u (id, task_queue, priority, size)
"""

_MARK = """
UPDATE jobs SET dispatch_id = u.dispatch_id
FROM unnest($1::uuid[], $2::uuid[]) AS u (id, dispatch_id)
WHERE jobs.id = u.id
"""

_IDS = "SELECT uuidv7() FROM generate_series(1, $1)"

# Jobs are locked by now. Whoever holds the run's row (a cancel, a new priority) may wait for one of them, and
# must not be waited for; it has nudged the workflow, which will say the reason at its next look.
_BLOCK = """
WITH free AS (
  SELECT id FROM job_histories WHERE id = $1 AND closed_at IS NULL FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE job_histories h SET blocked_reason = $2
FROM free
WHERE h.id = free.id AND h.blocked_reason IS DISTINCT FROM $2
"""


async def next_batches(conn: Connection, call: NextBatches) -> Batches:
    """Takes due jobs, writes their dispatches and says what is left, in one transaction of the caller.

    A workflow that does not own the run any more is told so; an adoption waits until this transaction has
    ended.

    Order: priority, then oldest first, inside each step. Uses the partial index `jobs_dispatchable`.
    """
    await locks.lock_shared(conn, locks.run_dispatch(call.run_id))
    repeated = await conn.fetch(_REPEATED, call.workflow_run_id, call.call_number)
    dispatches = [Dispatch(*row) for row in repeated]
    steps: list[StepWork] = []
    blocked: set[str] = set()
    known: str | None = None
    for step_id, room in call.rooms.items():
        step = await conn.fetchrow(_STEP, call.run_id, step_id, call.owner, call.workflow_id)
        if step is None or step["is_closed"]:
            return Batches(is_closed=True)
        if step["is_superseded"]:
            return Batches(is_closed=False, is_superseded=True)
        known = step["blocked_reason"]
        if step["is_step_closed"]:  # what is left of it is being cancelled
            steps.append(StepWork(step_id, is_live=False))
            continue
        if step["is_paused"] or not step["enabled"]:
            held_by = PAUSED if step["is_paused"] else describe_disabled_tool(step["tool_id"])
            work, why = await _look_at_held(conn, call, step_id, held_by)
        else:
            held = (
                await hold_step(conn, call.workspace_id, call.run_id, step_id) if step["has_windows"] else ()
            )
            taker = StepTaker(conn, _step_call(call, step_id), step)
            wanted = 0 if repeated else room
            taken = await taker.take(wanted)
            dispatches += await _write(conn, call, step_id, step, taken.groups)
            work = await taker.rest(taken, wanted)
            why = [
                *held,
                *await taker.missing(),
                *(() if taken.groups or step["queues"] else taken.waits_for),
            ]
        steps.append(work)
        blocked.update(why if work.is_live else ())
    reason = "; ".join(sorted(blocked)) or None
    if reason != known:
        await conn.execute(_BLOCK, call.run_id, reason)
    return Batches(is_closed=False, dispatches=dispatches, steps=steps)


def _step_call(call: NextBatches, step_id: str) -> StepCall:
    return StepCall(call.run_id, call.workspace_id, step_id, call.workflow_id, call.least_batch)


async def _look_at_held(
    conn: Connection, call: NextBatches, step_id: str, held_by: str
) -> tuple[StepWork, list[str]]:
    if not await has_live_jobs(conn, call.run_id, step_id):
        return StepWork(step_id, is_live=False), []
    return StepWork(step_id, is_live=True, next_due_s=PAUSED_LOOK_S), [held_by]


async def _write(
    conn: Connection, call: NextBatches, step_id: str, step: Record, groups: Sequence[Group]
) -> list[Dispatch]:
    if not groups:
        return []
    ids = [row[0] for row in await conn.fetch(_IDS, len(groups))]
    dispatches = [
        Dispatch(
            dispatch_id=i,
            step_id=step_id,
            tool_id=step["tool_id"],
            task_queue=group.task_queue,
            priority=group.rows[0]["priority"],
            size=len(group.rows),
            timeout_s=step["timeout_s"],
            parallelism=step["parallelism"],
        )
        for i, group in zip(ids, groups, strict=True)
    ]
    await conn.execute(
        _INSERT,
        call.workspace_id,
        call.run_id,
        step_id,
        call.workflow_id,
        call.workflow_run_id,
        call.call_number,
        ids,
        [dispatch.task_queue for dispatch in dispatches],
        [dispatch.priority for dispatch in dispatches],
        [dispatch.size for dispatch in dispatches],
    )
    pairs = [(row["id"], i) for i, group in zip(ids, groups, strict=True) for row in group.rows]
    await conn.execute(_MARK, [pair[0] for pair in pairs], [pair[1] for pair in pairs])
    return dispatches
