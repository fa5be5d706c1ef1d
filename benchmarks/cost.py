"""The time, CPU and WAL that a load costs, up to the moment when every lane has consumed its events."""

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Self

import asyncpg
import psutil

from benchmarks.waiting import wait_until
from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.bridge.events import Lane
from runlane.db.connection import Pool

_WAL_POSITION = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint"

_SUMMARIES_ARE_CURRENT: Final = """
SELECT NOT EXISTS (SELECT FROM pending_summary_runs)
  AND NOT EXISTS (SELECT FROM pending_summary_hosts)
  AND NOT EXISTS (SELECT FROM target_summaries WHERE stale_since IS NOT NULL)
"""


@dataclass(frozen=True, slots=True)
class Cost:
    """The resources that `jobs` jobs used."""

    jobs: int
    seconds: float
    cpu_s: dict[str, float]
    """By process. `client` is the benchmark itself."""
    other_cpu_s: float
    """Used meanwhile by everything else on the machine."""
    wal_bytes: int
    """Written by the whole PostgreSQL server, including full-page images."""

    @classmethod
    def total(cls, costs: Sequence[Self]) -> Self:
        """Add up measurements of the same processes."""
        return cls(
            sum(cost.jobs for cost in costs),
            round(sum(cost.seconds for cost in costs), 4),
            {name: round(sum(cost.cpu_s[name] for cost in costs), 3) for name in costs[0].cpu_s},
            round(sum(cost.other_cpu_s for cost in costs), 3),
            sum(cost.wal_bytes for cost in costs),
        )

    @property
    def jobs_per_s(self) -> float:
        return self.jobs / self.seconds

    @property
    def cpu_ms_per_job(self) -> float:
        return 1000 * sum(self.cpu_s.values()) / self.jobs

    @property
    def wal_kb_per_job(self) -> float:
        """In units of 1,000 bytes."""
        return self.wal_bytes / self.jobs / 1000

    def line(self) -> str:
        busiest = sorted(self.cpu_s.items(), key=lambda item: -item[1])
        shares = ", ".join(f"{name} {1000 * s / self.jobs:.2f}" for name, s in busiest if s > 0)
        return (
            f"{self.jobs:,} jobs, {self.jobs_per_s:,.0f}/s; per job {self.wal_kb_per_job:.1f} KB of WAL and "
            f"{self.cpu_ms_per_job:.2f} ms of CPU ({shares}); "
            f"other load {self.other_cpu_s / self.seconds:.2f} cores"
        )


async def measure_cost(
    pool: Pool, read_cpu: Callable[[], Mapping[str, float]], jobs: int, load: Callable[[], Awaitable[object]]
) -> Cost:
    """Run a load. `read_cpu` returns the cumulative CPU seconds of the processes that count, by name."""
    wal_before = await pool.fetchval(_WAL_POSITION)
    cpu_before, busy_before = read_cpu(), _machine_busy_s()
    client_before, began = time.process_time(), time.perf_counter()
    await load()
    seconds, client_s = time.perf_counter() - began, time.process_time() - client_before
    busy_s = _machine_busy_s() - busy_before
    cpu_s = {name: spent - cpu_before.get(name, 0.0) for name, spent in read_cpu().items()}
    cpu_s = {name: round(spent, 3) for name, spent in (cpu_s | {"client": client_s}).items()}
    other_s = round(max(0.0, busy_s - sum(cpu_s.values())), 3)
    return Cost(jobs, round(seconds, 4), cpu_s, other_s, await pool.fetchval(_WAL_POSITION) - wal_before)


async def is_drained(pool: Pool) -> bool:
    """Return whether every event is recorded and published, and every lane has consumed it."""
    async with pool.acquire() as conn:
        if await conn.fetchval("SELECT EXISTS (SELECT FROM pending_scan_events)"):
            return False
        status = await get_bus_status(conn)
    current = {lane.lane for lane in status.lanes if lane.lag_events == 0}
    return status.unpublished == 0 and current >= set(Lane)


async def wait_until_drained(pool: Pool, began: float | None = None) -> None:
    """See `wait_until` for `began`."""
    await wait_until(lambda: is_drained(pool), began)


async def wait_for_summaries(pool: Pool) -> None:
    """Wait for the recount of target and host summaries, which would burden the next measurement."""
    await wait_until(lambda: pool.fetchval(_SUMMARIES_ARE_CURRENT))


async def vacuum(url: str) -> None:
    """Do the work that autovacuum would otherwise do during the next measurement."""
    conn = await asyncpg.connect(url)
    try:
        await conn.execute("SET client_min_messages = error")
        await conn.execute("VACUUM ANALYZE")
    finally:
        await conn.close()


def _machine_busy_s() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)
