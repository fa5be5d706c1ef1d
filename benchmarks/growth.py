"""The effect of finished jobs on the buffers that claims and frequent sweeps access.

The real functions run in transactions that are rolled back.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID, uuid4

import asyncpg

from benchmarks.report import Bound
from runlane.db.connection import Connection, Pool, open_pool
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import recovery, workers
from runlane.maintenance.built_in_tools import seed_tools
from runlane.maintenance.migrate import upgrade
from runlane.registry.definitions.model import parse_definition
from runlane.registry.scan_jobs import finalization
from runlane.registry.scan_jobs.claims import ClaimRequest, claim_jobs

MAX_RATIO: Final = 1.2
"""The limit for the ratio of buffers with and without finished jobs."""

FINISHED: Final = 1_000_000

LIVE: Final = 10_000
"""The number of unfinished jobs."""

BATCH: Final = 25
ROUNDS: Final = 3
"""The minimum of the rounds is used, because the first one fills caches."""

CLAIM: Final = "claim"

_START: Final = UUID(int=0)
_PAGE: Final = 1_000

Call = Callable[[Connection], Awaitable[object]]

# Unlogged tables fill faster and are read in the same way. A table can become unlogged only after those that
# refer to it, so this repeats until nothing changes.
SET_UNLOGGED: Final = """
DO $$
DECLARE name regclass; has_changed boolean := true;
BEGIN
  WHILE has_changed LOOP
    has_changed := false;
    FOR name IN
      SELECT t.oid FROM pg_class t
      WHERE t.relnamespace = 'public'::regnamespace AND t.relkind = 'r' AND t.relpersistence = 'p'
        AND NOT EXISTS (SELECT FROM pg_constraint k JOIN pg_class source ON source.oid = k.conrelid
                        WHERE k.confrelid = t.oid AND source.oid <> t.oid AND source.relpersistence = 'p')
    LOOP
      EXECUTE format('ALTER TABLE %s SET UNLOGGED', name);
      has_changed := true;
    END LOOP;
  END LOOP;
END $$
"""

_RUN: Final = """
INSERT INTO job_histories (workspace_id, name, definition, status, created_at, closed_at)
SELECT $1, 'growth', $2, CASE WHEN $3 THEN 'completed' ELSE 'running' END,
       clock_timestamp() - interval '1 hour', CASE WHEN $3 THEN clock_timestamp() END
FROM generate_series(1, $4) RETURNING id
"""

_STEP: Final = """
INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, opened_at, scope_as_of,
                       closed_at)
SELECT h.workspace_id, h.id, 'a', 0, 'a', 'noop', h.status, h.created_at, h.created_at, h.closed_at
FROM job_histories h WHERE h.id = ANY($1::uuid[])
"""

_TARGET: Final = """
INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'growth.lab.test')
ON CONFLICT DO NOTHING
"""

_WORKER: Final = """
INSERT INTO workers (tenancy, workspace_id, name, token_digest, incarnation, status, toolsets, heartbeat_at,
                     stream_seen_at)
VALUES ('workspace', $1, 'growth', $2, $3, 'online', '{probe}', clock_timestamp(), clock_timestamp())
RETURNING id
"""

_DISPATCHES: Final = """
INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id, call_number, task_queue,
                        priority, size, created_at)
SELECT $1, $2, 'a', 'run/' || $2::uuid, 'growth', n, 'queue', 2, $4, clock_timestamp() - interval '1 hour'
FROM generate_series(1, $3) n RETURNING id
"""

NTH_ID: Final = "((SELECT left(uuidv7()::text, 24)) || lpad(to_hex(n), 12, '0'))::uuid"
"""SQL for an id that rises with `n`, like a UUIDv7, which would cost a read of the random device per row."""

_JOBS: Final = f"""
INSERT INTO jobs (id, workspace_id, run_id, step_id, tool_id, toolset, category, target_id, subject_id, spec,
                  status, dispatch_id, attempt, worker_id, picked_at, completed_at)
SELECT {NTH_ID}, $1, ($2::uuid[])[1 + n * cardinality($2::uuid[]) / $3], 'a', 'noop', 'probe', 'bench', t.id,
       {NTH_ID}, '{{}}',
       $4, CASE WHEN cardinality($5::uuid[]) > 0 THEN ($5::uuid[])[1 + n / $6] END,
       ($4 <> 'pending')::int, CASE WHEN $4 <> 'pending' THEN $7::uuid END,
       CASE WHEN $4 <> 'pending' THEN clock_timestamp() END,
       CASE WHEN $4 = 'completed' THEN clock_timestamp() END
FROM targets t, generate_series(0, $3::int - 1) n
WHERE t.workspace_id = $1 AND t.value = 'growth.lab.test'
"""  # noqa: S608  # Interpolates only constants.

_ATTEMPTS: Final = """
INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                          ended_at, outcome)
SELECT j.id, 1, j.workspace_id, coalesce(j.dispatch_id, j.run_id), $1, $2, 'growth', j.completed_at,
       CASE WHEN j.completed_at IS NOT NULL THEN 'completed' END
FROM jobs j WHERE j.worker_id = $1 AND j.run_id = ANY($3::uuid[])
"""

_TOUCHED: Final = """
SELECT coalesce(sum(hits), 0)::bigint + coalesce(sum(reads), 0)::bigint
FROM pg_stat_get_backend_io(pg_backend_pid()) WHERE object = 'relation'
"""


@dataclass(frozen=True, slots=True)
class Growth:
    """Buffer counts by operation, without and with `finished` jobs."""

    finished: int
    before: Mapping[str, int]
    after: Mapping[str, int]

    @property
    def claim(self) -> float:
        """The buffer ratio of a claim."""
        return self.after[CLAIM] / self.before[CLAIM]

    @property
    def sweeps(self) -> float:
        """The buffer ratio of all sweeps together."""
        return _sweeps(self.after) / _sweeps(self.before)


def _sweeps(touched: Mapping[str, int]) -> int:
    return sum(number for name, number in touched.items() if name != CLAIM)


def bounds(growth: Growth) -> list[Bound]:
    name = f"with {growth.finished:,} finished jobs: buffers of"
    return [
        Bound(f"{name} a claim", growth.claim, MAX_RATIO, False, "×"),
        Bound(f"{name} sweeps", growth.sweeps, MAX_RATIO, False, "×"),
    ]


def table(growth: Growth) -> str:
    lines = [f"buffers accessed with {LIVE:,} live jobs and 0 or {growth.finished:,} finished jobs"]
    lines += [f"  {name:<22} {number:>7} {growth.after[name]:>7}" for name, number in growth.before.items()]
    return "\n".join([*lines, ""])


async def measure(stack: Stack) -> Growth:
    """Measure on two databases, without and with finished jobs, that no platform process uses.

    No long write transaction may run meanwhile, in any database. It would keep PostgreSQL from pruning the
    rows of rolled-back rounds, which inflates the counts.
    """
    async with _open_dataset(stack, 0) as without, _open_dataset(stack, FINISHED) as grown:
        return Growth(FINISHED, await buffers(*without), await buffers(*grown))


@asynccontextmanager
async def _open_dataset(stack: Stack, finished: int) -> AsyncIterator[tuple[Pool, Dataset]]:
    name = f"growth_{finished}"
    async with temporary_database(stack, name) as (owner_url, pool):
        # Skipping the foreign key checks, which takes a superuser, makes the inserts much faster.
        admin_url = database_url(str(stack.database_admin), name)
        no_checks = {"session_replication_role": "replica"}
        async with await open_pool(admin_url, size=1, name="bench", planner=no_checks) as loader:
            await loader.execute(SET_UNLOGGED)
            workspace_id = await pool.fetchval("INSERT INTO workspaces (name) VALUES ('growth') RETURNING id")
            dataset = await create_dataset(pool, owner_url, workspace_id)
            if finished:
                await add_finished(loader, dataset, finished)
        yield pool, dataset


@asynccontextmanager
async def temporary_database(stack: Stack, name: str) -> AsyncIterator[tuple[str, Pool]]:
    """Create a temporary migrated database, and yield its owner URL and a pool."""
    if stack.database_admin is None:
        raise RuntimeError("This benchmark requires the embedded PostgreSQL server.")
    admin = await asyncpg.connect(stack.database_admin)
    await admin.execute(f"CREATE DATABASE {name} OWNER runlane")
    try:
        owner_url = database_url(stack.urls.database_owner, name)
        await upgrade(owner_url)
        pool = await open_pool(database_url(stack.urls.database_system, name), size=2, name="bench")
        await seed_tools(pool, enable_noop=True)
        yield owner_url, pool
        await pool.close()
    finally:
        await admin.execute(f"DROP DATABASE {name} WITH (FORCE)")
        await admin.close()


def database_url(url: str, name: str) -> str:
    return urlunsplit(urlsplit(url)._replace(path=f"/{name}"))


@dataclass(frozen=True, slots=True)
class Dataset:
    """One workspace's unfinished jobs, split equally into pending, dispatched and in progress."""

    owner_url: str
    workspace_id: UUID
    worker_id: UUID
    incarnation: UUID
    dispatch_id: UUID
    """A batch that can be claimed."""


async def create_dataset(pool: Pool, owner_url: str, workspace_id: UUID, live: int = LIVE) -> Dataset:
    """Insert the live rows and update the planner statistics."""
    incarnation = uuid4()
    await pool.execute(_TARGET, workspace_id)
    worker_id = await pool.fetchval(_WORKER, workspace_id, uuid4().bytes * 2, incarnation)
    run_ids = await _runs(pool, workspace_id, 1, is_closed=False)
    third = live // 3
    batches = third // BATCH + 1
    dispatch_rows = [
        await pool.fetch(_DISPATCHES, workspace_id, run_ids[0], batches, BATCH) for _ in range(2)
    ]
    dispatched, running = [[row["id"] for row in rows] for rows in dispatch_rows]
    for status, dispatches in (("pending", []), ("pending", dispatched), ("in_progress", running)):
        await pool.execute(_JOBS, workspace_id, run_ids, third, status, dispatches, BATCH, worker_id)
    await pool.execute(_ATTEMPTS, worker_id, incarnation, run_ids)
    await _vacuum(owner_url)
    return Dataset(owner_url, workspace_id, worker_id, incarnation, dispatched[0])


async def add_finished(pool: Pool, dataset: Dataset, count: int, runs_count: int = 100) -> None:
    """Insert `count` completed jobs in closed runs, each with one attempt."""
    run_ids = await _runs(pool, dataset.workspace_id, runs_count, is_closed=True)
    async with pool.acquire() as conn:
        await conn.execute(
            _JOBS,
            dataset.workspace_id,
            run_ids,
            count,
            "completed",
            [],
            BATCH,
            dataset.worker_id,
            timeout=900,
        )
        await conn.execute(_ATTEMPTS, dataset.worker_id, dataset.incarnation, run_ids, timeout=900)
    await _vacuum(dataset.owner_url)


async def buffers(pool: Pool, dataset: Dataset) -> Mapping[str, int]:
    """Return the buffers accessed by each operation, with custom or generic plans, whichever is more."""
    await pool.expire_connections()
    counts = {}
    for name, call in _calls(dataset).items():
        # PostgreSQL may switch to a generic plan at the sixth execution, which is in the second count.
        early, _, late = [await count_buffers(pool, call) for _ in range(3)]
        counts[name] = max(early, late)
    return counts


def _calls(dataset: Dataset) -> Mapping[str, Call]:
    request = ClaimRequest(dataset.dispatch_id, str(uuid4()), dataset.worker_id, dataset.incarnation, BATCH)
    return {
        CLAIM: lambda conn: claim_jobs(conn, request),
        "sweep silent_workers": lambda conn: workers.find_silent(conn, _START, _PAGE),
        "sweep missing_polls": lambda conn: workers.find_not_polling(conn, _START, _PAGE, 60),
        "sweep late_nudges": lambda conn: recovery.repeat_nudges(conn, _PAGE),
        "sweep lost_workflows": lambda conn: recovery.find_open_runs(conn, _START, _PAGE),
        "sweep orphaned_jobs": _orphans,
        "sweep slow_batches": lambda conn: finalization.nudge_slow_batches(conn, _PAGE),
        "sweep failed_merges": lambda conn: recovery.find_failed_merges(conn, _START, _PAGE),
        "sweep stalled_runs": recovery.find_stalled,
    }


async def _orphans(conn: Connection) -> None:
    await recovery.nudge_unowned(conn, _PAGE)
    await recovery.find_orphaned(conn, _START, _PAGE)


async def count_buffers(pool: Pool, call: Call) -> int:
    """Return the fewest buffers that a call accesses over several rolled-back rounds."""
    async with pool.acquire() as conn:
        # The first execution reads catalogs, which would be subtracted as overhead from the first round.
        await _touched(conn)
        return min([await _count_buffers_once(conn, call) for _ in range(ROUNDS)])


async def _count_buffers_once(conn: Connection, call: Call) -> int:
    before = await _touched(conn)
    idle = await _touched(conn) - before
    transaction = conn.transaction()
    await transaction.start()
    try:
        await call(conn)
    finally:
        await transaction.rollback()
    return int(await _touched(conn) - before - 2 * idle)


async def _touched(conn: Connection) -> int:
    await conn.execute("SELECT pg_stat_force_next_flush()")
    touched: int = await conn.fetchval(_TOUCHED)
    return touched


async def _runs(pool: Pool, workspace_id: UUID, count: int, *, is_closed: bool) -> list[UUID]:
    definition = parse_definition({"name": "growth", "jobs": {"a": {"run": "noop"}}}).as_json()
    rows = await pool.fetch(_RUN, workspace_id, definition, is_closed, count)
    run_ids = [row["id"] for row in rows]
    await pool.execute(_STEP, run_ids)
    return run_ids


async def _vacuum(owner_url: str) -> None:
    """Update planner statistics and visibility maps, as autovacuum would."""
    owner = await asyncpg.connect(owner_url)
    for table in ("jobs", "job_attempts", "job_histories", "run_steps", "dispatches"):
        await owner.execute(f"VACUUM ANALYZE {table}", timeout=900)
    await owner.close()
