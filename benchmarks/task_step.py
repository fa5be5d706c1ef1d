"""A task step over 10,000 hosts or elements, and a task that reads all its results. Part of `--large`."""

import asyncio
import time
from typing import Final
from uuid import UUID

import asyncpg
from temporalio.client import Client

from benchmarks import large, step_tasks
from benchmarks.histories import fetch_histories
from benchmarks.installation import announce
from benchmarks.large_report import MAX_EVENTS, MAX_PARENT_EVENTS
from benchmarks.report import Bound
from runlane.cli.platform import Platform
from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions

HOSTS: Final = 10_000
MAX_READ_S: Final = 10.0
"""A query that read the whole step for each of its jobs took over 20 s."""
SETTINGS: Final = {"RUNLANE_WORK_APPS": step_tasks.__name__}

_HOST_STEPS: Final = {
    "each": {"run": "task:bench.name_host", "for_each": "host"},
    "count": {"run": "task:bench.count_results", "needs": ["each"]},
}
_ELEMENT_STEPS: Final = {
    "list": {"run": "task:bench.list_numbers", "config": {"count": HOSTS}},
    "each": {"run": "task:bench.repeat_number", "for_each": "list"},
    "count": {"run": "task:bench.count_numbers", "needs": ["each"]},
}

# The target's own name is the remaining host.
_ADD_HOSTS: Final = """
WITH target AS (
  INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'steps.test') RETURNING id
), hosts AS (
  INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
  SELECT $1, id, 'host-' || n || '.steps.test', now(), now() FROM target, generate_series(2, $2) n
)
SELECT id FROM target
"""

_IS_CLOSED: Final = "SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1"

_FIFTHS_S: Final = """
SELECT extract(epoch FROM max(completed_at) - min(completed_at))::float8
FROM (SELECT completed_at, ntile(5) OVER (ORDER BY completed_at) AS fifth FROM jobs
      WHERE run_id = $1 AND step_id = 'each') j
GROUP BY fifth ORDER BY fifth
"""

_COUNT: Final = """
SELECT result, extract(epoch FROM completed_at - created_at)::float8 FROM jobs
WHERE run_id = $1 AND step_id = 'count' AND status = 'completed'
"""


async def measure(platform: Platform, pool: Pool, client: Client) -> list[Bound]:
    target_id = await pool.fetchval(_ADD_HOSTS, platform.workspace_id, HOSTS)
    return [
        *await measure_step(platform, pool, client, "hosts", _HOST_STEPS, target_id),
        *await measure_step(platform, pool, client, "elements", _ELEMENT_STEPS, target_id),
    ]


async def measure_step(
    platform: Platform, pool: Pool, client: Client, subjects: str, steps: object, target_id: UUID
) -> list[Bound]:
    definition, began = parse_definition({"name": "tasks", "jobs": steps}), time.monotonic()
    async with pool.acquire() as conn, conn.transaction():
        request = StartRun(platform.workspace_id, definition, ScanOptions([target_id]), "task step")
        run_id = (await start_run(conn, request)).run_id
    async with asyncio.timeout(large.TIMEOUT_S):
        while not await pool.fetchval(_IS_CLOSED, run_id):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.2)
    seconds = time.monotonic() - began
    await large.wait_until_idle(pool, client, run_id)
    (results, hosts), read_s = (await pool.fetch(_COUNT, run_id))[0]
    rates = ", ".join(f"{HOSTS / 5 / row[0]:.0f}" for row in await pool.fetch(_FIFTHS_S, run_id))
    histories = await fetch_histories(client, pool, run_id)
    owner = await asyncpg.connect(platform.settings.database_url)
    await owner.execute("ANALYZE")  # The run can end before autovacuum has given the checks any statistics.
    await owner.close()
    violations = await large.find_violations(platform, pool)
    announce(
        f"A task on {HOSTS:,} {subjects}: {seconds:.0f} s; jobs/s by "
        f"fifth: {rates}; {histories[0].size_bytes:,} bytes of history"
    )
    for violation in violations:
        print(violation)
    name = f"task step on {subjects}"
    longest = max(history.events for history in histories)
    return [
        Bound(f"{name}: events of the longest history", longest, MAX_EVENTS, False, ""),
        Bound(f"{name}: events of the run's workflow", histories[0].events, MAX_PARENT_EVENTS, False, ""),
        Bound(f"{name}: results lost or repeated", HOSTS - hosts + results - hosts, 0, False, ""),
        Bound(f"{name}: reading all results", read_s, MAX_READ_S, False, "s"),
        Bound(f"{name}: invariant violations", len(violations), 0, False, ""),
    ]
