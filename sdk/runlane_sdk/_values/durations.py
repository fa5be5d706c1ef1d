"""Durations as a definition writes them, such as `10m`."""

import math
import re
from datetime import datetime, timedelta
from typing import Final

from runlane_sdk.errors import InvalidInput

MAX_DURATION: Final = timedelta(days=365)
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def count_seconds(text: str) -> int | None:
    """Return the seconds in a number with a unit, such as `10m`, or None for any other text."""
    match = re.fullmatch(r"([0-9]{1,9})([smhd])", text)
    return int(match[1]) * _SECONDS[match[2]] if match else None


def parse_duration(value: object) -> timedelta:
    """Parse a text such as `10m`, or raise `ValueError`."""
    seconds = count_seconds(str(value))
    if not seconds or seconds > MAX_DURATION.total_seconds():
        raise ValueError(f"{value!r:.64} is not a duration from 1s to 365d. Write it like 30s, 10m, 2h or 7d")
    return timedelta(seconds=seconds)


def format_duration(value: timedelta | str) -> str:
    """Return the text of a duration, rounded up to seconds, or raise `InvalidInput` (`workflow.invalid`)."""
    text = f"{math.ceil(value.total_seconds())}s" if isinstance(value, timedelta) else value
    try:
        parse_duration(text)
    except ValueError as error:
        raise InvalidInput(f"{error}.", code="workflow.invalid") from None
    return text


def parse_end_time(value: object, now: datetime) -> timedelta:
    """Return how long a wait `until` an ISO 8601 time lasts, or raise `ValueError`."""
    try:
        duration = datetime.fromisoformat(str(value)) - now
    except (ValueError, TypeError):
        raise ValueError(
            f"{value!r:.64} is not a time with a time zone, like 2030-01-31T09:00:00Z."
        ) from None
    if duration > MAX_DURATION:
        raise ValueError(f"{value} is more than {MAX_DURATION.days} days ahead. Wait in several steps.")
    return max(duration, timedelta(0))
