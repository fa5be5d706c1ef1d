"""The catalog of daily metrics and the events that affect them. This module does no I/O.

A counter metric adds up events, such as failed jobs. Each event counts toward the UTC day on which it
occurred, even if it arrives later. A gauge metric, such as an inventory count, is measured once a day.

Source: event bridge specification, "Lanes"; job registry specification, run events.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import UTC, date
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple
from uuid import UUID

from runlane.bridge.events import BusEvent, Envelope
from runlane.core.errors import Invalid

MAX_DAYS: Final = 400
"""The longest period that one query may cover."""

EVENT_COUNTERS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "target.created": "targets.created",
        "asset.discovered": "hosts.discovered",
        "asset.disappeared": "hosts.disappeared",
        "asset.port.opened": "ports.opened",
        "asset.port.closed": "ports.closed",
        "asset.service.discovered": "services.discovered",
        "asset.service.closed": "services.closed",
        "asset.url.discovered": "urls.discovered",
        "asset.technology.detected": "technologies.detected",
        "job.created": "jobs.created",
        "job.completed": "jobs.completed",
        "job.failed": "jobs.failed",
        "job.skipped": "jobs.skipped",
        "job.cancelled": "jobs.cancelled",
        "job.retried": "jobs.retried",
        "job.released": "jobs.released",
        "scan.schedule.fired": "schedules.fired",
        "scan.schedule.missed": "schedules.missed",
        "workflow.run.started": "runs.started",
        "workflow.run.completed": "runs.completed",
        "workflow.run.failed": "runs.failed",
        "workflow.run.cancelled": "runs.cancelled",
    }
)
"""The counter that each event type increments."""

_TARGET_EVENTS: Final = frozenset(
    {"target.created", "asset.discovered", "asset.updated", "asset.disappeared", "asset.deleted"}
)
_ASSET_EVENTS: Final = frozenset(
    {"asset.port.opened", "asset.port.closed", "asset.service.discovered", "asset.service.closed"}
    | {"vulnerability.detected", "vulnerability.reopened", "vulnerability.resolved", "vulnerability.cleared"}
    | {"vulnerability.closed", "vulnerability.status.updated", "vulnerability.updated"}
)
_RUN_EVENTS: Final = frozenset(
    f"workflow.run.{state}" for state in ("started", "completed", "failed", "cancelled")
)

PROJECTED_EVENTS: Final = frozenset(EVENT_COUNTERS) | _TARGET_EVENTS | _ASSET_EVENTS | _RUN_EVENTS
"""The event types that change a statistic or a summary."""


class StatisticKind(StrEnum):
    """How a statistic is aggregated over a week or month: counters are summed, gauges use the last value."""

    COUNTER = "counter"
    GAUGE = "gauge"


class Granularity(StrEnum):
    """The length of the period that one data point covers."""

    DAY = "day"
    WEEK = "week"
    MONTH = "month"


_GAUGES: Final = ("live.targets", "live.hosts", "live.ports", "live.services")

METRICS: Final[Mapping[str, StatisticKind]] = MappingProxyType(
    dict.fromkeys(EVENT_COUNTERS.values(), StatisticKind.COUNTER)
    | dict.fromkeys(_GAUGES, StatisticKind.GAUGE)
)


def select_metrics(patterns: Iterable[str]) -> list[str]:
    """Return the sorted names of the metrics that match `patterns`, or of all metrics if there are none.

    A pattern is a full name such as `jobs.failed` or a prefix such as `jobs`. A pattern that matches nothing
    raises `statistic.unknown`.
    """
    chosen: set[str] = set()
    for pattern in patterns:
        found = {metric for metric in METRICS if metric == pattern or metric.startswith(f"{pattern}.")}
        if not found:
            detail = f"Unknown metric {pattern[:64]!r}. Use a name or prefix such as 'jobs.failed' or 'jobs'."
            raise Invalid(detail, code="statistic.unknown")
        chosen |= found
    return sorted(chosen or METRICS)


class CounterKey(NamedTuple):
    workspace_id: UUID
    day: date
    metric: str


class AffectedResources(NamedTuple):
    """The targets, assets, runs and findings that have changed, so that summaries may need an update.

    Each is given as a `(workspace id, resource id)` pair.
    """

    targets: set[tuple[UUID, UUID]]
    assets: set[tuple[UUID, UUID]]
    runs: set[tuple[UUID, UUID]]
    findings: set[tuple[UUID, UUID]]


def count_events(events: Iterable[BusEvent]) -> Counter[CounterKey]:
    """Return how much these events add to each daily counter."""
    by_time = Counter(
        (event.envelope.workspace_id, event.time, EVENT_COUNTERS[event.envelope.type])
        for event in events
        if event.envelope.type in EVENT_COUNTERS
    )
    counts: Counter[CounterKey] = Counter()
    for (workspace_id, time, metric), count in by_time.items():
        counts[CounterKey(workspace_id, time.astimezone(UTC).date(), metric)] += count
    return counts


def find_affected(events: Iterable[BusEvent]) -> AffectedResources:
    """Return the targets, assets and runs that these events report as changed.

    The caller uses the result to update target summaries. Raises `event.malformed` if an event lacks the id
    of its target, asset or run.
    """
    affected = AffectedResources(set(), set(), set(), set())
    for envelope in (event.envelope for event in events):
        if envelope.type in _TARGET_EVENTS:
            affected.targets.add((envelope.workspace_id, _read_id(envelope, "target_id")))
        elif envelope.type in _ASSET_EVENTS:
            affected.assets.add((envelope.workspace_id, _read_id(envelope, "asset_id")))
            if "vulnerability_id" in envelope.data:
                affected.findings.add((envelope.workspace_id, _read_id(envelope, "vulnerability_id")))
        elif envelope.type in _RUN_EVENTS:
            affected.runs.add((envelope.workspace_id, _read_id(envelope, "run_id")))
    return affected


def _read_id(envelope: Envelope, name: str) -> UUID:
    try:
        return UUID(str(envelope.data.get(name)))
    except ValueError as error:
        raise Invalid(
            f"Field '{name}' of event '{envelope.type}' is missing or is not a UUID.",
            code="event.malformed",
        ) from error
