# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Job dispatch: grouping a run's pending jobs into batches to send to scan workers.

Each batch has a row in `dispatches`. Jobs are selected with
`WHERE dispatch_id IS NULL ... FOR UPDATE SKIP LOCKED`, so concurrent or retried calls never put a job in two
batches. The query leaves out jobs that cannot start yet, for example because no suitable worker is online.
Such jobs therefore never block the jobs behind them.
"""

import math
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands, locks, query
from runlane.db.connection import Connection, Record
from runlane.registry.fleet import routing
from runlane.registry.fleet.presence import send_control_message
from runlane.registry.fleet.routing import WORKSPACE_ONLY, ZONE_SQL, Routes, describe_unserved_zones
from runlane.registry.lifecycle.batch_sizes import (
    BATCHES_PER_SLOT,
    LARGE_STEP,
    BatchLimits,
    batch_size,
    min_batch_size,
)
from runlane.registry.lifecycle.blocked_reasons import (
    PAUSED_RECHECK_S,
    BlockCode,
    BlockedReason,
    load_reasons,
    sort_reasons,
)
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING, is_optional_sql
from runlane.registry.lifecycle.pending_reason import describe_disabled_tool, describe_no_worker
from runlane.registry.lifecycle.states import NO_WORKER
from runlane.registry.lifecycle.waits import has_live_jobs, store_reasons
from runlane.registry.policies import blackouts, exclusions, rate_limits
from runlane.registry.policies.fair_share import SHARE_RECHECK_S, ShareKey, get_shared_usage
from runlane.registry.policies.pauses import is_paused_sql
from runlane.registry.policies.rate_limits import HEAD_JOBS, RateCapacity, wait_for_rates
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category, ProcessMode, Toolset

MAX_DUE_COUNT: Final = 10_000
"""Counting of due jobs stops here, because a larger backlog gets full-size batches anyway."""

LOCKED_RECHECK_S: Final = 1.0
"""The delay before retrying due jobs that another transaction had locked."""

SUSPECT_RECHECK_S: Final = 60.0
"""Recheck interval while a possible poison job waits for another one, whose cancellation sends no nudge."""

NO_WORKER_RECHECK_S: Final = 600.0
"""Recheck interval for jobs without an online worker, in case the nudge sent when one joins is lost."""


MAX_ADDRESS_JOBS: Final = 50
"""The probe jobs of one step that may be on their way to one address. More would only share its request rate
and approach their time limit, while other addresses wait.
"""

SUSPECT_LOSSES: Final = 2
SUSPECT: Final = f"losses >= {SUSPECT_LOSSES}"
"""SQL for a possible poison job: one that lost two workers (index `jobs_suspect`). Such jobs run one at a
time, so that the job that crashes workers is identified and the others finish.
"""

_ELIGIBLE: Final = f"""run_id = $run_id AND step_id = $step_id AND {LIVE_JOB} AND status = {PENDING}
    AND dispatch_id IS NULL AND ($has_no_worker OR {ZONE_SQL} = ANY($served_zones::uuid[]))
    AND (target_id = ANY($exhausted::uuid[]) OR run_id = ANY($exhausted)
         OR cardinality($exhausted) > 0 AND EXISTS (
           SELECT FROM rates r WHERE r.id = ANY($exhausted) AND {rate_limits.covers_sql("r", "jobs")}))
        IS NOT TRUE
    AND (cardinality($crowded::text[]) = 0 OR (spec ->> 'address' = ANY($crowded)) IS NOT TRUE)"""

_JOBS_BY_ADDRESS = f"""
SELECT j.spec ->> 'address', count(*) FROM dispatches d JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB}
WHERE d.run_id = $1 AND d.step_id = $2 AND d.closed_at IS NULL AND j.spec ->> 'address' IS NOT NULL
GROUP BY 1
"""

_COUNT_DUE = f"""
SELECT count(*) FROM (
  SELECT 1 FROM jobs
  WHERE {_ELIGIBLE} AND NOT ({SUSPECT}) AND due_at <= clock_timestamp()
  ORDER BY priority, created_at, id
  LIMIT $limit
) due
"""


def _select_due_sql(keys: str) -> str:
    return f"""
SELECT id, priority, {ZONE_SQL} AS zone_id, isolated, run_id, target_id, {keys} AS keys,
  CASE category WHEN '{Category.VULNERABILITIES}' THEN service_id END AS site_id,
  CASE WHEN $spreads THEN spec ->> 'address' END AS address
FROM jobs
WHERE {_ELIGIBLE} AND NOT ({SUSPECT}) AND due_at <= clock_timestamp()
ORDER BY priority, created_at, id
LIMIT $limit
FOR UPDATE SKIP LOCKED
"""


_SELECT_DUE = _select_due_sql("NULL")
_SELECT_DUE_WITH_KEYS = _select_due_sql(rate_limits.keys_sql("jobs"))

# Which of the rate limits in `$candidates` block the step's first jobs.
_BLOCKING_RATES = f"""
SELECT DISTINCT k.key FROM (
  SELECT {rate_limits.keys_sql("jobs")} AS keys FROM jobs
  WHERE {_ELIGIBLE} AND NOT ({SUSPECT}) AND due_at <= clock_timestamp()
  ORDER BY priority, created_at, id
  LIMIT {HEAD_JOBS}
) head
CROSS JOIN unnest(head.keys) AS k (key)
WHERE k.key = ANY($candidates::uuid[])
"""

_IS_SUSPECT_DISPATCHED = f"""
SELECT EXISTS (SELECT 1 FROM jobs o
               WHERE o.workspace_id = $1 AND o.toolset = $2 AND o.{LIVE_JOB} AND o.{SUSPECT}
                 AND o.dispatch_id IS NOT NULL)
"""

_RUNS_WITH_WAITING_SUSPECTS = f"""
SELECT DISTINCT o.run_id FROM jobs j
JOIN jobs o ON o.workspace_id = j.workspace_id AND o.toolset = j.toolset
WHERE j.id = ANY($1::uuid[]) AND o.{LIVE_JOB} AND o.{SUSPECT} AND o.dispatch_id IS NULL
"""

_SELECT_SUSPECT = f"""
SELECT id, priority, {ZONE_SQL} AS zone_id, isolated FROM jobs
WHERE {_ELIGIBLE} AND {SUSPECT} AND due_at <= clock_timestamp()
ORDER BY priority, created_at, id
LIMIT 1
FOR UPDATE SKIP LOCKED
"""


_PENDING_IN_ZONES = f"""
SELECT ARRAY(
  SELECT id FROM jobs
  WHERE run_id = $1 AND step_id = $2 AND {LIVE_JOB} AND status = {PENDING} AND {ZONE_SQL} = ANY($3::uuid[])
  FOR UPDATE SKIP LOCKED)
"""

_UNCLAIMED = f"""
SELECT workspace_id::text AS workspace, task_queue AS queue FROM dispatches d
WHERE id = $1 AND EXISTS (SELECT FROM jobs WHERE dispatch_id = d.id AND {LIVE_JOB} AND status = {PENDING})
"""

_NEXT_DUE = f"""
SELECT extract(epoch FROM min(due_at) FILTER (WHERE NOT ({SUSPECT})) - clock_timestamp())::float8 AS plain,
       extract(epoch FROM min(due_at) FILTER (WHERE {SUSPECT}) - clock_timestamp())::float8 AS suspect
FROM jobs
WHERE {_ELIGIBLE}
"""


@dataclass(frozen=True, slots=True)
class StepBacklog:
    """Whether a step still has unfinished jobs, and when more of them can be sent to workers."""

    step_id: str
    is_live: bool
    """Whether any job of the step is pending or in progress."""
    has_more: bool = False
    """Whether due jobs remain that did not fit into the requested batches."""
    next_due_s: float | None = None
    """Seconds until the next back-off ends, if no job can be dispatched now."""


@dataclass(frozen=True, slots=True)
class DispatchRequest:
    """A workflow's request for batches of jobs to start.

    `workflow_run_id` and `call_number` together are its idempotency key: a retry repeats both.
    """

    run_id: UUID
    workspace_id: UUID
    workflow_id: str
    workflow_run_id: str
    owner: str
    """Temporal run id of the workflow that drives the run: the caller, or the parent of a shard."""
    call_number: int
    max_batches: dict[str, int]
    """Maximum number of batches by step id. With 0, only the step's backlog is reported."""
    min_batch_size: int = 1
    max_batch_size: int = 100


@dataclass(frozen=True, slots=True)
class Dispatch:
    """A batch of jobs that is ready to start. `dispatch_id` becomes the id of its Temporal activity."""

    dispatch_id: UUID
    step_id: str
    tool_id: str
    task_queue: str
    priority: int
    size: int
    timeout_s: float
    """Timeout per job."""
    parallelism: int
    """How many jobs of the batch run concurrently."""

    @property
    def is_shared(self) -> bool:
        return self.task_queue.startswith(names.SHARED_QUEUE_PREFIX)


@dataclass(frozen=True, slots=True)
class DispatchResult:
    """The newly dispatched batches of jobs, and the work that is still waiting in each requested step."""

    is_closed: bool
    is_superseded: bool = False
    """Another workflow has taken over the run, so the caller gets no more batches."""
    dispatches: list[Dispatch] = field(default_factory=list)
    steps: list[StepBacklog] = field(default_factory=list)
    worker_slots: dict[str, int] = field(default_factory=dict)
    """The slots of the online workers of each step's toolset. Paused and closed steps are omitted."""
    blocked_reasons: list[BlockedReason] = field(default_factory=list)
    """The reasons of all the run's steps, including those that were not requested."""


@dataclass(frozen=True, slots=True)
class RoutedBatch:
    """The jobs of one batch and their task queue."""

    rows: Sequence[Record]
    task_queue: str


async def announce_if_waiting(conn: Connection, dispatch_id: UUID) -> bool:
    """Tell a workspace's own workers about an urgent batch that nobody has claimed. Return whether it did."""
    if row := await conn.fetchrow(_UNCLAIMED, dispatch_id):
        await send_control_message(conn, {"kind": "urgent", **row})
    return row is not None


async def nudge_waiting_suspects(conn: Connection, suspect_ids: Sequence[UUID]) -> None:
    """Wake the runs whose possible poison jobs waited for these ones, whose attempts have just ended."""
    # Uses the index jobs_suspect.
    if rows := await conn.fetch(_RUNS_WITH_WAITING_SUSPECTS, suspect_ids):
        await commands.nudge_nowait(conn, [names.run_workflow_id(row["run_id"]) for row in rows])


@asynccontextmanager
async def _without_sorting(conn: Connection) -> AsyncIterator[None]:
    """Turn off PostgreSQL's `enable_sort` within the block, so that jobs are read in index order.

    A query can then stop at its LIMIT. Otherwise the planner, which has no statistics for a new run, would
    read and sort all of the run's jobs each time. If the block raises, the transaction's rollback restores
    the setting.
    """
    await conn.execute("SET LOCAL enable_sort = off")
    yield
    await conn.execute("SET LOCAL enable_sort TO DEFAULT")


class BatchSelector:
    """Selects due jobs of one step and groups them into batches for scan workers."""

    def __init__(self, conn: Connection, call: DispatchRequest, step_id: str, step: Record) -> None:
        self.wait_reasons: list[BlockedReason] = []
        self._conn = conn
        self._call = call
        self._step_id = step_id
        self._step = step
        self._toolset: str = step["toolset"]
        self._routes = Routes(call.workspace_id, self._toolset, {})
        self._zones: list[UUID] = []
        self._exhausted: list[UUID] = []  # The keys of the rate limits that are used up.
        self._tool = TOOLS.get(step["tool_id"])  # None for a connector.
        self._spreads = self._tool is not None and self._tool.shares_slots
        self._by_address: Counter[str] = Counter()  # The jobs that are on their way.
        self._due = 0  # A capped count of the due jobs.
        self._recheck_s: float | None = None  # Set if due jobs are waiting for capacity.

    @property
    def worker_slots(self) -> int:
        """The online workers' total slots for this step's toolset, in batches.

        Valid only after `select` has been called.
        """
        return sum(self._routes.slots.values())

    async def select(self, capacity: int) -> list[RoutedBatch]:
        """Select and lock the jobs for up to `capacity` batches. The caller stores the batches."""
        conn, call = self._conn, self._call
        allow_shared, queues = self._step["allow_shared"], self._step["queues"]
        routes = await routing.load_routes(conn, call.workspace_id, self._toolset, allow_shared=allow_shared)
        await routing.recall_stranded_jobs(conn, call.run_id, self._step_id, call.workflow_id, routes, queues)
        self._routes, self._zones = routes, routes.live_zones
        if self._step["is_optional"]:
            await self._skip_unserved_jobs()
        shared_capacity = await self._apply_fair_share()
        rates = await self._apply_rate_limits() if self._step["has_rates"] else None
        if self._spreads:
            self._by_address.update(
                dict(map(tuple, await conn.fetch(_JOBS_BY_ADDRESS, call.run_id, self._step_id)))
            )
        if capacity <= 0 or call.workspace_id in self._exhausted:
            return []
        return self._route(await self._select_jobs(capacity, rates), shared_capacity)

    async def get_backlog(self, selected: Sequence[RoutedBatch], capacity: int) -> StepBacklog:
        """Report whether the step has unfinished jobs, and when it can next send jobs to workers.

        `selected` holds the batches that were just selected. Their jobs count as unfinished.
        """
        step_id = self._step_id
        if self._due > sum(len(batch.rows) for batch in selected) and self._recheck_s is None:
            return StepBacklog(step_id, is_live=True, has_more=True)
        if capacity == 0 and self._recheck_s is None and await self._has_due():
            return StepBacklog(step_id, is_live=True, has_more=True)  # Saves reading the whole backlog below.
        if not selected and not await has_live_jobs(self._conn, self._call.run_id, step_id):
            return StepBacklog(step_id, is_live=False)
        next_due_s = await self._get_next_due_s()
        if capacity == 0 and next_due_s is not None and next_due_s <= 0:
            return StepBacklog(step_id, is_live=True, has_more=True)
        return StepBacklog(step_id, is_live=True, next_due_s=next_due_s)

    async def find_missing_workers(self) -> list[BlockedReason]:
        """Return a reason for each kind of worker that pending jobs need but that is not online."""
        if self._has_other_zones:
            texts = await describe_unserved_zones(self._conn, self._call.run_id, self._step_id, self._routes)
        else:
            texts = [] if self._routes.is_served else [describe_no_worker(self._toolset)]
        return [BlockedReason(BlockCode.NO_WORKER, self._step_id, text) for text in texts]

    async def _skip_unserved_jobs(self) -> None:
        """Skip the jobs whose online workers all lack the tool. Jobs without any online worker still wait."""
        conn, call = self._conn, self._call
        online = await routing.load_routes(
            conn, call.workspace_id, Toolset.PROBE, allow_shared=self._step["allow_shared"]
        )
        zones = [zone for zone in online.live_zones if zone not in self._zones]
        if zones and (job_ids := await conn.fetchval(_PENDING_IN_ZONES, call.run_id, self._step_id, zones)):
            await exclusions.skip_jobs(conn, job_ids, NO_WORKER)
            await commands.nudge_nowait(conn, [call.workflow_id])  # It may be waiting for their batches.

    async def _apply_fair_share(self) -> int | None:
        """Return how many more batches this workspace may send to the workers that all workspaces share.

        Returns None if no limit applies.
        """
        if self._routes.get_route(routing.NO_NETWORK)[0] != names.shared_scan_queue(self._toolset):
            return None
        usage = await get_shared_usage(self._conn, ShareKey(self._call.workspace_id, self._toolset))
        if usage.capacity == 0:
            self._zones.remove(routing.NO_NETWORK)
            reason = f"{usage.dispatched} of {usage.max_slots} shared slots while others wait"
            self._wait(SHARE_RECHECK_S, BlockCode.FAIR_SHARE, reason)
        return usage.capacity

    async def _apply_rate_limits(self) -> RateCapacity:
        """Leave jobs out of the next batches if their rate limit is used up.

        Returns the capacity that the workspace's rate limits have left.
        """
        workspace_id, tool_id = self._call.workspace_id, self._step["tool_id"]
        step = (self._call.run_id, self._step_id)
        rates = await rate_limits.get_capacity(self._conn, workspace_id, tool_id, step, count_unclaimed=True)
        self._exhausted = rates.exhausted_keys()
        if workspace_id in self._exhausted or (self._exhausted and not await self._has_due()):
            reason = await rate_limits.describe_wait(self._conn, rates)
            self._wait(rate_limits.RECHECK_S, BlockCode.RATE, reason)
        await self._register_rate_waiter()
        return rates

    async def _register_rate_waiter(self) -> None:
        """Add the step to the waiting list of each rate limit that blocks its next jobs."""
        workspace_id, step = self._call.workspace_id, (self._call.run_id, self._step_id)
        args = self._filter | {"exhausted": (), "candidates": self._exhausted}
        keys = await query.fetch_values(self._conn, _BLOCKING_RATES, **args) if self._exhausted else []
        await wait_for_rates(self._conn, workspace_id, step, keys)

    async def _select_jobs(self, capacity: int, rates: RateCapacity | None) -> list[list[Record]]:
        step, slots = self._step, self.worker_slots
        min_size, max_size = self._get_size_range()
        spread = BATCHES_PER_SLOT * max(1, slots) * max_size if min_size < max_size else 0
        count_limit = max(min(spread, MAX_DUE_COUNT), capacity * max_size) + 1
        async with _without_sorting(self._conn):
            self._due = due = await self._count_due(count_limit)
            size = max_size if due == count_limit else batch_size(due, slots, max_size, min_size)
            if rates is not None and _runs_sequentially(step["tool_id"]):
                size = 1
            statement = _SELECT_DUE if rates is None else _SELECT_DUE_WITH_KEYS
            args = self._filter | {"limit": capacity * size, "spreads": self._spreads}
            rows = await query.fetch_records(self._conn, statement, **args) if due else []
            if self._spreads and len(spread_rows := self._spread(rows)) < len(rows):
                rows = spread_rows
                self._due = due = await self._count_due(count_limit) + len(rows)
        fitting = rows if rates is None else rates.select_fitting(rows)
        if (
            len(fitting) < len(rows) == due
        ):  # The remaining jobs all wait, so results must free their shares at once.
            self._recheck_s = rate_limits.RECHECK_S
        batches = list(_group_jobs(fitting, size, keeps_sites=not _runs_sequentially(step["tool_id"])))[
            :capacity
        ]
        if step["has_suspects"] and len(batches) < capacity:
            batches += await self._select_suspect()
        return batches

    def _spread(self, rows: Sequence[Record]) -> list[Record]:
        """Leave out the jobs beyond `MAX_ADDRESS_JOBS`."""
        kept = []
        for row in rows:
            if self._by_address[row["address"]] < MAX_ADDRESS_JOBS:
                kept.append(row)
                self._by_address[row["address"]] += row["address"] is not None
        return kept

    def _get_size_range(self) -> tuple[int, int]:
        """Return the minimum and the maximum jobs per batch. If they conflict, the maximum applies."""
        step, call, jobs = self._step, self._call, self._step["expected_jobs"]
        tool = self._tool
        # A program that takes a whole batch shares one rate among its jobs, so more jobs take longer.
        parallelism = 1 if _runs_sequentially(step["tool_id"]) else step["parallelism"]
        useful_size = min_batch_size(jobs, self.worker_slots, parallelism)
        if self._spreads:  # Two processes per CPU are enough. More would only cost their start.
            useful_size = min(parallelism, math.ceil(jobs / max(1, self.worker_slots // 4)))
        return (
            max(call.min_batch_size, tool.min_batch if tool else 1, useful_size),
            min(call.max_batch_size, BatchLimits(step["max_batch"], step["large_max_batch"]).max_size(jobs)),
        )

    async def _select_suspect(self) -> list[list[Record]]:
        """Select one job that is suspected of crashing workers, so that it runs in a batch of its own.

        Only one such job at a time may be queued or running per workspace and toolset. If there already is
        one, nothing is selected.
        """
        await locks.lock(self._conn, f"suspects/{self._call.workspace_id}/{self._toolset}")
        if await self._is_suspect_dispatched():
            return []
        return [[row] for row in await query.fetch_records(self._conn, _SELECT_SUSPECT, **self._filter)]

    def _route(self, batches: Sequence[Sequence[Record]], shared_capacity: int | None) -> list[RoutedBatch]:
        routed: list[RoutedBatch] = []
        for rows in batches:
            queue = self._routes.get_route(rows[0]["zone_id"])[0]
            if shared_capacity is not None and queue == names.shared_scan_queue(self._toolset):
                if shared_capacity == 0:
                    continue
                shared_capacity -= 1
            routed.append(RoutedBatch(rows, queue))
        return routed

    async def _get_next_due_s(self) -> float | None:
        ((plain, suspect),) = await query.fetch_records(self._conn, _NEXT_DUE, **self._filter)
        if self._recheck_s is not None and (plain is None or plain <= 0):
            plain = self._recheck_s
        if suspect is not None and await self._is_suspect_dispatched():
            suspect = max(suspect, SUSPECT_RECHECK_S)
        no_worker_s = NO_WORKER_RECHECK_S if self._routes.is_served and self._has_other_zones else None
        return min((delay for delay in (plain, suspect, no_worker_s) if delay is not None), default=None)

    async def _is_suspect_dispatched(self) -> bool:
        return bool(await self._conn.fetchval(_IS_SUSPECT_DISPATCHED, self._call.workspace_id, self._toolset))

    async def _has_due(self) -> bool:
        async with _without_sorting(self._conn):
            return bool(await self._count_due(1))

    async def _count_due(self, limit: int) -> int:
        return int(await query.fetch_value(self._conn, _COUNT_DUE, **self._filter, limit=limit))

    def _wait(self, recheck_s: float, code: BlockCode, text: str) -> None:
        self._recheck_s = recheck_s
        self.wait_reasons.append(BlockedReason(code, self._step_id, text))

    @property
    def _filter(self) -> dict[str, object]:
        """The parameters of `_ELIGIBLE`, the SQL condition for jobs that may be sent to workers."""
        return {
            "run_id": self._call.run_id,
            "step_id": self._step_id,
            "has_no_worker": not self._routes.is_served,
            "served_zones": self._zones,
            "exhausted": self._exhausted,  # The keys of the rate limits that are used up.
            "crowded": [address for address, jobs in self._by_address.items() if jobs >= MAX_ADDRESS_JOBS],
        }

    @property
    def _has_other_zones(self) -> bool:
        """Whether some of the step's jobs may need special workers, such as those in an internal network."""
        has_workspace_only = (
            self._step["has_workspace_only"] and WORKSPACE_ONLY not in self._routes.live_zones
        )
        return bool(has_workspace_only or self._step["has_networks"])


def _group_jobs(rows: Iterable[Record], size: int, *, keeps_sites: bool) -> Iterable[list[Record]]:
    """Group consecutive jobs into batches of at most `size` jobs.

    The jobs of a batch have the same priority and need the same workers. A job that is marked as `isolated`
    gets a batch of its own. The checks of one site on its addresses stay together, even beyond `size`: if
    they were merged apart, another name of that site could get a second finding in between.
    """
    batch: list[Record] = []
    for row in rows:
        fits = (
            batch
            and not row["isolated"]
            and not batch[0]["isolated"]
            and (
                len(batch) < size
                or (keeps_sites and row["site_id"] and row["site_id"] == batch[-1]["site_id"])
            )
            and batch[0]["priority"] == row["priority"]
            and batch[0]["zone_id"] == row["zone_id"]
        )
        if batch and not fits:
            yield batch
            batch = []
        batch.append(row)
    if batch:
        yield batch


_REPEATED = """
SELECT d.id, d.step_id, s.tool_id, d.task_queue, d.priority, d.size, t.timeout_s, t.parallelism
FROM dispatches d
JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
JOIN tools t ON t.id = s.tool_id
WHERE d.workflow_run_id = $1 AND d.call_number = $2
ORDER BY d.id
"""

# While the jobs of a step are still being created, the number of targets tells whether it will be large.
_STEP = f"""
SELECT s.tool_id, t.toolset, t.enabled, t.timeout_s, t.parallelism, t.max_batch, t.large_max_batch,
       CASE WHEN s.admitted_at IS NOT NULL OR s.jobs_total > {LARGE_STEP} THEN s.jobs_total
            ELSE (SELECT greatest(count(*), s.jobs_total)
                  FROM (SELECT FROM run_targets WHERE run_id = $1 LIMIT {LARGE_STEP + 1}) r)
       END AS expected_jobs,
       w.allow_shared, h.blocked_reasons, {is_optional_sql("s")} AS is_optional,
       ARRAY(SELECT DISTINCT d.task_queue FROM dispatches d
             WHERE d.run_id = s.run_id AND d.step_id = s.step_id AND d.workflow_id = $4
               AND d.closed_at IS NULL) AS queues,
       {rate_limits.applies_sql("s.workspace_id", "s.run_id", "s.tool_id")} AS has_rates,
       EXISTS (SELECT FROM internal_networks n WHERE n.workspace_id = s.workspace_id) AS has_networks,
       EXISTS (SELECT FROM jobs j WHERE j.run_id = s.run_id AND j.step_id = s.step_id
                 AND j.completed_at IS NULL AND j.workspace_workers_only) AS has_workspace_only,
       EXISTS (SELECT FROM jobs j WHERE j.workspace_id = s.workspace_id AND j.toolset = t.toolset
                 AND j.completed_at IS NULL AND j.{SUSPECT}) AS has_suspects,
       {blackouts.exists_sql("s.workspace_id")} AS has_windows,
       h.closed_at IS NOT NULL AS is_closed, s.closed_at IS NOT NULL AS is_step_closed,
       h.owner IS DISTINCT FROM $3 AS is_superseded,
       {is_paused_sql("s.workspace_id", "s.run_id", "t.toolset")} AS is_paused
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
SELECT u.id, $workspace_id, $run_id, $step_id, $workflow_id, $workflow_run_id, $call_number,
       u.task_queue, u.priority, u.size
FROM unnest($ids::uuid[], $task_queues::text[], $priorities::smallint[], $sizes::int[])
  AS u (id, task_queue, priority, size)
"""

_ASSIGN_JOBS = """
UPDATE jobs SET dispatch_id = u.dispatch_id
FROM unnest($1::uuid[], $2::uuid[]) AS u (id, dispatch_id)
WHERE jobs.id = u.id
"""

_IDS = "SELECT uuidv7() FROM generate_series(1, $1)"


_READ_REASONS = "SELECT blocked_reasons FROM job_histories WHERE id = $1"


async def next_batches(conn: Connection, call: DispatchRequest) -> DispatchResult:
    """Create and return the next batches of jobs to send to scan workers, for the steps that `call` names.

    Jobs are chosen by priority and then age. Idempotent: a repeated request returns the same batches. Runs in
    the caller's transaction.
    """
    # The lock stops a restarted workflow from taking over the run during this transaction. Job selection uses
    # the index jobs_dispatchable.
    await locks.lock_shared(conn, locks.run_dispatch(call.run_id))
    repeated = await conn.fetch(_REPEATED, call.workflow_run_id, call.call_number)
    dispatches = [Dispatch(*row) for row in repeated]
    steps: list[StepBacklog] = []
    slots: dict[str, int] = {}
    blocked: list[BlockedReason] = []
    step = None
    for step_id, capacity in call.max_batches.items():
        step = await conn.fetchrow(_STEP, call.run_id, step_id, call.owner, call.workflow_id)
        if step is None or step["is_closed"]:
            return DispatchResult(is_closed=True)
        if step["is_superseded"]:
            return DispatchResult(is_closed=False, is_superseded=True)
        if step["is_step_closed"]:  # Its remaining jobs are being cancelled.
            steps.append(StepBacklog(step_id, is_live=False))
            continue
        if step["is_paused"] or not step["enabled"]:
            is_live = await has_live_jobs(conn, call.run_id, step_id)
            backlog = StepBacklog(step_id, is_live=is_live, next_due_s=PAUSED_RECHECK_S if is_live else None)
            reasons = [_explain_stop(step_id, step)]
        else:
            reasons = []
            if step["has_windows"]:
                reasons += await blackouts.defer_step_jobs(conn, call.workspace_id, call.run_id, step_id)
            selector = BatchSelector(conn, call, step_id, step)
            count = 0 if repeated else capacity
            selected = await selector.select(count)
            slots[step_id] = selector.worker_slots
            dispatches += await _create_dispatches(conn, call, step_id, step, selected)
            backlog = await selector.get_backlog(selected, count)
            reasons += await selector.find_missing_workers()
            if not selected and not step["queues"]:
                reasons += selector.wait_reasons
        steps.append(backlog)
        if backlog.is_live:
            blocked += reasons
    if stored := step or await conn.fetchrow(_READ_REASONS, call.run_id):
        blocked += [r for r in load_reasons(stored["blocked_reasons"]) if r.step_id not in call.max_batches]
        await store_reasons(conn, call.run_id, stored, blocked)
    return DispatchResult(
        is_closed=False,
        dispatches=dispatches,
        steps=steps,
        worker_slots=slots,
        blocked_reasons=sort_reasons(blocked),
    )


def _explain_stop(step_id: str, step: Record) -> BlockedReason:
    if step["is_paused"]:
        return BlockedReason(BlockCode.PAUSED, step_id, "paused")
    return BlockedReason(BlockCode.TOOL_DISABLED, step_id, describe_disabled_tool(step["tool_id"]))


async def _create_dispatches(
    conn: Connection, call: DispatchRequest, step_id: str, step: Record, groups: Sequence[RoutedBatch]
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
    await query.execute(
        conn,
        _INSERT,
        workspace_id=call.workspace_id,
        run_id=call.run_id,
        step_id=step_id,
        workflow_id=call.workflow_id,
        workflow_run_id=call.workflow_run_id,
        call_number=call.call_number,
        ids=ids,
        task_queues=[dispatch.task_queue for dispatch in dispatches],
        priorities=[dispatch.priority for dispatch in dispatches],
        sizes=[dispatch.size for dispatch in dispatches],
    )
    pairs = [(row["id"], i) for i, group in zip(ids, groups, strict=True) for row in group.rows]
    await conn.execute(_ASSIGN_JOBS, [pair[0] for pair in pairs], [pair[1] for pair in pairs])
    return dispatches


def _runs_sequentially(tool_id: str) -> bool:
    """Return whether a tool runs the rate-limited jobs of a batch one by one, so that they would time out."""
    return tool_id in TOOLS and TOOLS[tool_id].runner.process_mode is ProcessMode.PER_BATCH
