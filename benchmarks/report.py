"""Measured values and their bounds."""

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.publishing import markdown_table


@dataclass(frozen=True, slots=True)
class Bound:
    """A measured value and its lower or upper limit."""

    name: str
    value: float
    limit: float
    is_floor: bool
    unit: str

    @property
    def holds(self) -> bool:
        return self.value >= self.limit if self.is_floor else self.value <= self.limit

    def format_value(self, decimals: int) -> str:
        """Round the value, with extra decimals if a miss would otherwise look equal to the limit."""
        while not self.holds and round(self.value, decimals) == round(self.limit, decimals) and decimals < 6:
            decimals += 1
        return f"{self.value:,.{decimals}f}"

    def line(self) -> str:
        sign = "≥" if self.is_floor else "≤"
        mark = "ok  " if self.holds else "MISS"
        return f"{mark} {self.name:<60} {self.format_value(2):>10} {self.unit:<3} {sign} {self.limit:g}"


def bounds_table(checks: Sequence[Bound]) -> str:
    rows = [
        (
            check.name,
            f"{check.format_value(2 if abs(check.value) < 100 else 0)} {check.unit}".strip(),
            f"{'≥' if check.is_floor else '≤'} {round(check.limit, 2):,g}"
            + ("" if check.holds else ", **missed**"),
        )
        for check in checks
    ]
    return markdown_table(("Measurement", "Result", "Target"), rows)
