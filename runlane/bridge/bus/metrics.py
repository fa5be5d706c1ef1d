"""Prometheus metrics of the event bridge that are read from the database on each scrape."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from runlane.bridge.bus.checkpoints import OUTCOMES, BusStatus, LaneStatus

_LANE_GAUGES: Final[Mapping[str, tuple[str, Callable[[LaneStatus], float | None]]]] = {
    "bridge_lane_up": ("1 if the lane is running.", lambda lane: lane.health != "down"),
    "bridge_lane_paused": ("1 if the lane is paused.", lambda lane: lane.paused_at is not None),
    "bridge_lane_lag_events": ("Events that the lane has not handled.", lambda lane: lane.lag_events),
    "bridge_lane_lag_seconds": ("Age of the oldest unhandled event.", lambda lane: lane.lag_s),
    "bridge_pending": ("Entries delivered but not acknowledged.", lambda lane: lane.pending),
    "bridge_oldest_pending_seconds": ("Age of the oldest pending entry.", lambda lane: lane.oldest_pending_s),
    "bridge_dlq_depth": ("Unresolved dead letters.", lambda lane: lane.dead_letters),
}


def bus_metrics(bus: BusStatus) -> Iterator[Metric]:
    """Yield the Prometheus metrics of the outbox and of each lane, as totals over all processes."""
    yield GaugeMetricFamily("bridge_outbox_unpublished", "Events not yet on the stream.", bus.unpublished)
    yield GaugeMetricFamily(
        "bridge_outbox_oldest_seconds", "Age of the oldest unpublished event.", bus.oldest_unpublished_s
    )
    yield GaugeMetricFamily("bridge_epoch", "Stream generation; rises when it is recreated.", bus.epoch)
    yield GaugeMetricFamily(
        "runlane_commands_parked", "Commands awaiting a retry after an unexpected error.", bus.commands_parked
    )
    for name, (description, read) in _LANE_GAUGES.items():
        gauge = GaugeMetricFamily(name, description, labels=["lane"])
        for lane in bus.lanes:
            if (value := read(lane)) is not None:
                gauge.add_metric([lane.lane], value)
        yield gauge

    lost = CounterMetricFamily("bridge_lost_events_total", "Events deleted before delivery.", labels=["lane"])
    outcomes = CounterMetricFamily("bridge_outcome_total", "Events by outcome.", labels=["lane", "outcome"])
    fenced = CounterMetricFamily(
        "bridge_fence_rejected_total", "Batches refused or aborted by fencing.", labels=["lane", "reason"]
    )
    for lane in bus.lanes:
        lost.add_metric([lane.lane], lane.lost)
        for outcome in (*OUTCOMES, "lost"):
            outcomes.add_metric([lane.lane, outcome], getattr(lane, outcome))
        fenced.add_metric([lane.lane, "refused"], lane.lock_conflicts)
        fenced.add_metric([lane.lane, "lost"], lane.locks_lost)
    yield from (lost, outcomes, fenced)
