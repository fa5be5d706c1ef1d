"""Time calculations for one-off and weekly blackout windows. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from zoneinfo import ZoneInfo

from runlane.core.errors import Invalid


@dataclass(frozen=True, slots=True)
class WeeklyPeriod:
    """A period that repeats on certain weekdays, where 1 is Monday.

    If the time `ends` is not later than `begins`, the period ends on the next day.
    """

    weekdays: Sequence[int]
    begins: time
    ends: time
    time_zone: str


@dataclass(frozen=True, slots=True)
class OneOffPeriod:
    starts_at: datetime
    ends_at: datetime


def open_until(window: WeeklyPeriod | OneOffPeriod, now: datetime) -> datetime | None:
    """Return when a blackout window ends, or None if it is not in effect at `now`."""
    if isinstance(window, OneOffPeriod):
        return window.ends_at if window.starts_at <= now < window.ends_at else None
    zone = ZoneInfo(window.time_zone)
    today = now.astimezone(zone).date()
    for day in (today - timedelta(days=1), today):
        last = day + timedelta(days=1) if window.ends <= window.begins else day
        starts_at = datetime.combine(day, window.begins, zone).astimezone(UTC)
        ends_at = datetime.combine(last, window.ends, zone).astimezone(UTC)
        if day.isoweekday() in window.weekdays and starts_at <= now < ends_at:
            return ends_at
    return None


def check_window(window: WeeklyPeriod | OneOffPeriod) -> None:
    """Validate a blackout window, rejecting one that could never be in effect.

    Raises:
        Invalid: `blackout.order` if it does not end after it starts; `blackout.weekdays`;
            `blackout.time_zone`.
    """
    if isinstance(window, OneOffPeriod):
        if window.starts_at >= window.ends_at:
            raise _invalid(
                "order", "ends_at", f"The blackout window must end after it starts ({window.starts_at})."
            )
        return
    if not window.weekdays or not set(window.weekdays) <= set(range(1, 8)):
        detail = f"Weekdays must be numbers from 1 (Monday) to 7, but got {list(window.weekdays)}."
        raise _invalid("weekdays", "weekdays", detail)
    try:
        ZoneInfo(window.time_zone)
    except (ValueError, OSError, KeyError) as error:
        detail = f"Unknown time zone {window.time_zone!r}. Use an IANA name such as 'Europe/Berlin'."
        raise _invalid("time_zone", "time_zone", detail) from error


def _invalid(reason: str, field: str, detail: str) -> Invalid:
    return Invalid(detail, code=f"blackout.{reason}", fields={field: detail})
