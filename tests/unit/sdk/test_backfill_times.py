"""The bounds of a backfill's range."""

from datetime import UTC, date, datetime, timedelta
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from runlane_sdk._engine.cron import MAX_BACKFILL_TIMES, find_next_time, list_backfill_times, parse_cron

TOKYO = ZoneInfo("Asia/Tokyo")
HOUR = timedelta(hours=1)
MIDNIGHT = datetime(2026, 5, 1, tzinfo=TOKYO)
DAY = MIDNIGHT.date()
NOW = MIDNIGHT + 26 * HOUR


def list_times(start: date, end: date) -> list[datetime]:
    return list_backfill_times(partial(find_next_time, parse_cron("@hourly"), TOKYO), TOKYO, start, end, NOW)


@pytest.mark.parametrize(
    ("start", "end", "hours"),
    [
        (DAY, DAY, range(24)),
        (MIDNIGHT + HOUR, MIDNIGHT + 2 * HOUR, range(1, 3)),
        (MIDNIGHT.astimezone(UTC) + HOUR / 2, DAY, range(1, 24)),
        (DAY, date.max, range(27)),
        (NOW, NOW, range(26, 27)),
    ],
)
def test_range_includes_both_ends_in_the_schedules_zone_up_to_now(
    start: date, end: date, hours: range
) -> None:
    assert list_times(start, end) == [MIDNIGHT + hour * HOUR for hour in hours]


@pytest.mark.parametrize(
    ("start", "end", "problem"),
    [
        (MIDNIGHT.replace(tzinfo=None), DAY, "without a zone"),
        (DAY, NOW.replace(tzinfo=None), "without a zone"),
        (date(1969, 12, 31), DAY, "1970 or later"),
        (NOW + HOUR, date.max, "no past time"),
        (NOW, MIDNIGHT, "no past time"),
    ],
)
def test_range_without_usable_times_is_refused(start: date, end: date, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        list_times(start, end)


def test_range_may_have_exactly_the_most_times() -> None:
    first = NOW - MAX_BACKFILL_TIMES * HOUR

    assert len(list_times(first + HOUR, NOW)) == MAX_BACKFILL_TIMES
    with pytest.raises(ValueError, match="backfill the rest separately"):
        list_times(first, NOW)
