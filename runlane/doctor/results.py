"""Result types of the diagnostic checks."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

ANSWER_TIMEOUT_S: Final = 3.0


class Level(StrEnum):
    OK = "ok"
    WARN = "warn"
    """Functional, but with reduced speed, fairness or safety."""
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class Check:
    """One line of `runlane doctor`."""

    name: str
    level: Level
    detail: str


def worst(checks: Sequence[Check]) -> Level:
    order = (Level.FAIL, Level.WARN, Level.OK)
    levels = {check.level for check in checks}
    return next((level for level in order if level in levels), Level.OK)
