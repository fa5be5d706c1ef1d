"""Latency of an idle platform: one-job runs, one after another, started and cancelled over HTTP."""

import asyncio
import statistics
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID

import httpx2

from benchmarks.cost import wait_until_drained
from benchmarks.report import Bound
from runlane.cli.platform import Platform
from runlane.db.connection import Pool, Record
from runlane.scanner.confinement import marked_processes

POLL_S = 0.02
QUIET_S = 0.2
"""How long a run is left alone before polling for its end. Its times are read from the database."""
BODY = {"definition": {"name": "bench", "jobs": {"only": {"run": "noop"}}}}
ENDLESS = {"*": {"sleep_ms": 600_000}}
"""Options of a job that runs until it is cancelled."""


@dataclass(frozen=True, slots=True)
class Latency:
    """Percentiles in milliseconds over `runs` runs."""

    runs: int
    post_to_claim_p50: float
    post_to_claim_p99: float
    row_to_claim_p50: float
    row_to_claim_p99: float
    cancel_to_dead_p50: float
    """From the cancel request until the job's process exits."""
    cancel_to_dead_p99: float

    def bounds(self) -> list[Bound]:
        return [
            Bound("row → claim p50, idle", self.row_to_claim_p50, 100, False, "ms"),
            Bound("POST → claim p50, idle", self.post_to_claim_p50, 150, False, "ms"),
            Bound("POST → claim p99, idle", self.post_to_claim_p99, 400, False, "ms"),
            Bound("job cancel → process exit p99, idle", self.cancel_to_dead_p99, 1000, False, "ms"),
        ]

    def line(self) -> str:
        """Format the results that have no bound."""
        return (
            f"{self.runs} one-job runs: row → claim p99 {self.row_to_claim_p99:.0f} ms; "
            f"job cancel → process exit p50 {self.cancel_to_dead_p50:.0f} ms"
        )


async def measure(platform: Platform, pool: Pool, target_id: UUID, runs: int) -> Latency:
    """Time `runs` sequential one-job runs, then half as many job cancellations."""
    async with open_client(platform) as http:
        timings = []
        for _ in range(runs):
            await wait_until_drained(pool)  # The previous run's last events would compete for the CPU.
            timings.append(await time_run(http, pool, target_id))
        cancels = [await _cancel(http, pool, target_id) for _ in range(runs // 2)]
    posts, rows = map(list, zip(*timings, strict=True))
    return Latency(runs, *percentiles(posts), *percentiles(rows), *percentiles(cancels))


async def time_run(http: httpx2.AsyncClient, pool: Pool, target_id: UUID) -> tuple[float, float]:
    """Run one job, and return the milliseconds until its claim from the request and from its insertion."""
    sent = datetime.now(UTC)
    response = await http.post("/v1/runs", json={**BODY, "targets": [str(target_id)]})
    await asyncio.sleep(QUIET_S)
    created, claimed = await _claimed(pool, UUID(response.raise_for_status().json()["run_id"]))
    return 1000 * (claimed - sent).total_seconds(), 1000 * (claimed - created).total_seconds()


def open_client(platform: Platform) -> httpx2.AsyncClient:
    """Create an API client with the workspace's key."""
    headers = {"Authorization": f"Bearer {platform.profile.api_key}"}
    return httpx2.AsyncClient(base_url=platform.profile.api_url, headers=headers, trust_env=False)


async def _cancel(http: httpx2.AsyncClient, pool: Pool, target_id: UUID) -> float:
    """Cancel a running job and return the milliseconds until its process exits."""
    response = await http.post("/v1/runs", json={**BODY, "targets": [str(target_id)], "config": ENDLESS})
    response.raise_for_status()
    job = await _in_progress(pool, UUID(response.json()["run_id"]))
    while not _has_tool(job):  # noqa: ASYNC110  # polling
        await asyncio.sleep(POLL_S)
    sent = time.monotonic()
    (await http.post(f"/v1/jobs/{job['id']}/cancel")).raise_for_status()
    while _has_tool(job):  # noqa: ASYNC110  # polling
        await asyncio.sleep(POLL_S)
    return 1000 * (time.monotonic() - sent)


def _has_tool(job: Record) -> bool:
    return any(mark == f"{job['worker_id']}/{job['dispatch_id']}" for _, mark in marked_processes())


async def _in_progress(pool: Pool, run_id: UUID) -> Record:
    """Wait until the run's job is claimed, and return it."""
    while True:
        job = await pool.fetchrow(
            "SELECT id, worker_id, dispatch_id FROM jobs WHERE run_id = $1 AND status = 'in_progress'", run_id
        )
        if job is not None:
            return job
        await asyncio.sleep(POLL_S)


async def _claimed(pool: Pool, run_id: UUID) -> tuple[datetime, datetime]:
    """Wait for the run to close, and return its job's creation and claim times."""
    while True:
        row = await pool.fetchrow(
            """SELECT j.created_at, j.picked_at FROM jobs j JOIN job_histories h ON h.id = j.run_id
               WHERE h.id = $1 AND h.closed_at IS NOT NULL""",
            run_id,
        )
        if row is not None:
            return row["created_at"], row["picked_at"]
        await asyncio.sleep(POLL_S)


def percentiles(values: list[float]) -> tuple[float, float]:
    """Return p50 and p99."""
    cuts = statistics.quantiles(values, n=100, method="inclusive")
    return statistics.median(values), cuts[98]
