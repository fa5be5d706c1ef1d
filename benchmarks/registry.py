"""No-op job throughput, from admission until every lane has consumed the events."""

import asyncio
import time
from dataclasses import dataclass
from uuid import UUID

from temporalio.client import Client

from benchmarks import cpu
from benchmarks.cost import Cost, measure_cost, wait_until_drained
from benchmarks.waiting import TIMEOUT_S
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.db.connection import Pool
from runlane.inventory.merging.assets import ensure_primary_assets
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from workflows.starters import RunToStart, start_run_workflow

_SKIP_COMMAND = "UPDATE commands SET done_at = clock_timestamp() WHERE done_at IS NULL AND workflow_id = $1"


@dataclass(frozen=True, slots=True)
class Load:
    """A run of `steps` × `jobs_per_step` no-op jobs in batches of `batch`."""

    batch: int | None
    """None leaves the batch size to the default settings."""
    jobs_per_step: int
    steps: int = 1
    sleep_ms: int = 0
    """How long each job waits."""

    @property
    def jobs(self) -> int:
        return self.jobs_per_step * self.steps


async def make_targets(pool: Pool, workspace_id: UUID, count: int) -> list[UUID]:
    """Create numbered targets with their primary assets, so that runs discover nothing new."""
    rows = await pool.fetch(
        """INSERT INTO targets (workspace_id, kind, value)
           SELECT $1, 'domain', 'bench-' || n || '.lab.test' FROM generate_series(1, $2) n
           ON CONFLICT DO NOTHING RETURNING id""",
        workspace_id,
        count,
    )
    ids = [row["id"] for row in rows]
    async with pool.acquire() as conn, conn.transaction():
        await ensure_primary_assets(conn, workspace_id, ids)
    return ids


async def measure(platform: Platform, pool: Pool, client: Client, load: Load, targets: list[UUID]) -> Cost:
    """Run one load on an idle platform."""
    run_id = UUID(int=0)

    async def run_and_drain() -> None:
        nonlocal run_id
        began = time.perf_counter()
        run_id = await start(platform, pool, client, load, platform.workspace_id, targets)
        await wait_for_run(client, run_id)
        await wait_until_drained(pool, began)

    await wait_until_drained(pool)
    cost = await measure_cost(pool, lambda: cpu.spent(platform.stack), load.jobs, run_and_drain)
    await check_completed(pool, [run_id], load.jobs)
    return cost


async def start(
    platform: Platform, pool: Pool, client: Client, load: Load, workspace_id: UUID, targets: list[UUID]
) -> UUID:
    """Start a run and return its ID. The command relay is bypassed in order to set the batch size."""
    config = {"sleep_ms": load.sleep_ms} if load.sleep_ms else {}
    jobs = {f"s{n}": {"run": "noop", "config": config} for n in range(load.steps)}
    definition = parse_definition({"name": "bench", "jobs": jobs})
    request = StartRun(
        workspace_id, definition, ScanOptions(targets[: load.jobs_per_step]), "bench", kind="bench"
    )
    async with pool.acquire() as conn, conn.transaction():
        started = await start_run(conn, request)
        await conn.execute(_SKIP_COMMAND, names.run_workflow_id(started.run_id))
    limits = platform.settings.dispatch_limits
    if load.batch is not None:
        limits.min_batch_size = limits.max_batch_size = load.batch
    await start_run_workflow(client, RunToStart(started.run_id, workspace_id, "bench"), limits)
    return started.run_id


async def wait_for_run(client: Client, run_id: UUID) -> None:
    await asyncio.wait_for(client.get_workflow_handle(names.run_workflow_id(run_id)).result(), TIMEOUT_S)


async def check_completed(pool: Pool, run_ids: list[UUID], jobs: int) -> None:
    """Raise `RuntimeError` unless the runs have exactly `jobs` jobs, all of them completed."""
    rows = await pool.fetch("SELECT status, count(*) FROM jobs WHERE run_id = ANY($1) GROUP BY 1", run_ids)
    counts = {row[0]: row[1] for row in rows}
    if counts != {"completed": jobs}:
        raise RuntimeError(f"The benchmark did not complete exactly {jobs} jobs: {counts}.")
