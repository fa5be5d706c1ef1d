"""Collection of Prometheus metrics at scrape time, and their rendering as text."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import structlog
from prometheus_client import REGISTRY, Metric, generate_latest
from prometheus_client.core import GaugeMetricFamily

log = structlog.get_logger(__name__)

COLLECT_TIMEOUT_S: Final = 4.0

LATENCY_BUCKETS_S: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
"""Histogram buckets for requests and transactions."""
DURATION_BUCKETS_S: Final = (0.1, 0.5, 1, 5, 15, 60, 300, 900, 3_600, 14_400, 86_400)
"""Histogram buckets for jobs and runs."""

Collector = Callable[[], Awaitable[Sequence[Metric]]]

_collectors: Final[list[Collector]] = []


@dataclass(frozen=True, slots=True)
class _Snapshot:
    metrics: Sequence[Metric]

    def collect(self) -> Sequence[Metric]:
        return self.metrics


def render_metrics(metrics: Sequence[Metric]) -> bytes:
    """Render `metrics`, plus all metrics in this process's registry, in the Prometheus text format."""
    return generate_latest(_Snapshot([*metrics, *REGISTRY.collect()]))


@contextmanager
def register_collector(collector: Collector) -> Iterator[None]:
    """Call `collector` on each Prometheus scrape of this process until the `with` block ends."""
    _collectors.append(collector)
    try:
        yield
    finally:
        _collectors.remove(collector)


async def collect_metrics() -> list[Metric]:
    """Run all metric collectors.

    A failing one is skipped, so the other metrics stay available in an outage.
    A metric that several services of this process collect is returned once, as Prometheus requires.
    """
    metrics: dict[str, Metric] = {}
    failures = 0
    for collector in list(_collectors):
        try:
            async with asyncio.timeout(COLLECT_TIMEOUT_S):
                metrics |= {each.name: each for each in await collector()}
        except Exception as error:  # noqa: BLE001  # Reported in the log and in a metric.
            failures += 1
            log.warning("metrics_collection_failed", error_type=type(error).__name__)
    failed = GaugeMetricFamily("runlane_failed_collectors", "Collectors missing from this scrape.", failures)
    return [*metrics.values(), failed]
