"""`make bench ARGS=--large`: a 100,000-job run and a run cancelled halfway.

One job of the first run is held until all others have completed. Compare counts (history events, memory,
buffers), since times depend on the machine.
"""

import asyncio
import os
import signal
import sys
import time
from dataclasses import dataclass
from typing import Final
from uuid import UUID

import httpx2
from redis.asyncio import Redis
from temporalio.client import Client, WorkflowFailureError
from temporalio.exceptions import CancelledError

from benchmarks import cpu, growth, large_bus, memory, registry
from benchmarks.cost import wait_until_drained
from benchmarks.histories import History, fetch_histories
from benchmarks.large_bus import LargeBus, Neighbor
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.maintenance.invariants import check
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.claims import ClaimRequest, claim_jobs
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.worker.confinement import marked_processes

JOBS: Final = 100_000
TIMEOUT_S: Final = 3_600
POLL_S: Final = 2.0
EDGE: Final = 5
"""The first and last 1/EDGE of the run are compared."""

_DONE: Final = "SELECT count(*)::int FROM jobs WHERE run_id = $1 AND completed_at IS NOT NULL"

_TIMINGS: Final = """
SELECT extract(epoch FROM max(j.completed_at) FILTER (WHERE n = $2) - min(h.created_at))::float8 AS first_s,
       extract(epoch FROM max(j.completed_at) FILTER (WHERE n = $3)
                          - max(j.completed_at) FILTER (WHERE n = $3 - $2))::float8 AS last_s,
       extract(epoch FROM min(j.picked_at) - $4)::float8 AS claim_s,
       max(j.attempt) AS attempts
FROM (SELECT run_id, completed_at, picked_at, attempt, row_number() OVER (ORDER BY completed_at) AS n
      FROM jobs WHERE run_id = $1) j
JOIN job_histories h ON h.id = j.run_id
"""

_CANCELLED: Final = "SELECT count(*)::int FROM jobs WHERE run_id = $1 AND status = 'cancelled'"

_CANCEL_EVENTS: Final = """
SELECT count(*)::int FROM outbox WHERE type = 'job.cancelled' AND data ->> 'run_id' = $1::text
"""

_IS_ADMITTED: Final = "SELECT bool_and(admitted_at IS NOT NULL) FROM run_steps WHERE run_id = $1"

_HAS_BACKGROUND_WORK: Final = """
SELECT EXISTS (SELECT FROM operations WHERE finished_at IS NULL) OR EXISTS (SELECT FROM pending_scan_events)
"""

_HELD: Final = """
SELECT j.id, j.status, j.attempt, j.worker_id, j.dispatch_id FROM jobs j
WHERE j.run_id = $1 AND j.spec ->> 'host' = $2
"""

_WAITING: Final = """
SELECT d.id, d.size, w.id AS worker_id, w.incarnation
FROM dispatches d JOIN workers w ON w.workspace_id = d.workspace_id AND w.status = 'online'
WHERE d.run_id = $1 AND d.closed_at IS NULL AND d.size = coalesce($2, d.size)
  AND d.size = (SELECT count(*) FROM jobs j WHERE j.dispatch_id = d.id AND j.completed_at IS NULL
                                              AND j.status = 'pending')
ORDER BY d.id DESC LIMIT 1
"""


@dataclass(frozen=True, slots=True)
class Sizes:
    jobs: int


@dataclass(frozen=True, slots=True)
class LargeResults:
    run: LargeRun
    cancelled: CancelledRun
    bus: LargeBus


@dataclass(frozen=True, slots=True)
class LargeRun:
    """Measurements of the run with one held job."""

    jobs: int
    seconds: float
    """The time to complete all jobs except the held one."""
    first_s: float
    last_s: float
    """Seconds for the first and for the last fifth of the jobs."""
    cpu_first: float
    cpu_last: float
    """CPU seconds per 1,000 jobs in the first and last fifth."""
    claim_first: int
    claim_last: int
    """Buffers per claim near 10% of the run, and for the last batch of the same size."""
    first_claim_s: float
    """Measured from the commit of the run."""
    held: str
    """Status of the held job when all others had completed."""
    attempts: int
    """The maximum over all jobs."""
    histories: list[History]
    peaks: dict[str, float]
    drain_s: float
    lags: list[large_bus.Lag]
    violations: list[str]


@dataclass(frozen=True, slots=True)
class CancelledRun:
    """Measurements of the run that is cancelled halfway."""

    run_id: UUID
    jobs: int
    response_s: float
    rest_s: float
    """From the request until workflows, events and lanes were idle."""
    events: int
    """`job.cancelled` events of the run."""
    histories: list[History]
    violations: list[str]


async def measure(platform: Platform, pool: Pool, client: Client, sizes: Sizes) -> LargeResults:
    """Measure both runs on an otherwise idle platform."""
    targets = await registry.make_targets(pool, platform.workspace_id, sizes.jobs)
    neighbor = await Neighbor.make(platform, pool)
    run = await measure_run(platform, pool, client, targets, neighbor)
    cancelled = await measure_cancel(platform, pool, client, targets)
    audited_s, notified_s, unnotified = await neighbor.latencies()
    bridge = LargeBus(
        lags=run.lags,
        lost=await large_bus.count_lost_events(pool),
        backfilled=large_bus.backfilled(platform),
        audited_s=audited_s,
        notified_s=notified_s,
        unnotified=unnotified,
        notified=await large_bus.count_notifications(pool, cancelled.run_id),
        cancelled=cancelled.jobs,
    )
    return LargeResults(run, cancelled, bridge)


async def measure_run(
    platform: Platform, pool: Pool, client: Client, targets: list[UUID], neighbor: Neighbor
) -> LargeRun:
    """Run one step over all targets while another workspace publishes events."""
    held = await pool.fetchval("SELECT value FROM targets WHERE id = $1", targets[len(targets) // 2])
    memory.reset_peaks(platform.stack)
    run_id, began = await _start(platform, pool, targets, {"hold": held}), time.monotonic()
    written_at = await pool.fetchval("SELECT clock_timestamp()")
    watch = _ProgressMonitor(platform, pool, run_id, len(targets))
    async with neighbor.publishing():
        await asyncio.wait_for(watch.until(len(targets) - 1), TIMEOUT_S)
        seconds = time.monotonic() - began
        lags = await large_bus.catch_up(pool)
    (row,) = await pool.fetch(_HELD, run_id, held)
    _release_held_job(row["worker_id"], row["dispatch_id"])
    drain_s = await wait_until_idle(pool, client, run_id)
    (timings,) = await pool.fetch(
        _TIMINGS, run_id, len(targets) // EDGE, _without_tail(len(targets)), written_at
    )
    return LargeRun(
        jobs=len(targets),
        seconds=seconds,
        first_s=timings["first_s"],
        last_s=timings["last_s"],
        cpu_first=watch.cpu_between(0, 1),
        cpu_last=watch.cpu_between(EDGE - 1, EDGE),
        claim_first=watch.claims[0],
        claim_last=watch.claims[-1],
        first_claim_s=timings["claim_s"],
        held=row["status"],
        attempts=timings["attempts"],
        histories=await fetch_histories(client, pool, run_id),
        peaks=memory.peaks(platform.stack),
        drain_s=drain_s,
        lags=lags,
        violations=await find_violations(platform, pool),
    )


async def measure_cancel(platform: Platform, pool: Pool, client: Client, targets: list[UUID]) -> CancelledRun:
    """Cancel a run when half of its jobs have finished."""
    run_id = await _start(platform, pool, targets, {})
    await asyncio.wait_for(
        _ProgressMonitor(platform, pool, run_id, len(targets)).until(len(targets) // 2), TIMEOUT_S
    )
    headers = {"Authorization": f"Bearer {platform.profile.api_key}"}
    async with httpx2.AsyncClient(
        base_url=platform.profile.api_url, headers=headers, trust_env=False, timeout=120
    ) as http:
        began = time.monotonic()
        response = await http.post(f"/v1/runs/{run_id}/cancel", json={"reason": "benchmark"})
        response_s = time.monotonic() - began
        response.raise_for_status()
    await wait_until_idle(pool, client, run_id)
    return CancelledRun(
        run_id=run_id,
        jobs=await pool.fetchval(_CANCELLED, run_id),
        response_s=response_s,
        rest_s=time.monotonic() - began,
        events=await pool.fetchval(_CANCEL_EVENTS, str(run_id)),
        histories=await fetch_histories(client, pool, run_id),
        violations=await find_violations(platform, pool),
    )


async def _start(platform: Platform, pool: Pool, targets: list[UUID], config: dict[str, object]) -> UUID:
    definition = parse_definition({"name": "large", "jobs": {"only": {"run": "noop", "config": config}}})
    request = StartRun(platform.workspace_id, definition, ScanOptions(targets), "large", kind="bench")
    async with pool.acquire() as conn, conn.transaction():
        return (await start_run(conn, request)).run_id


class _ProgressMonitor:
    """A progress monitor that samples CPU time and claim cost."""

    def __init__(self, platform: Platform, pool: Pool, run_id: UUID, jobs: int) -> None:
        self._platform, self._pool, self._run_id, self._jobs = platform, pool, run_id, jobs
        self._spent: list[tuple[int, float]] = [(0, self._cpu())]
        self.claims: list[int] = []
        self._claim_size: int | None = None

    def _cpu(self) -> float:
        return sum(cpu.spent(self._platform.stack).values())

    def cpu_between(self, first: int, last: int) -> float:
        """Return the CPU seconds per 1,000 jobs between two samples."""
        (done, before), (then, after) = self._spent[first], self._spent[last]
        return 1000 * (after - before) / max(1, then - done)

    async def until(self, jobs: int) -> None:
        while True:
            done = await self._pool.fetchval(_DONE, self._run_id)
            print(f"\r{done:,} of {self._jobs:,} jobs", end="", file=sys.stderr, flush=True)
            if done >= min(len(self._spent) * self._jobs // EDGE, _without_tail(self._jobs)):
                self._spent.append((done, self._cpu()))
            if done >= jobs:
                return
            if (not self.claims and await self._is_steady(done)) or done >= 0.8 * self._jobs:
                await self._claim()
            await asyncio.sleep(POLL_S)

    async def _is_steady(self, done: int) -> bool:
        """Return whether 10% are done and all jobs are admitted, so that the table has stopped growing."""
        return done >= self._jobs // 10 and await self._pool.fetchval(_IS_ADMITTED, self._run_id)

    async def _claim(self) -> None:
        # Batches shrink at the end of a run. A claim has a fixed cost, so only equal sizes are comparable.
        row = await self._pool.fetchrow(_WAITING, self._run_id, self._claim_size)
        if row is None:
            return
        request = ClaimRequest(
            row["id"], f"bench/{row['id']}", row["worker_id"], row["incarnation"], row["size"]
        )
        claimed: list[int] = []

        async def call(conn: Connection) -> None:
            claimed.append(len((await claim_jobs(conn, request)).jobs))

        touched = await growth.count_buffers(self._pool, call)
        # Discard the sample if a worker claimed some of the jobs first.
        if set(claimed) == {row["size"]}:
            self._claim_size = row["size"]
            self.claims.append(round(touched * 100 / row["size"]))


def _without_tail(jobs: int) -> int:
    """Exclude the last 1%, because the held job's batch is merged only by a sweep."""
    return jobs * 99 // 100


def _release_held_job(worker_id: UUID, dispatch_id: UUID) -> None:
    for pid, mark in marked_processes():
        if mark == f"{worker_id}/{dispatch_id}":
            os.kill(pid, signal.SIGUSR1)


async def wait_until_idle(pool: Pool, client: Client, run_id: UUID) -> float:
    """Wait for the run to end, then return the seconds until operations and lanes have drained."""
    try:
        await asyncio.wait_for(client.get_workflow_handle(names.run_workflow_id(run_id)).result(), TIMEOUT_S)
    except WorkflowFailureError as error:
        if not isinstance(error.cause, CancelledError):
            raise
    ended = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S), pool.acquire() as conn:
        while await conn.fetchval(_HAS_BACKGROUND_WORK):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.1)
    await wait_until_drained(pool)
    return time.monotonic() - ended


async def find_violations(platform: Platform, pool: Pool) -> list[str]:
    redis = Redis.from_url(platform.settings.redis_url)
    async with pool.acquire() as conn:
        violations = await check(conn, redis, at_rest=True)
    await redis.aclose()
    return [f"{violation.name}: {violation.count}, {', '.join(violation.sample)}" for violation in violations]
