"""Relay backpressure for lanes of different speeds."""

from dataclasses import dataclass

import pytest
import structlog.testing

from lanes.relays.backpressure import (
    HELD_SECONDS,
    MAX_BRAKE_TIME,
    MAX_LEAD,
    MAX_PACE_TIME,
    MAX_PACED_LAG,
    PACED_LIMIT,
    READ_LIMIT,
    HoldReason,
    Pacer,
)
from runlane.bridge.bus.outbox import BusSnapshot
from tests.support.metrics import metric_value

CAP = 100_000
STEP_S = 0.05
"""The duration of one relay iteration."""


def held_seconds(hold: HoldReason) -> float:
    return metric_value("bridge_relay_held_seconds_total", by=hold)


@dataclass
class Simulation:
    """A relay with an endless backlog and one lane of a given speed, on a simulated clock."""

    per_s: float
    behind: float = 0
    now: float = 0.0
    last: int = 0
    cap: int = CAP

    def __post_init__(self) -> None:
        HELD_SECONDS.clear()
        self.pacer = Pacer(self.cap)
        self.last = int(self.behind)
        self.lane = 0.0

    def run(self, seconds: float) -> int:
        """Advance the clock and return the number of events published."""
        before, ends = self.last, self.now + seconds
        while self.now < ends:
            self.last += self.pacer.limit(self.last, self._bus(), self.now)
            self.lane = min(self.lane + self.per_s * STEP_S, self.last)
            self.now += STEP_S
        return self.last - before

    def _bus(self) -> BusSnapshot:
        lane, limits = int(self.lane), self.pacer.lag_limits
        return BusSnapshot(
            self.last,
            lane if lane >= self.last - limits.live else None,
            lane if lane >= self.last - limits.active else None,
            None,
            True,
            1,
            1,
        )


@pytest.mark.parametrize("per_s", [0, 10, 100, 400])
def test_very_slow_lane_is_soon_left_behind(per_s: float) -> None:
    simulation = Simulation(per_s, cap=10 * CAP)  # The stream's length must not be the limit.
    while simulation.last - simulation.lane <= MAX_PACED_LAG:
        simulation.run(1)

    assert simulation.now <= 1.2 * MAX_PACED_LAG / (
        PACED_LIMIT / (MAX_PACE_TIME.total_seconds() + STEP_S) - per_s
    )
    assert simulation.run(1) >= READ_LIMIT / STEP_S


@pytest.mark.parametrize("per_s", [0, 100, 3_000])
def test_backpressure_times_out_for_a_lane_near_the_stream_cap(per_s: float) -> None:
    simulation = Simulation(per_s, behind=CAP * 0.79)

    with structlog.testing.capture_logs() as logs:
        simulation.run(2 * MAX_BRAKE_TIME.total_seconds())

    assert [line["event"] for line in logs if line["event"] != "relay_held"] == [
        "relay_braking",
        "relay_brake_timed_out",
    ]
    assert held_seconds(HoldReason.BRAKE) <= MAX_BRAKE_TIME.total_seconds() + STEP_S
    assert simulation.run(1) >= READ_LIMIT / STEP_S


def test_stream_backlog_stays_short_for_a_fast_lane() -> None:
    simulation = Simulation(per_s=3_000)

    published = simulation.run(60)

    assert published >= 59 * 3_000
    assert simulation.last - simulation.lane <= MAX_LEAD


@pytest.mark.parametrize("cap", [5_000, 10_000, CAP])
def test_brake_timeout_keeps_the_unread_events_of_a_stalled_lane(cap: int) -> None:
    pacer = Pacer(cap)
    last = pacer.lag_limits.live
    stalled = BusSnapshot(last, 0, None, None, True, 1, 1)

    assert pacer.limit(last, stalled, 0) == 0
    assert 0 < pacer.limit(last, stalled, MAX_BRAKE_TIME.total_seconds()) <= cap - last


def test_paced_lane_does_not_trigger_the_brake_of_a_small_stream() -> None:
    with structlog.testing.capture_logs() as logs:
        Simulation(per_s=3_000, cap=5_000).run(2 * MAX_BRAKE_TIME.total_seconds())

    assert [line["event"] for line in logs if line["event"] != "relay_held"] == []


def test_lane_beyond_the_lag_limit_does_not_slow_the_relay() -> None:
    simulation = Simulation(per_s=2_000, behind=10 * CAP)

    assert simulation.run(1) >= READ_LIMIT / STEP_S


def test_sustained_backpressure_is_logged_once_a_minute() -> None:
    simulation = Simulation(per_s=600)

    with structlog.testing.capture_logs() as logs:
        simulation.run(600)

    warnings = [line for line in logs if line["event"] == "relay_held"]
    assert 9 <= len(warnings) <= 10
    assert all(line["seconds"] > line["interval_s"] / 2 for line in warnings)
    assert held_seconds(HoldReason.PACE) > 300
    assert held_seconds(HoldReason.BRAKE) == 0


@pytest.mark.parametrize("cap", [CAP, READ_LIMIT, 100])
def test_nothing_is_logged_while_lanes_keep_up(cap: int) -> None:
    simulation = Simulation(per_s=READ_LIMIT / STEP_S, cap=cap)

    with structlog.testing.capture_logs() as logs:
        simulation.run(600)

    assert logs == []
    assert sum(map(held_seconds, HoldReason)) == 0
