"""Relay backpressure for lanes of different speeds."""

from dataclasses import dataclass

import pytest
import structlog.testing

from lanes.relays.backpressure import (
    AHEAD,
    FAR,
    HELD_SECONDS,
    LONGEST_BRAKE,
    LONGEST_PACE,
    READ_LIMIT,
    Hold,
    Pacer,
)
from runlane.bus.outbox import Bus
from tests.support.metrics import metric_value

CAP = 100_000
STEP_S = 0.05
"""The duration of one relay iteration."""


def held_seconds(hold: Hold) -> float:
    return metric_value("bridge_relay_held_seconds_total", by=hold)


@dataclass
class Bench:
    """A relay with an endless backlog and one lane of a given speed, on a simulated clock."""

    per_s: float
    behind: float = 0
    now: float = 0.0
    last: int = 0

    def __post_init__(self) -> None:
        HELD_SECONDS.clear()
        self.pacer = Pacer(CAP)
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

    def _bus(self) -> Bus:
        lane, reach = int(self.lane), self.pacer.reach
        return Bus(
            self.last,
            lane if lane >= self.last - reach.live else None,
            lane if lane >= self.last - reach.at_work else None,
            None,
            True,
            1,
            1,
        )


@pytest.mark.parametrize("per_s", [0, 10, 100, 400])
def test_very_slow_lane_is_soon_left_behind(per_s: float) -> None:
    bench = Bench(per_s)
    while bench.last - bench.lane <= FAR:
        bench.run(1)

    assert bench.now <= 1.2 * FAR / (READ_LIMIT / (LONGEST_PACE.total_seconds() + STEP_S) - per_s)
    assert bench.run(1) >= READ_LIMIT / STEP_S


@pytest.mark.parametrize("per_s", [0, 100, 3_000])
def test_brake_times_out_for_a_lane_near_the_stream_cap(per_s: float) -> None:
    bench = Bench(per_s, behind=CAP * 0.79)

    with structlog.testing.capture_logs() as logs:
        bench.run(2 * LONGEST_BRAKE.total_seconds())

    assert [each["event"] for each in logs if each["event"] != "relay_held"] == [
        "relay_braking",
        "relay_brake_timed_out",
    ]
    assert held_seconds(Hold.BRAKE) <= LONGEST_BRAKE.total_seconds() + STEP_S
    assert bench.run(1) >= READ_LIMIT / STEP_S


def test_stream_backlog_stays_short_for_a_fast_lane() -> None:
    bench = Bench(per_s=3_000)

    published = bench.run(60)

    assert published >= 59 * 3_000
    assert bench.last - bench.lane <= AHEAD + READ_LIMIT


def test_lane_beyond_the_lag_limit_does_not_slow_the_relay() -> None:
    bench = Bench(per_s=2_000, behind=10 * CAP)

    assert bench.run(1) >= READ_LIMIT / STEP_S


def test_sustained_backpressure_is_logged_once_a_minute() -> None:
    bench = Bench(per_s=600)

    with structlog.testing.capture_logs() as logs:
        bench.run(600)

    told = [each for each in logs if each["event"] == "relay_held"]
    assert 9 <= len(told) <= 10
    assert all(each["seconds"] > each["interval_s"] / 2 for each in told)
    assert held_seconds(Hold.PACE) > 300
    assert held_seconds(Hold.BRAKE) == 0


def test_nothing_is_logged_while_lanes_keep_up() -> None:
    bench = Bench(per_s=READ_LIMIT / STEP_S)

    with structlog.testing.capture_logs() as logs:
        bench.run(600)

    assert logs == []
    assert sum(map(held_seconds, Hold)) == 0
