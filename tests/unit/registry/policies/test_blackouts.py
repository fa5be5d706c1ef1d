"""Opening times and validation of blackout windows."""

from datetime import UTC, datetime, time

import pytest

from runlane.core.errors import Invalid
from runlane.registry.policies.blackout_windows import OneOffPeriod, WeeklyPeriod, check_window, open_until

NIGHT = WeeklyPeriod([5], time(22), time(6), "Europe/Berlin")  # Friday to Saturday


def at(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


def test_window_includes_start_and_excludes_end() -> None:
    window = OneOffPeriod(at("2026-12-24 12:00"), at("2026-12-27 00:00"))

    assert open_until(window, at("2026-12-24 11:59:59")) is None
    assert open_until(window, at("2026-12-24 12:00")) == window.ends_at
    assert open_until(window, at("2026-12-27 00:00")) is None


@pytest.mark.parametrize(
    ("now", "until"),
    [
        ("2026-12-04 20:59", None),
        ("2026-12-04 21:00", "2026-12-05 05:00"),
        ("2026-12-05 04:59", "2026-12-05 05:00"),
        ("2026-12-05 05:00", None),
        ("2026-12-05 21:00", None),  # a Saturday
        ("2026-07-03 20:00", "2026-07-04 04:00"),  # summer time
    ],
)
def test_weekly_window_uses_local_time_across_midnight(now: str, until: str | None) -> None:
    assert open_until(NIGHT, at(now)) == (until and at(until))


def test_weekly_window_follows_daylight_saving_changes() -> None:
    saturday = WeeklyPeriod([6], time(22), time(6), "Europe/Berlin")

    assert open_until(saturday, at("2026-03-28 21:00")) == at("2026-03-29 04:00")
    assert open_until(saturday, at("2026-10-24 20:00")) == at("2026-10-25 05:00")


@pytest.mark.parametrize(
    ("window", "code"),
    [
        (OneOffPeriod(at("2026-12-24 12:00"), at("2026-12-24 12:00")), "blackout.order"),
        (WeeklyPeriod([], time(1), time(2), "UTC"), "blackout.weekdays"),
        (WeeklyPeriod([0, 8], time(1), time(2), "UTC"), "blackout.weekdays"),
        (WeeklyPeriod([1], time(1), time(2), "Europe/Nowhere"), "blackout.time_zone"),
        (WeeklyPeriod([1], time(1), time(2), "../etc/passwd"), "blackout.time_zone"),
    ],
)
def test_window_that_can_never_be_open_is_rejected(window: WeeklyPeriod | OneOffPeriod, code: str) -> None:
    with pytest.raises(Invalid) as refused:
        check_window(window)

    assert refused.value.code == code
