"""The latency of a one-job run that is started over HTTP."""

import asyncio
import statistics
from datetime import UTC, datetime
from uuid import UUID

import httpx2

from runlane.cli.platform import Platform
from runlane.db.connection import Pool

POLL_S = 0.02
QUIET_S = 0.2
"""How long a run is left alone before polling for its end. Its times are read from the database."""
BODY = {"definition": {"name": "bench", "jobs": {"only": {"run": "noop"}}}}
ENDLESS = {"*": {"sleep_ms": 600_000}}
"""Options of a job that runs until it is cancelled."""


async def time_run(http: httpx2.AsyncClient, pool: Pool, target_id: UUID) -> tuple[float, float]:
    """Run one job, and return the milliseconds until its claim from the request and from its insertion."""
    sent = datetime.now(UTC)
    response = await http.post("/v1/runs", json={**BODY, "scope": {"targets": [str(target_id)]}})
    await asyncio.sleep(QUIET_S)
    created, claimed = await _claimed(pool, UUID(response.raise_for_status().json()["run_id"]))
    return 1000 * (claimed - sent).total_seconds(), 1000 * (claimed - created).total_seconds()


def open_client(platform: Platform) -> httpx2.AsyncClient:
    """Create an API client with the workspace's key."""
    headers = {"Authorization": f"Bearer {platform.profile.api_key}"}
    return httpx2.AsyncClient(base_url=platform.profile.api_url, headers=headers, trust_env=False)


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
