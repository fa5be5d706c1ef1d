"""Plain-language schedules, such as "Every Monday at 02:00", and their cron expressions."""

import calendar
import re
from datetime import time
from typing import Final

PRESETS: Final = {
    "* * *": "Every day",
    "* * 1-5": "Every weekday",
    **{f"* * {number % 7}": f"Every {day}" for number, day in enumerate(calendar.day_name, 1)},
    "1 * *": "On the first of every month",
}
"""Descriptions by the day, month and weekday fields of a cron expression."""


def to_cron(preset: str, at: time) -> str:
    return f"{at.minute} {at.hour} {preset}"


def from_cron(cron: str) -> tuple[str, str] | None:
    """Return the preset and the `HH:MM` time of a cron expression, or None if no preset matches."""
    match = re.fullmatch(r"(\d+) (\d+) (.+)", cron)
    return (match[3], f"{match[2]:0>2}:{match[1]:0>2}") if match and match[3] in PRESETS else None
