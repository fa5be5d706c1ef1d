"""`make bench`: end-to-end throughput and latency, relative to bare Temporal on the same server.

Compare ratios, since absolute rates depend on the machine. The baseline is measured before and after each
load so that background activity affects both. Exits non-zero if a bound is missed.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from temporalio.client import Client

from benchmarks import (
    bare,
    bus,
    cpu,
    deliveries,
    growth,
    large,
    large_report,
    latency,
    lists,
    merges,
    redaction,
    registry,
    report,
    work,
)
from benchmarks import gateway as benchmark_gateway
from benchmarks.registry import Load
from benchmarks.report import Baseline, Bound, Result
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.db.connection import open_pool

LOADS = (Load(1, 500), Load(25, 5_000, steps=2), Load(100, 10_000))
WARM_UP = Load(25, 500)
BARE_ACTIVITIES = 1_000
LATENCY_RUNS = 60
RESULTS = Path("bench-results.json")
SCAN_BATCHES = 128
"""Enough concurrent batches for 500 jobs to be dispatched individually."""


@contextmanager
def _bare_workers(address: str) -> Iterator[list[int]]:
    """Run the two baseline workers and yield their pids."""
    processes = [
        subprocess.Popen([sys.executable, "-m", "benchmarks.bare", kind, address], start_new_session=True)
        for kind in ("workflow", "activity")
    ]
    try:
        yield [process.pid for process in processes]
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


async def _bare(platform: Platform, client: Client) -> Baseline:
    """Warm up the workers and measure the baseline."""
    with _bare_workers(platform.settings.temporal_address) as pids:
        await bare.measure(client, 100)
        before = cpu.spent(platform.stack)["temporal"] + cpu.spent_by(pids)
        rate = await bare.measure(client, BARE_ACTIVITIES)
        spent = cpu.spent(platform.stack)["temporal"] + cpu.spent_by(pids) - before
    return Baseline(rate, 1000 * spent / BARE_ACTIVITIES)


async def _measure(platform: Platform) -> int:
    client = await Client.connect(platform.settings.temporal_address)
    pool = await open_pool(platform.settings.database_system_url, size=4, name="bench")
    targets = await registry.make_targets(pool, platform.workspace_id, 10_000)
    await registry.measure(platform, pool, client, WARM_UP, targets)
    idle = await latency.measure(platform, pool, targets[0], LATENCY_RUNS)
    gateway = await benchmark_gateway.measure(platform)
    results: list[Result] = []
    before = await _bare(platform, client)
    for load in LOADS:
        measured = await registry.measure(platform, pool, client, load, targets)
        after = await _bare(platform, client)
        results.append(Result(measured, before, after))
        before = after
    delivered = await deliveries.measure(platform, pool)
    await pool.close()
    table_growth = await growth.measure(platform.stack)
    redaction_cost = redaction.measure()
    bridge = await bus.measure(platform.stack)
    checks = [
        *report.bounds(results, idle),
        *growth.bounds(table_growth),
        *delivered.bounds(),
        redaction_cost.bound(),
        *bridge.bounds(),
        *await _work(platform),
        *await _lists(platform),
    ]
    print(report.table(results, idle, gateway))
    print(growth.table(table_growth))
    print(delivered.line())
    print(redaction_cost.line())
    print("\n".join(check.line() for check in checks))
    RESULTS.write_text(report.as_json(results, idle, gateway, checks))  # noqa: ASYNC240  # nothing else runs now
    return 0 if all(check.holds for check in checks) else 1


async def _measure_part(platform: Platform, part: str, records: int) -> int:
    if part == "merges":
        checks = await merges.measure(platform.stack, platform.settings.storage, records)
    else:
        checks = await PARTS[part](platform)
    print("\n".join(check.line() for check in checks))
    return 0 if all(check.holds for check in checks) else 1


async def _bus(platform: Platform) -> list[Bound]:
    return (await bus.measure(platform.stack)).bounds()


async def _deliveries(platform: Platform) -> list[Bound]:
    async with await open_pool(platform.settings.database_system_url, size=4, name="bench") as pool:
        delivered = await deliveries.measure(platform, pool)
    print(delivered.line())
    return delivered.bounds()


async def _growth(platform: Platform) -> list[Bound]:
    table_growth = await growth.measure(platform.stack)
    print(growth.table(table_growth))
    return growth.bounds(table_growth)


async def _lists(platform: Platform) -> list[Bound]:
    return [timing.bound() for timing in await lists.measure(platform)]


async def _work(platform: Platform) -> list[Bound]:
    measured = await work.measure(platform.stack.folder.parent, os.environ)
    print(measured.line())
    return measured.bounds()


PARTS: Mapping[str, Callable[[Platform], Awaitable[list[Bound]]]] = {
    "bus": _bus,
    "deliveries": _deliveries,
    "growth": _growth,
    "lists": _lists,
    "work": _work,
}


async def _measure_large(platform: Platform, sizes: large.Sizes) -> int:
    client = await Client.connect(platform.settings.temporal_address)
    pool = await open_pool(platform.settings.database_system_url, size=4, name="bench")
    measured = await large.measure(platform, pool, client, sizes)
    await pool.close()
    checks = large_report.bounds(measured)
    print(large_report.table(measured))
    print("\n".join(check.line() for check in checks))
    return 0 if all(check.holds for check in checks) else 1


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench", description="Benchmark a temporary installation.")
    parser.add_argument("--large", action="store_true", help="a run of 100,000 jobs")
    parser.add_argument("--only", choices=sorted([*PARTS, "merges"]), help="run only this benchmark")
    parser.add_argument("--jobs", type=int, default=large.JOBS, help="jobs of the large run")
    parser.add_argument("--records", type=int, default=merges.RECORDS, help="records of each merge")
    return parser.parse_args()


async def main() -> int:
    options = _options()
    os.environ.setdefault("RUNLANE_SERVER_SOURCE", "wheels")  # The published results use their versions.
    environment = {**os.environ, "RUNLANE_LOG_LEVEL": "warning"}
    environment["RUNLANE_OUTBOUND_ALLOWED_NETWORKS"] = "127.0.0.0/8"  # the webhook receivers
    if not options.large:  # The large run uses default settings.
        environment["RUNLANE_WORKER_TOOLSETS"] = f"probe={SCAN_BATCHES}"
    with tempfile.TemporaryDirectory(prefix="runlane-bench-", ignore_cleanup_errors=True) as folder:
        platform_options = PlatformOptions(Path(folder) / "state", ("127.0.0.0/8",), guarded=True)
        async with open_platform(platform_options, environment) as platform:
            if options.only:
                return await _measure_part(platform, options.only, options.records)
            if options.large:
                return await _measure_large(platform, large.Sizes(options.jobs))
            return await _measure(platform)


if __name__ == "__main__":
    raise SystemExit(asyncio.run(main()))
