"""What runs cost while they only wait: half of them for an approval, and half for a time."""

import asyncio
from collections.abc import Sequence
from typing import Final

from benchmarks import cpu
from benchmarks.cost import wait_until_drained
from benchmarks.installation import announce
from benchmarks.report import Bound
from benchmarks.waiting import wait_until
from runlane.cli.platform import Platform
from runlane.db.connection import Pool
from runlane.maintenance.recovery import START_GRACE_S
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions

RUNS: Final = 2_000
MAX_RATIO: Final = 2.0
"""The bound for up to `RUNS` runs. Larger numbers are only reported."""
MINUTES: Final = 2
"""Whole minutes, so that each measurement has as many sweeps and health checks."""
CHUNK_SIZE: Final = 200

_STEPS: Final = ({"run": "approval"}, {"run": "wait", "config": {"duration": "1d"}})
_COUNT_WAITING: Final = "SELECT count(*) FROM jobs WHERE status = 'in_progress'"
_HAVE_STARTED: Final = "SELECT NOT EXISTS (SELECT FROM job_histories WHERE status = 'accepted')"


async def measure(platform: Platform, pool: Pool, counts: Sequence[int]) -> list[Bound]:
    """Compare the CPU time of the installation, which must be empty, with that at each number of runs."""
    empty_s = await _measure_minute_s(platform, "Empty")
    bounds = []
    for count in sorted(counts):
        await _fill(platform, pool, count)
        ratio = await _measure_minute_s(platform, f"{count:,} waiting runs") / empty_s
        announce(f"That is {ratio:.2f} times the empty installation")
        if count <= RUNS:
            bounds.append(
                Bound(f"CPU with {count:,} waiting runs ÷ CPU with none", ratio, MAX_RATIO, False, "×")
            )
    return bounds


async def _fill(platform: Platform, pool: Pool, count: int) -> None:
    definitions = [parse_definition({"name": "waiting", "jobs": {"hold": step}}) for step in _STEPS]
    before_s = sum(cpu.spent(platform.stack).values())
    for first in range(await pool.fetchval(_COUNT_WAITING), count, CHUNK_SIZE):
        async with pool.acquire() as conn:
            for number in range(first, min(first + CHUNK_SIZE, count)):
                async with conn.transaction():
                    await start_run(
                        conn,
                        StartRun(platform.workspace_id, definitions[number % 2], ScanOptions(), "waiting"),
                    )
        await wait_until(lambda: pool.fetchval(_HAVE_STARTED))
    await wait_until(lambda: pool.fetchval(f"SELECT ({_COUNT_WAITING}) = $1", count))
    await wait_until_drained(pool)
    announce(f"Starting the runs took {sum(cpu.spent(platform.stack).values()) - before_s:.0f} CPU s")


async def _measure_minute_s(platform: Platform, label: str) -> float:
    await asyncio.sleep(START_GRACE_S)  # The sweep ignores younger runs.
    before = cpu.spent(platform.stack)
    await asyncio.sleep(60 * MINUTES)
    spent = {name: (total - before[name]) / MINUTES for name, total in cpu.spent(platform.stack).items()}
    parts = ", ".join(f"{name} {seconds:.2f}" for name, seconds in spent.items())
    announce(f"{label}: {sum(spent.values()):.2f} CPU s a minute ({parts})")
    return sum(spent.values())
