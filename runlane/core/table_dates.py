"""The dates in a column of a table, as people and spreadsheets write them. Times default to UTC."""

import calendar
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from enum import StrEnum
from typing import Final


class DateOrder(StrEnum):
    """Which number comes first in a date such as 02/03/2030."""

    DAY_FIRST = "day-first"
    MONTH_FIRST = "month-first"


class AmbiguousDate(ValueError):
    """A date can be read in both orders, and its column does not show which one it has."""


_MAX_LENGTH: Final = 100
_MONTHS: Final = {
    spelling: month.value
    for month in calendar.Month
    for spelling in (month.name.lower(), month.name.lower()[:3], month.name.lower()[:4])
}
_PART: Final = r"([0-9]{1,4}|[a-z]{3,9})(?:st|nd|rd|th)?"
_DATE: Final = re.compile(
    rf"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?{_PART}([-/., ]+){_PART}[-/., ]+{_PART}\.?(?:[t, ]+(.+))?"
)
_TIME_FORMATS: Final = ("%H:%M", "%H:%M:%S", "%I:%M %p", "%I:%M:%S %p")
_SERIAL: Final = re.compile(r"[3-6][0-9]{4}(?:[.,][0-9]+)?")
_SERIAL_START: Final = datetime(1899, 12, 30, tzinfo=UTC)
"""Day 0 of spreadsheets, which write a date as a number if its cell has no format."""


def find_order(texts: Iterable[str]) -> DateOrder | None:
    """Return the order that a column's dates show, or None if they show neither or both."""
    readings = map(_list_readings, set(texts))
    shown = {order for each in readings if len(each) == 1 for order in each if order}
    return shown.pop() if len(shown) == 1 else None


def read_date(text: str, order: DateOrder | None) -> datetime | None:
    """Parse a date with an optional time, or return None if it is none. Raises `AmbiguousDate`."""
    readings = _list_readings(text)
    if len(set(readings.values())) <= 1:
        return next(iter(readings.values()), None)
    if order is None and re.match(r"[0-9]+\.", text):  # No country writes the month first with dots.
        order = DateOrder.DAY_FIRST
    if order is None:
        raise AmbiguousDate(text)
    return readings[order]


def _list_readings(text: str) -> dict[DateOrder | None, datetime]:
    """Return what a text can mean, by the order that it then has. The key is None if no order applies."""
    readings = _parse(" ".join(text[:_MAX_LENGTH].split()))
    return {
        order: each.replace(tzinfo=each.tzinfo or UTC)
        for order, each in readings.items()
        if 1970 < each.year < 9999
    }


def _parse(text: str) -> dict[DateOrder | None, datetime]:
    if _SERIAL.fullmatch(text):
        return {None: _SERIAL_START + timedelta(days=float(text.replace(",", ".")))}
    with suppress(ValueError):
        return {None: datetime.fromisoformat(text)}
    if not (match := _DATE.fullmatch(text.lower())) or (clock := _read_time(match[5] or "0:00")) is None:
        return {}
    first, separator, second, third = match.group(1, 2, 3, 4)
    dates: dict[DateOrder | None, tuple[str, str, str]]
    if first.isdigit() and len(first) == 4:
        dates = {None: (first, second, third)}
    elif first in _MONTHS:
        dates = {None: (third, first, second)}
    elif second in _MONTHS:
        dates = {None: (third, second, first)}
    elif separator == "-" and len(third) != 4:  # The year of 26-03-14 may be at either end.
        dates = {}
    else:
        dates = {DateOrder.DAY_FIRST: (third, second, first), DateOrder.MONTH_FIRST: (third, first, second)}
    readings = {}
    for order, (year, month, day) in dates.items():
        with suppress(ValueError):
            full_year = date.strptime(year, "%y" if len(year) == 2 else "%Y").year
            readings[order] = datetime.combine(
                date(full_year, _MONTHS.get(month) or int(month), int(day)), clock
            )
    return readings


def _read_time(text: str) -> time | None:
    text = re.sub(" ?(utc|gmt)$", "", text).upper()
    with suppress(ValueError):
        return time.fromisoformat(re.sub(" (?=[-+])", "", text))
    for pattern in _TIME_FORMATS:
        with suppress(ValueError):
            return time.strptime(text, pattern)
    return None
