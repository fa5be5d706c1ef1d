"""Result types of the diagnostic checks."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

CHECK_TIMEOUT_S: Final = 10.0


class CheckLevel(StrEnum):
    OK = "ok"
    WARN = "warn"
    """Functional, but with reduced speed, fairness or safety."""
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one diagnostic check, which `runlane doctor` prints as one line."""

    name: str
    level: CheckLevel
    detail: str


def describe_error(error: Exception) -> str:
    """Describe an error in one sentence, even if it has no message of its own, as with timeouts."""
    fallback = (
        "The server did not respond in time" if isinstance(error, TimeoutError) else type(error).__name__
    )
    return f"{str(error).strip().rstrip('.') or fallback}."


def worst_level(checks: Sequence[CheckResult]) -> CheckLevel:
    order = (CheckLevel.FAIL, CheckLevel.WARN, CheckLevel.OK)
    levels = {check.level for check in checks}
    return next((level for level in order if level in levels), CheckLevel.OK)
