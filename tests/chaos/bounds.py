"""Timing samples and their bounds."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

NEVER_S: Final = math.inf
"""The duration recorded when the expected event never happened."""


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile, or `NEVER_S` if there are no values."""
    if not values:
        return NEVER_S
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)]


@dataclass(frozen=True, slots=True)
class Timings:
    """Durations in seconds, of which the fraction `share` must be within the bound."""

    name: str
    bound_s: float
    share: float
    min_samples: int
    values: list[float] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def value_s(self) -> float:
        return percentile(self.values, self.share)

    @property
    def holds(self) -> bool:
        """Whether there are enough samples, the bound is met and no other check failed."""
        return len(self.values) >= self.min_samples and self.value_s <= self.bound_s and not self.problems

    def line(self) -> str:
        mark = "ok  " if self.holds else "MISS"
        statistic = "max" if self.share == 1.0 else f"p{100 * self.share:g}"
        spread = f"p50 {percentile(self.values, 0.5):.2f}, max {percentile(self.values, 1.0):.2f}"
        return (
            f"{mark} {self.name:<52} {statistic:<4} {self.value_s:6.2f} ≤ {self.bound_s:g} s"
            f"  ({spread}, {len(self.values)} samples, {len(self.problems)} problems)"
        )
