"""Pure rules for schedules: cron parsing, scheduled times and the handling of overlapping runs.

Cron expressions are parsed here and passed to Temporal field by field, so that both compute the same times.
Day of month and day of week cannot be combined, because cron implementations disagree on the meaning.

Daylight saving changes are handled as in RFC 5545 §3.3.5. If the clocks skip 02:30, a schedule for 02:30
fires at 03:30. If 02:30 occurs twice, the schedule fires only the first time. An hourly schedule fires in
every elapsed hour. Temporal does not follow these rules, so the `firings` module ignores Temporal's extra
triggers and adds the missing ones.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from enum import StrEnum
from itertools import islice
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

MIN_EVERY_S: Final = 60
MAX_EVERY_S: Final = 366 * 86_400
MAX_JITTER_S: Final = 3_600
MIN_CATCH_UP_S: Final = 60
MAX_CATCH_UP_S: Final = 7 * 86_400
DEFAULT_JITTER_S: Final = 60
"""The default maximum random delay, which spreads out schedules that fire at the same time, such as
midnight."""
DEFAULT_CATCH_UP_S: Final = 3_600

MISSED_GRACE_S: Final = 120
"""Time after the catch-up window and jitter until an unrecorded firing counts as missed."""

_SEARCH_DAYS: Final = 8 * 366
"""The search horizon for the next firing. February 29 can be eight years away."""

_MAX_CLOCK_SHIFT_H: Final = 2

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


class Overlap(StrEnum):
    """The action to take when a schedule is due while its previous run is still unfinished."""

    SKIP = "skip"
    BUFFER_ONE = "buffer_one"
    CANCEL_OTHER = "cancel_other"
    ALLOW = "allow"


class FiringOutcome(StrEnum):
    """The result of a schedule becoming due, for example that a run was started or was skipped."""

    RAN = "ran"
    SKIPPED = "skipped"
    BUFFERED = "buffered"
    MISSED = "missed"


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


@dataclass(frozen=True, slots=True)
class ScheduleTiming:
    """The times at which a schedule is due, given by a cron `calendar` or by a fixed interval.

    An interval is `every_s` seconds long, and is counted from `phase_s` seconds after the Unix epoch.
    """

    calendar: Calendar | None
    every_s: int
    phase_s: int
    time_zone: str
    jitter_s: int
    overlap: Overlap
    catch_up_s: int
    ends_at: datetime | None

    def next_firing(self, after: datetime) -> datetime | None:
        """Return the first scheduled time later than `after`, or None if there is none."""
        if self.calendar is None:
            number = (int(after.timestamp()) - self.phase_s) // self.every_s + 1
            found: datetime | None = datetime.fromtimestamp(number * self.every_s + self.phase_s, UTC)
        else:
            found = _next_match(self.calendar, ZoneInfo(self.time_zone), after)
        return None if found is None or (self.ends_at is not None and found > self.ends_at) else found

    def normalize(self, due_at: datetime) -> datetime:
        """Adjust the scheduled time `due_at`, so that a schedule fires only once when the clocks go back.

        For example, if 02:30 occurs twice in one night, the second 02:30 is replaced by the first.
        """
        local = due_at.astimezone(ZoneInfo(self.time_zone))
        if not local.fold or self.calendar is None or self.calendar.is_hourly:
            return due_at
        first = local.replace(fold=0).astimezone(UTC)
        return first if self.next_firing(first - timedelta(seconds=1)) == first else due_at

    def next_firings(self, after: datetime, count: int) -> list[datetime]:
        """Return up to `count` scheduled times later than `after`."""
        found: list[datetime] = []
        while len(found) < count and (following := self.next_firing(after)) is not None:
            found.append(after := following)
        return found


def parse_timing(spec: Mapping[str, Any], schedule_id: UUID) -> ScheduleTiming:
    """Build a schedule's timing from the validated JSON in the `schedules.spec` column.

    An interval is offset by an amount derived from `schedule_id`, so that schedules with the same interval do
    not all fire at once.
    """
    cron, every_s, ends_at = spec.get("cron"), spec.get("every_s") or 0, spec.get("ends_at")
    return ScheduleTiming(
        calendar=parse_cron(cron) if cron is not None else None,
        every_s=every_s,
        phase_s=schedule_id.int % every_s if every_s else 0,
        time_zone=spec["time_zone"],
        jitter_s=spec["jitter_s"],
        overlap=Overlap(spec["overlap"]),
        catch_up_s=spec["catch_up_s"],
        ends_at=datetime.fromisoformat(ends_at) if ends_at is not None else None,
    )


def validate_spec(spec: Mapping[str, object], now: datetime) -> dict[str, str]:
    """Validate a schedule's timing settings, and return an error message for each invalid field."""
    errors: dict[str, str] = {}
    cron, every_s = spec.get("cron"), spec.get("every_s")
    if (cron is None) is (every_s is None):
        errors["cron"] = "Set exactly one of `cron` and `every_s`."
    if cron is not None:
        try:
            parse_cron(str(cron))
        except ValueError as error:
            errors["cron"] = str(error)
    zone = str(spec["time_zone"])
    try:
        ZoneInfo(zone)
    except (KeyError, ValueError, OSError):  # unknown, malformed, or a directory of the zone database
        errors["time_zone"] = f"Unknown time zone {zone[:64]!r}. Use an IANA name such as 'Europe/Berlin'."
    if not errors and parse_timing(spec, UUID(int=0)).next_firing(now) is None:
        errors["ends_at" if spec.get("ends_at") else "cron"] = (
            "The schedule would never fire. Check its dates."
        )
    return errors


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


def _next_match(calendar: Calendar, zone: ZoneInfo, after: datetime) -> datetime | None:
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


def _has_day(calendar: Calendar, day: date) -> bool:
    return (
        day.month in calendar.months
        and day.day in calendar.days
        and day.isoweekday() % 7 in calendar.weekdays
    )


def _first_in_hour(
    calendar: Calendar, zone: ZoneInfo, day: date, hour: int, after: datetime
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


@dataclass(frozen=True, slots=True)
class FiringDecision:
    """Whether a due schedule starts a run, waits or is skipped, with the reason if it does not start one."""

    outcome: FiringOutcome
    reason: str | None = None


def decide_firing(overlap: Overlap, *, is_paused: bool, open_runs: int, waiting: int) -> FiringDecision:
    """Decide whether a schedule that is due starts its scan now, skips it or delays it.

    `open_runs` is the number of the schedule's unfinished runs. `waiting` is the number of its scans that
    have already been delayed until those runs end.
    """
    if is_paused:
        return FiringDecision(FiringOutcome.SKIPPED, "the schedule is paused")
    if open_runs == 0 or overlap in {Overlap.ALLOW, Overlap.CANCEL_OTHER}:
        return FiringDecision(FiringOutcome.RAN)
    if overlap is Overlap.SKIP:
        return FiringDecision(FiringOutcome.SKIPPED, "a run of the schedule is open")
    if waiting:
        return FiringDecision(FiringOutcome.SKIPPED, "a run is open and another firing is already buffered")
    return FiringDecision(FiringOutcome.BUFFERED, "a run of the schedule is open")
