"""Benchmark results and their bounds, as a table and as JSON."""

import json
import os
import platform as host
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from benchmarks.gateway import GatewayLatency
from benchmarks.latency import Latency
from benchmarks.publishing import markdown_table
from benchmarks.registry import Throughput


@dataclass(frozen=True, slots=True)
class Baseline:
    """The baseline: no-op activities per second, and CPU seconds per 1,000 activities."""

    per_s: float
    cpu_per_thousand: float


@dataclass(frozen=True, slots=True)
class Result:
    """One load between two bare measurements."""

    load: Throughput
    before: Baseline
    after: Baseline

    @property
    def bare_per_s(self) -> float:
        """The mean of the baselines before and after the load."""
        return (self.before.per_s + self.after.per_s) / 2

    @property
    def ratio(self) -> float:
        """Jobs per second, until the lanes are drained, in multiples of bare activities per second."""
        return self.load.cost.jobs_per_s / self.bare_per_s

    @property
    def cpu_ratio(self) -> float:
        """CPU of a job in multiples of the CPU of a bare activity."""
        own = self.load.cost.cpu_ms_per_job
        return own / ((self.before.cpu_per_thousand + self.after.cpu_per_thousand) / 2)


@dataclass(frozen=True, slots=True)
class Bound:
    """A measured value and its lower or upper limit."""

    name: str
    value: float
    limit: float
    is_floor: bool
    unit: str

    @property
    def holds(self) -> bool:
        return self.value >= self.limit if self.is_floor else self.value <= self.limit

    def line(self) -> str:
        sign = "≥" if self.is_floor else "≤"
        mark = "ok  " if self.holds else "MISS"
        return f"{mark} {self.name:<60} {self.value:10.2f} {self.unit:<3} {sign} {self.limit:g}"


def bounds_table(checks: Sequence[Bound]) -> str:
    rows = [
        (
            check.name,
            f"{check.value:,.{2 if abs(check.value) < 100 else 0}f} {check.unit}".strip(),
            f"{'≥' if check.is_floor else '≤'} {check.limit:,.4g}{'' if check.holds else ', **missed**'}",
        )
        for check in checks
    ]
    return markdown_table(("Measurement", "Result", "Target"), rows)


FLOORS = {1: 0.3, 25: 4.0, 100: 7.0}
"""The minimum throughput relative to bare activities, by batch size."""


def bounds(results: Sequence[Result], latency: Latency) -> list[Bound]:
    ratios = [
        Bound(f"batch {r.load.load.batch}, drained ÷ bare", r.ratio, FLOORS[r.load.load.batch], True, "×")
        for r in results
    ]
    return [
        *ratios,
        Bound("row → claim p50, idle", latency.row_to_claim_p50, 100, False, "ms"),
        Bound("POST → claim p50, idle", latency.post_to_claim_p50, 150, False, "ms"),
        Bound("POST → claim p99, idle", latency.post_to_claim_p99, 400, False, "ms"),
        Bound("job cancel → process exit p99, idle", latency.cancel_to_dead_p99, 1000, False, "ms"),
    ]


def table(results: Sequence[Result], latency: Latency, gateway: GatewayLatency) -> str:
    lines = [r.load.line() for r in results]
    lines += [
        "",
        f"idle, {latency.runs} one-job runs: POST → claim p50 {latency.post_to_claim_p50:.0f} ms, "
        f"p99 {latency.post_to_claim_p99:.0f} ms; row → claim p50 {latency.row_to_claim_p50:.0f} ms, "
        f"p99 {latency.row_to_claim_p99:.0f} ms; job cancel → process exit "
        f"p50 {latency.cancel_to_dead_p50:.0f} ms, p99 {latency.cancel_to_dead_p99:.0f} ms",
        f"gateway, {gateway.calls} calls: direct p50 {gateway.direct_p50:.2f} ms, "
        f"p99 {gateway.direct_p99:.1f} ms; "
        f"proxied p50 {gateway.through_p50:.2f} ms, p99 {gateway.through_p99:.1f} ms",
        "",
    ]
    return "\n".join(lines)


def as_json(
    results: Sequence[Result], latency: Latency, gateway: GatewayLatency, checks: Sequence[Bound]
) -> str:
    document = {
        "cores": os.cpu_count(),
        "machine": host.machine(),
        "python": host.python_version(),
        "loads": [asdict(r) | {"ratio": r.ratio, "cpu_ratio": r.cpu_ratio} for r in results],
        "latency_ms": asdict(latency),
        "gateway_ms": asdict(gateway),
        "bounds": [asdict(check) | {"holds": check.holds} for check in checks],
    }
    return json.dumps(document, indent=2)
