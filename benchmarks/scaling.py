"""Growth curves: throughput and cost per job by run size, number of workspaces and number of scan workers.

The installation has default settings, and its only scan workers are shared by all workspaces. The curves over
workspaces and workers fix the batch size, which would otherwise shrink as slots are added.

Run sizes are measured in alternating rounds, because a shared machine's speed drifts by more than the
differences between them.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import cycle, islice
from typing import Final, Self
from uuid import UUID

from temporalio.client import Client

from benchmarks import cpu, registry
from benchmarks.cost import Cost, measure_cost, vacuum, wait_for_summaries, wait_until_drained
from benchmarks.installation import announce
from benchmarks.publishing import Document, describe_origin, markdown_table
from benchmarks.registry import Load
from benchmarks.waiting import wait_until
from runlane.cli.platform import SERVER_ONLY_VARIABLES, Platform
from runlane.core.processes import python_argv
from runlane.db.connection import Pool
from runlane.local.embedded.processes import ProcessSpec
from runlane.workspaces import api_keys
from runlane.workspaces.service import WorkspacePolicy, create_workspace, update_policy

RUN_SIZES: Final = (1_000, 10_000, 100_000)
WORKSPACES: Final = (1, 10, 100, 1_000)
WORKERS: Final = (1, 2, 4, 8)
MIN_POINT_JOBS: Final = 20_000
"""Smaller runs are repeated until they add up to this many jobs, which averages out the machine's noise."""
ROUNDS: Final = 4
"""Rounds over the run sizes. Each point is the total of all rounds."""
WARM_UP_JOBS: Final = 6_000
"""Enough to reach the code and the query plans of large steps."""
SCAN_BATCH: Final = 25
"""The largest batch of a built-in scanning tool in a step of up to 5,000 jobs."""
SCAN_BATCH_RUNS: Final = 10
ONE_JOB_RUNS: Final = 20

SMALL_RUN_JOBS: Final = 10
MIN_SMALL_RUNS: Final = 48
CONCURRENT_RUNS: Final = 16

WORKER_RUNS: Final = 4
WORKER_RUN_JOBS: Final = 1_000
WAIT_MS: Final = 500
"""How long a waiting job takes, like a probe that waits for the network."""

CURVES: Final = {
    "run_size": ("One run of no-op jobs", "Jobs in the run"),
    "scan_batches": (f"One run of no-op jobs in batches of {SCAN_BATCH}", "Jobs in the run"),
    "one_job": ("The fixed cost of a run: one run of one job at a time", "Jobs in the run"),
    "workspaces": (
        f"Runs of one batch of {SMALL_RUN_JOBS} no-op jobs, {CONCURRENT_RUNS} at a time",
        "Workspaces",
    ),
    "workers": (f"{WORKER_RUNS} concurrent runs of no-op jobs", "Scan workers"),
    "workers_waiting": (f"{WORKER_RUNS} concurrent runs of jobs that wait {WAIT_MS:,} ms", "Scan workers"),
}
"""The title and the variable of each curve."""

_ONLINE_WORKERS: Final = """
SELECT count(*) >= $1 FROM workers WHERE tenancy = 'shared' AND status = 'online'
  AND stream_seen_at IS NOT NULL
"""


@dataclass(frozen=True, slots=True)
class Point:
    curve: str
    x: int
    batches: int
    cost: Cost

    @classmethod
    def total(cls, points: Sequence[Self]) -> Self:
        """Add up repeated measurements of one point."""
        batches, costs = sum(point.batches for point in points), [point.cost for point in points]
        return cls(points[0].curve, points[0].x, batches, Cost.total(costs))


@dataclass(frozen=True, slots=True)
class Tenant:
    workspace_id: UUID
    targets: list[UUID]


@dataclass(frozen=True, slots=True)
class Scaling:
    points: list[Point]

    @classmethod
    def from_document(cls, document: Document) -> Self:
        return cls([Point(**point | {"cost": Cost(**point["cost"])}) for point in document["points"]])

    def as_document(self) -> Document:
        return asdict(self)


class _Bench:
    def __init__(self, platform: Platform, pool: Pool, client: Client) -> None:
        self._platform = platform
        self._pool = pool
        self._client = client
        self._workers = 0
        self.tenants: list[Tenant] = []

    async def add_tenants(self, total: int, targets: int) -> None:
        while len(self.tenants) < total:
            async with self._pool.acquire() as conn, conn.transaction():
                workspace_id = await create_workspace(conn, f"tenant-{len(self.tenants)}")
                await update_policy(conn, workspace_id, WorkspacePolicy(allow_shared=True))
            target_ids = await registry.make_targets(self._pool, workspace_id, targets)
            self.tenants.append(Tenant(workspace_id, target_ids))

    async def add_workers(self, total: int) -> None:
        settings = self._platform.settings
        pepper = api_keys.check_pepper(settings.key_pepper.get_secret_value())
        for number in range(self._workers, total):
            name = f"scan-{number}"
            async with self._pool.acquire() as conn, conn.transaction():
                new_key = api_keys.NewKey(name, None, [api_keys.Permission.WORKER_JOIN])
                key = await api_keys.create_key(conn, new_key, pepper)
            env = dict.fromkeys(SERVER_ONLY_VARIABLES, "") | {
                "RUNLANE_API_URL": settings.api_url,
                "RUNLANE_STATE_DIR": str(settings.state_dir / name),
                "RUNLANE_WORKER_NAME": name,
                "RUNLANE_WORKER_ENROLLMENT_KEY": key.plaintext,
                "RUNLANE_WORKER_TOOLSETS": settings.worker_toolsets.partition(",")[0] or "probe=8",
            }
            spec = ProcessSpec(name, python_argv("runlane.cli", "worker", "scan"), env)
            await self._platform.stack.start_process(spec)
        self._workers = total
        await wait_until(lambda: self._pool.fetchval(_ONLINE_WORKERS, total))

    async def measure(self, curve: str, x: int, load: Load, runs: int, concurrency: int) -> Point:
        """Measure `runs` runs of a load, which the tenants start in turn."""
        tenants = islice(cycle(self.tenants if curve == "workspaces" else self.tenants[:1]), runs)
        run_ids: list[UUID] = []

        async def take_runs() -> None:
            for tenant in tenants:
                run_id = await registry.start(
                    self._platform, self._pool, self._client, load, tenant.workspace_id, tenant.targets
                )
                run_ids.append(run_id)
                await registry.wait_for_run(self._client, run_id)

        async def run_all() -> None:
            began = time.perf_counter()
            await asyncio.gather(*(take_runs() for _ in range(concurrency)))
            await wait_until_drained(self._pool, began)

        await wait_until_drained(self._pool)
        cost = await measure_cost(self._pool, self._cpu, runs * load.jobs, run_all)
        await registry.check_completed(self._pool, run_ids, cost.jobs)
        batches = await self._pool.fetchval("SELECT count(*) FROM dispatches WHERE run_id = ANY($1)", run_ids)
        announce(f"{curve} {x:,}: {cost.line()}")
        return Point(curve, x, batches, cost)

    async def measure_run_sizes(self, runs_by_size: Mapping[int, int], *, swap: bool) -> list[Point]:
        """Measure runs of each size, one run at a time, and return the points in order of size.

        `swap` exchanges the two smallest sizes, so that they take turns to follow the largest.
        """
        points, sizes = [], sorted(runs_by_size.items())
        for jobs, runs in [*reversed(sizes[:2]), *sizes[2:]] if swap else sizes:
            await self.settle()
            points.append(await self.measure("run_size", jobs, Load(None, jobs), runs, concurrency=1))
        return sorted(points, key=lambda point: point.x)

    async def settle(self) -> None:
        """Finish the background work that earlier runs have left."""
        await wait_for_summaries(self._pool)
        await vacuum(self._platform.settings.database_url)

    def _cpu(self) -> dict[str, float]:
        """Return CPU seconds by process, with all scan workers under one name."""
        totals: Counter[str] = Counter()
        for name, seconds in cpu.spent(self._platform.stack).items():
            totals.update({name.partition("-")[0]: seconds})
        return dict(totals)


async def measure(platform: Platform, pool: Pool, client: Client, scale: float = 1.0) -> Scaling:
    """Measure the curves. `scale` multiplies the numbers of jobs and workspaces, for a quick trial."""

    def scaled(number: int) -> int:
        return max(1, round(number * scale))

    bench, points = _Bench(platform, pool, client), []
    await platform.stack.stop_process("scan")
    await bench.add_workers(1)
    await bench.add_tenants(1, scaled(RUN_SIZES[-1]))
    await bench.measure("warm-up", 1, Load(None, scaled(WARM_UP_JOBS)), runs=1, concurrency=1)
    await bench.settle()
    points.append(await bench.measure("one_job", 1, Load(1, 1), ONE_JOB_RUNS, concurrency=1))
    runs_by_size = {scaled(jobs): max(1, MIN_POINT_JOBS // jobs) for jobs in RUN_SIZES}
    rounds = [await bench.measure_run_sizes(runs_by_size, swap=number % 2 == 1) for number in range(ROUNDS)]
    points += [Point.total(same_size) for same_size in zip(*rounds, strict=True)]
    await bench.settle()
    load = Load(SCAN_BATCH, scaled(RUN_SIZES[0]))
    points.append(await bench.measure("scan_batches", load.jobs, load, SCAN_BATCH_RUNS, concurrency=1))
    for count in sorted(set(map(scaled, WORKSPACES))):
        await bench.add_tenants(count, SMALL_RUN_JOBS)
        await bench.settle()
        load, runs = Load(SMALL_RUN_JOBS, SMALL_RUN_JOBS), max(count, scaled(MIN_SMALL_RUNS))
        points.append(await bench.measure("workspaces", count, load, runs, CONCURRENT_RUNS))
    for count in WORKERS:
        await bench.add_workers(count)
        await bench.measure("warm-up", count, Load(1, scaled(8 * count)), runs=1, concurrency=1)
        for curve, wait_ms in (("workers", 0), ("workers_waiting", WAIT_MS)):
            load = Load(25, scaled(WORKER_RUN_JOBS), sleep_ms=wait_ms)
            await bench.settle()
            points.append(await bench.measure(curve, count, load, WORKER_RUNS, WORKER_RUNS))
    return Scaling(points)


def tables(document: Document) -> str:
    scaling = Scaling.from_document(document)
    parts = []
    for curve, (title, variable) in CURVES.items():
        header = (variable, "Jobs/s", "Jobs per batch", "CPU ms per job", "Cores in use", "Busiest, in cores")
        if rows := [_row(point) for point in scaling.points if point.curve == curve]:
            parts += [f"**{title}**", markdown_table(header, rows)]
    parts.append(describe_origin(document))
    return "\n\n".join(parts)


def _row(point: Point) -> Sequence[str]:
    cost = point.cost
    busiest = sorted(cost.cpu_s.items(), key=lambda item: -item[1])[:4]
    return (
        f"{point.x:,}",
        f"{cost.jobs_per_s:,.0f}",
        f"{cost.jobs / point.batches:.0f}",
        f"{cost.cpu_ms_per_job:.2f}",
        f"{sum(cost.cpu_s.values()) / cost.seconds:.2f}",
        ", ".join(f"{name} {seconds / cost.seconds:.2f}" for name, seconds in busiest),
    )
