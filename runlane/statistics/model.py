"""Statistics by day: which metrics there are, and what each event adds to them. Pure.

A counter is a sum over events, so neither their order nor their portions change it. A gauge is what was there
when the snapshot of a day was taken. Days are those of UTC, and of the event, not of its arrival.
Source: Event bridge, Lanes; Job registry, the events of a run.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import UTC, date
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.events import BusEvent, Envelope
from runlane.tools.records import Severity

MAX_DAYS: Final = 400
"""Days of one answer."""

EVENT_COUNTERS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "target.created": "targets.created",
        "asset.discovered": "assets.discovered",
        "asset.disappeared": "assets.disappeared",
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
        "vulnerability.detected": "findings.detected",
        "vulnerability.reopened": "findings.reopened",
        "vulnerability.resolved": "findings.resolved",
    }
)
"""The counter that each event adds one to; that of a finding has its severity behind it."""

SUMMED: Final = ("assets", "ports", "services")
"""What a summary counts, but for open findings by severity."""

_TARGET_EVENTS: Final = frozenset(
    {"target.created", "asset.discovered", "asset.updated", "asset.disappeared", "asset.deleted"}
)
_ASSET_EVENTS: Final = frozenset(
    {"asset.port.opened", "asset.port.closed", "asset.service.discovered", "asset.service.closed"}
    | {"vulnerability.detected", "vulnerability.reopened", "vulnerability.resolved"}
    | {"vulnerability.status.updated"}
)
_RUN_EVENTS: Final = frozenset(
    f"workflow.run.{what}" for what in ("started", "completed", "failed", "cancelled")
)

PROJECTED_EVENTS: Final = frozenset(EVENT_COUNTERS) | _TARGET_EVENTS | _ASSET_EVENTS | _RUN_EVENTS
"""Types of events that change a statistic or a summary."""


class StatisticKind(StrEnum):
    """How the days of a metric make a week or a month: counts are added, of gauges the last one stays."""

    COUNTER = "counter"
    GAUGE = "gauge"


class Granularity(StrEnum):
    """How much time a point of a statistic stands for."""

    DAY = "day"
    WEEK = "week"
    MONTH = "month"


def _metrics() -> dict[str, StatisticKind]:
    counters = [each for each in EVENT_COUNTERS.values() if not each.startswith("findings.")]
    counters += [
        f"{each}.{severity}"
        for each in EVENT_COUNTERS.values()
        if each.startswith("findings.")
        for severity in Severity
    ]
    gauges = [f"live.{each}" for each in SUMMED] + [f"live.findings.{severity}" for severity in Severity]
    return dict.fromkeys(counters, StatisticKind.COUNTER) | dict.fromkeys(
        ["live.targets", *gauges], StatisticKind.GAUGE
    )


METRICS: Final[Mapping[str, StatisticKind]] = MappingProxyType(_metrics())
"""Every metric there is."""


def select_metrics(patterns: Iterable[str]) -> list[str]:
    """Metrics that are called so, or begin with a word and a dot (`findings`); all of them for no words.

    Raises:
        Invalid: `statistic.unknown`.
    """
    chosen: set[str] = set()
    for pattern in patterns:
        found = {metric for metric in METRICS if metric == pattern or metric.startswith(f"{pattern}.")}
        if not found:
            raise Invalid(f"no metric is called {pattern[:64]}, or begins so", code="statistic.unknown")
        chosen |= found
    return sorted(chosen or METRICS)


class CounterKey(NamedTuple):
    """A counter of a workspace on a day."""

    workspace_id: UUID
    day: date
    metric: str


class AffectedResources(NamedTuple):
    """Whose summaries may have changed: pairs of a workspace and a target, an asset, a run."""

    targets: set[tuple[UUID, UUID]]
    assets: set[tuple[UUID, UUID]]
    runs: set[tuple[UUID, UUID]]


def count_events(events: Iterable[BusEvent]) -> Counter[CounterKey]:
    """What events add to the counters.

    Raises:
        Invalid: the severity of a finding is none.
    """
    counts: Counter[CounterKey] = Counter()
    for event in events:
        envelope = event.envelope
        if envelope.type in EVENT_COUNTERS:
            counts[
                CounterKey(envelope.workspace_id, event.time.astimezone(UTC).date(), _counter_name(envelope))
            ] += 1
    return counts


def find_affected(events: Iterable[BusEvent]) -> AffectedResources:
    """Whose summaries events may have changed.

    Raises:
        Invalid: an event lacks the id of what it is about.
    """
    affected = AffectedResources(set(), set(), set())
    for envelope in (event.envelope for event in events):
        if envelope.type in _TARGET_EVENTS:
            affected.targets.add((envelope.workspace_id, _read_id(envelope, "target_id")))
        elif envelope.type in _ASSET_EVENTS:
            affected.assets.add((envelope.workspace_id, _read_id(envelope, "asset_id")))
        elif envelope.type in _RUN_EVENTS:
            affected.runs.add((envelope.workspace_id, _read_id(envelope, "run_id")))
    return affected


def _counter_name(envelope: Envelope) -> str:
    metric = EVENT_COUNTERS[envelope.type]
    if not metric.startswith("findings."):
        return metric
    try:
        return f"{metric}.{Severity(str(envelope.data.get('severity')))}"
    except ValueError as error:
        raise Invalid("a finding without a severity", code="event.malformed") from error


def _read_id(envelope: Envelope, name: str) -> UUID:
    try:
        return UUID(str(envelope.data.get(name)))
    except ValueError as error:
        raise Invalid(f"{envelope.type} without {name}", code="event.malformed") from error
