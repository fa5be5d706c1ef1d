"""No-op job throughput by batch size, relative to bare Temporal activities."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from temporalio.client import Client

from benchmarks import bare, registry
from benchmarks.installation import announce
from benchmarks.publishing import Document, markdown_table
from benchmarks.registry import Load, Throughput
from benchmarks.report import Bound
from runlane.cli.platform import Platform
from runlane.db.connection import Pool

LOADS: Final = (Load(1, 500), Load(25, 5_000, steps=2), Load(100, 10_000))
WARM_UP: Final = Load(25, 500)
BARE_ACTIVITIES: Final = 1_000
SCAN_SLOTS: Final = 128

FLOORS: Final = {1: 0.3, 25: 4.0, 100: 7.0}
"""The minimum throughput relative to bare activities, by batch size."""


@dataclass(frozen=True, slots=True)
class Result:
    measured: Throughput
    bare_per_s: float
    """The mean of the baselines before and after the load."""

    def bound(self) -> Bound:
        batch, ratio = self.measured.load.batch, self.measured.cost.jobs_per_s / self.bare_per_s
        assert batch is not None
        return Bound(f"batch {batch}, drained ÷ bare", ratio, FLOORS[batch], True, "×")

    def summary(self) -> Document:
        cost = self.measured.cost
        return {
            "batch": self.measured.load.batch,
            "jobs": cost.jobs,
            "jobs_per_s": cost.jobs_per_s,
            "bare_per_s": self.bare_per_s,
            "cpu_ms_per_job": cost.cpu_ms_per_job,
            "wal_kb_per_job": cost.wal_kb_per_job,
            "cpu_s": cost.cpu_s,
        }


async def measure(platform: Platform, pool: Pool, client: Client, targets: list[UUID]) -> list[Result]:
    """Measure each load between two baselines."""
    results = []
    with _bare_workers(platform.settings.temporal_address):
        await bare.measure(client, 100)
        before = await bare.measure(client, BARE_ACTIVITIES)
        for load in LOADS:
            measured = await registry.measure(platform, pool, client, load, targets)
            announce(measured.line())
            after = await bare.measure(client, BARE_ACTIVITIES)
            announce(f"bare activities: {before:.0f}/s before, {after:.0f}/s after")
            results.append(Result(measured, (before + after) / 2))
            before = after
    return results


def table(document: Document) -> str:
    columns = {
        "Batch size": "{batch}",
        "Jobs": "{jobs:,}",
        "Jobs/s": "{jobs_per_s:,.0f}",
        "Baseline/s": "{bare_per_s:,.0f}",
        "CPU ms per job": "{cpu_ms_per_job:.2f}",
        "WAL KB per job": "{wal_kb_per_job:.1f}",
    }
    return markdown_table(
        columns, ([cell.format(**r) for cell in columns.values()] for r in document["loads"])
    )


@contextmanager
def _bare_workers(address: str) -> Iterator[None]:
    processes = [
        subprocess.Popen([sys.executable, "-m", "benchmarks.bare", kind, address], start_new_session=True)
        for kind in ("workflow", "activity")
    ]
    try:
        yield
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()
