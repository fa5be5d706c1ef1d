"""Durations as people read them, such as `15 min`."""

from typing import Final

_UNITS: Final = ((86_400, "d"), (3_600, "h"), (60, "min"))


def choose_unit(seconds: float, min_count: int = 1) -> tuple[int, str]:
    """Return the seconds in, and the symbol of, the largest unit that fits at least `min_count` times."""
    return next(((size, unit) for size, unit in _UNITS if seconds >= min_count * size), (1, "s"))


def describe_duration(seconds: float) -> str:
    """Format a duration in its largest unit, rounded down: 5,400 seconds are `1 h`."""
    size, unit = choose_unit(seconds)
    return f"{int(seconds // size)} {unit}"
