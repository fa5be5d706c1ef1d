"""The Temporal SDK's metrics, copied into this process's Prometheus registry.

The SDK's own Prometheus exporter is not used, because it needs a second port and puts full task queue names
in labels. Those names reveal workspace ids, and some of them change on every worker restart.

Metric names match those of the SDK's exporter with its `unit_suffix` option enabled.

Source: Temporal SDK metrics reference.
"""

import asyncio
import collections
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

from prometheus_client import Counter, Gauge, Histogram
from temporalio.runtime import MetricBuffer, MetricBufferDurationFormat, Runtime, TelemetryConfig

from runlane.core import names
from runlane.telemetry import health
from runlane.telemetry.metrics import DURATION_BUCKETS_S, LATENCY_BUCKETS_S

BUFFER_SIZE: Final = 50_000
DRAIN_INTERVAL_S: Final = 1.0

_CALL: Final = ("operation",)
_FAILED_CALL: Final = ("operation", "status_code")
_QUEUE: Final = ("task_queue",)
_WORKFLOW: Final = ("workflow_type",)
_ACTIVITY: Final = ("task_queue", "activity_type")
_SLOTS: Final = ("task_queue", "worker_type")

_DEFINITIONS: Final = (
    (Counter, "request", "Calls to Temporal.", _CALL),
    (Counter, "request_failure", "Failed calls to Temporal.", _FAILED_CALL),
    (Histogram, "request_latency", "Duration of calls to Temporal.", _CALL),
    (Counter, "long_request", "Long polls.", _CALL),
    (Counter, "long_request_failure", "Failed long polls.", _FAILED_CALL),
    (Counter, "workflow_completed", "Completed workflows.", _WORKFLOW),
    (Counter, "workflow_failed", "Failed workflows.", _WORKFLOW),
    (Counter, "workflow_task_execution_failed", "Failed workflow tasks.", _WORKFLOW),
    (Histogram, "workflow_task_execution_latency", "Duration of workflow tasks.", _WORKFLOW),
    (Histogram, "workflow_task_schedule_to_start_latency", "Queue time of workflow tasks.", _QUEUE),
    (Histogram, "activity_schedule_to_start_latency", "Queue time of activities.", _QUEUE),
    (Histogram, "activity_execution_latency", "Duration of activity attempts.", _ACTIVITY),
    (Counter, "activity_execution_failed", "Failed activity attempts.", _ACTIVITY),
    (Gauge, "worker_task_slots_available", "Free task slots.", _SLOTS),
    (Gauge, "worker_task_slots_used", "Task slots in use.", _SLOTS),
    (Gauge, "num_pollers", "Open polls.", ("task_queue", "poller_type")),
    (Gauge, "sticky_cache_size", "Cached workflows.", ()),
    (Counter, "sticky_cache_total_forced_eviction", "Workflows evicted from the cache.", ()),
)

_Instrument = Counter | Gauge | Histogram


def _create(kind: type[_Instrument], name: str, description: str, labels: tuple[str, ...]) -> _Instrument:
    if kind is not Histogram:
        return kind(name, description, labels)
    is_long = name == "temporal_activity_execution_latency"  # Includes scans.
    buckets = DURATION_BUCKETS_S if is_long else LATENCY_BUCKETS_S
    return Histogram(name, description, labels, unit="seconds", buckets=buckets)


_INSTRUMENTS: Final = {
    f"temporal_{name}": (_create(kind, f"temporal_{name}", description, labels), labels)
    for kind, name, description, labels in _DEFINITIONS
}
_POLL_COUNTS: Final = {"temporal_long_request": 1, "temporal_long_request_failure": -1}


@asynccontextmanager
async def export_temporal_metrics() -> AsyncIterator[None]:
    """Record the metrics of all Temporal clients that are created during the `async with` block.

    The readiness probe also uses these metrics, to detect task queues that are no longer being polled.
    """
    buffer = MetricBuffer(BUFFER_SIZE, MetricBufferDurationFormat.SECONDS)
    Runtime.set_default(Runtime(telemetry=TelemetryConfig(metrics=buffer)), error_if_already_set=False)
    task = asyncio.create_task(_drain_forever(buffer))
    try:
        yield
    finally:
        task.cancel()


async def _drain_forever(buffer: MetricBuffer) -> None:
    saturated: set[str] = set()
    while True:
        await asyncio.sleep(DRAIN_INTERVAL_S)
        polls = collections.Counter[str]()
        for update in buffer.retrieve_updates():
            name, attributes = update.metric.name, update.attributes
            _record(name, attributes, update.value)
            queue = str(attributes.get("task_queue"))
            if name in _POLL_COUNTS and attributes.get("operation") == "PollActivityTaskQueue":
                polls[queue] += _POLL_COUNTS[name]  # The first count includes the failures.
            elif name.endswith("slots_available") and attributes.get("worker_type") == "ActivityWorker":
                saturated = saturated - {queue} if update.value else saturated | {queue}
        # A worker without a free slot does not poll, and a scan can occupy a slot for hours.
        for queue in {*+polls, *saturated}:
            health.report_progress(names.polling_check(queue))


def _record(name: str, attributes: Mapping[str, object], value: float) -> None:
    if name not in _INSTRUMENTS:
        return
    series, labels = _INSTRUMENTS[name]
    if labels:
        values = {label: str(attributes.get(label, "")) for label in labels}
        if "task_queue" in values:
            values["task_queue"] = names.queue_label(values["task_queue"])
        series = series.labels(**values)
    if isinstance(series, Counter):
        series.inc(value)
    elif isinstance(series, Gauge):
        series.set(value)
    else:
        series.observe(value)
