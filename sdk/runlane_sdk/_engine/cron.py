"""Cron expressions and their times. Daylight saving changes are handled as in RFC 5545 §3.3.5."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from itertools import islice
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

_SEARCH_DAYS: Final = 8 * 366
"""The search horizon for the next firing. February 29 can be eight years away."""

_MAX_CLOCK_SHIFT_H: Final = 2

MAX_BACKFILL_TIMES: Final = 1_000

_FIELD: Final = re.compile(r"(\*|[0-9a-z]{1,3})(?:-([0-9a-z]{1,3}))?(?:/([0-9]{1,2}))?\Z")
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_SHORTHANDS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


@dataclass(frozen=True, slots=True)
class Calendar:
    """The allowed values of each cron field. Weekday 0 is Sunday."""

    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days: tuple[int, ...]
    months: tuple[int, ...]
    weekdays: tuple[int, ...]

    @property
    def is_hourly(self) -> bool:
        return len(self.hours) == 24


def check_schedule(expression: str, time_zone: str) -> None:
    """Raise `ValueError` if a server would refuse a cron expression or its time zone."""
    if find_next_time(parse_cron(expression), UTC, datetime.now(UTC)) is None:
        raise ValueError(f"The cron expression {expression!r} would never fire. Check its day and month.")
    try:
        parse_time_zone(time_zone)
    except ValueError:
        if available_timezones():  # An application's container may have no zone database.
            raise


def parse_time_zone(name: str) -> ZoneInfo:
    """Return the time zone with an IANA name, or raise `ValueError`."""
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):  # unknown, malformed, or a directory of the zone database
        raise ValueError(
            f"Unknown time zone {name[:64]!r}. Use an IANA name such as 'Europe/Berlin'."
        ) from None


def parse_cron(expression: str) -> Calendar:
    """Parse a five-field cron expression or a shorthand such as `@daily`, or raise `ValueError`."""
    text = expression.strip().lower()
    fields = _SHORTHANDS.get(text, text).split()
    if len(fields) != 5:
        raise ValueError(
            f"A cron expression needs five fields (minute, hour, day, month, weekday), but got {len(fields)}."
        )
    minute, hour, day, month, weekday = fields
    if day != "*" and weekday != "*":
        raise ValueError(
            f"The cron expression restricts both the day of month ({day[:20]!r}) and the day of week "
            f"({weekday[:20]!r}). Set one of them to *."
        )
    return Calendar(
        minutes=_parse_field("minute", minute, 0, 59),
        hours=_parse_field("hour", hour, 0, 23),
        days=_parse_field("day of month", day, 1, 31),
        months=_parse_field("month", month, 1, 12, _MONTHS),
        weekdays=tuple(
            sorted({value % 7 for value in _parse_field("day of week", weekday, 0, 7, _WEEKDAYS)})
        ),
    )


def _parse_field(
    name: str, field: str, minimum: int, maximum: int, words: tuple[str, ...] = ()
) -> tuple[int, ...]:
    """Expand one field of a cron expression into the values that it matches.

    For example, `1,10-20/5` becomes `(1, 10, 15, 20)`.
    """
    found: set[int] = set()
    for part in field.split(","):
        match = _FIELD.match(part)
        if match is None:
            raise ValueError(
                f"Invalid {name} {part[:20]!r} in the cron expression. "
                "Use *, a number, a range such as 1-5, or a step such as */2."
            )
        first, last, step = match.groups()
        if first == "*":
            low, high = minimum, maximum
        else:
            low = _parse_value(name, first, minimum, words)
            high = _parse_value(name, last, minimum, words) if last else (maximum if step else low)
        if not minimum <= low <= high <= maximum or (step is not None and int(step) == 0):
            raise ValueError(
                f"Invalid {name} {part[:20]!r} in the cron expression. Use values from {minimum} to "
                f"{maximum}. A range must go from low to high, and the step after a / must be at least 1."
            )
        found.update(range(low, high + 1, int(step or 1)))
    return tuple(sorted(found))


def _parse_value(name: str, text: str, minimum: int, words: tuple[str, ...]) -> int:
    if text.isdigit():
        return int(text)
    if text in words:
        return words.index(text) + minimum
    raise ValueError(f"Invalid {name} {text[:20]!r} in the cron expression. Use a number.")


def find_next_time(calendar: Calendar, zone: tzinfo, after: datetime) -> datetime | None:
    """Return the first time of a calendar that is later than `after`, in UTC, or None if there is none."""
    # A clock change can move an earlier hour's firing past `after`, or past that of a later hour.
    start = after.astimezone(zone) - timedelta(hours=_MAX_CLOCK_SHIFT_H)
    for number in range(_SEARCH_DAYS):
        day = start.date() + timedelta(days=number)
        if _has_day(calendar, day):
            hours = (hour for hour in calendar.hours if number > 0 or hour >= start.hour)
            firsts = filter(None, (_first_in_hour(calendar, zone, day, hour, after) for hour in hours))
            if found := min(islice(firsts, _MAX_CLOCK_SHIFT_H), default=None):
                return found
    return None


def list_backfill_times(
    find_next: Callable[[datetime], datetime | None], zone: tzinfo, start: date, end: date, now: datetime
) -> list[datetime]:
    """Return a schedule's past times from `start` through `end`. A date stands for a whole day in `zone`.

    `find_next` returns the schedule's first time after a given one.

    Raises:
        ValueError: A time has no zone, or the range has no past time or more than `MAX_BACKFILL_TIMES`.
    """
    first = start if isinstance(start, datetime) else datetime.combine(start, time.min, zone)
    last = end if isinstance(end, datetime) else datetime.combine(end, time.max, zone)
    if not (first.tzinfo and last.tzinfo):
        raise ValueError(
            f"The range from {start} to {end} has a time without a zone. Add one, or pass dates."
        )
    if first.year < 1970:
        raise ValueError(f"The range starts at {start}. Start in 1970 or later.")
    times: list[datetime] = []
    found = find_next(min(first, now).astimezone(UTC) - timedelta(microseconds=1))
    while found and first <= found <= min(last, now):
        if len(times) == MAX_BACKFILL_TIMES:
            raise ValueError(
                f"The range from {start} to {end} has more than {MAX_BACKFILL_TIMES:,} scheduled times. End "
                f"it at {times[-1].isoformat()}, and backfill the rest separately."
            )
        times.append(found)
        found = find_next(found)
    if not times:
        raise ValueError(f"The schedule has no past time from {start} to {end}. Choose another range.")
    return times


def _has_day(calendar: Calendar, day: date) -> bool:
    return (
        day.month in calendar.months
        and day.day in calendar.days
        and day.isoweekday() % 7 in calendar.weekdays
    )


def _first_in_hour(
    calendar: Calendar, zone: tzinfo, day: date, hour: int, after: datetime
) -> datetime | None:
    """Return the first scheduled time that is later than `after` and falls in `hour` of `day`, or None.

    `day` and `hour` are local to `zone`. The result is in UTC.
    """
    folds = (0, 1) if calendar.is_hourly else (0,)
    times = (time(hour, minute, fold=fold) for fold in folds for minute in calendar.minutes)
    moments = {datetime.combine(day, value, tzinfo=zone).astimezone(UTC) for value in times}
    for moment in sorted(moments):
        if moment > after and (not calendar.is_hourly or moment.astimezone(zone).hour == hour):
            return moment
    return None
