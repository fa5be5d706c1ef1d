"""CLI errors and exit codes."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from runlane.core.errors import (
    Conflict,
    Forbidden,
    Invalid,
    NotFound,
    RunlaneError,
    Unauthenticated,
    Unavailable,
)

_REMEDIES: Final = {
    r"^Value error, ": "",
    r"^Input should be a valid integer.*": "Use a whole number",
    r"^Input should be a valid number.*": "Use a number",
    r"^Input should be a valid UUID.*": "Use a full ID",
    r"^Input should (be a valid datetime|have timezone).*": "Use a time such as 2030-01-31T18:00Z",
    r"^Input should be a valid date.*": "Use a date such as 2030-01-31",
    r"^Input should be in a valid time.*": "Use a time of day such as 22:00",
    r"^Input should be greater than or equal to": "Use at least",
    r"^Input should be less than or equal to": "Use at most",
    r"^Input should be greater than": "Use more than",
    r"^(Input should be( an instance of)?|\w+ should have)": "Use",
    r"^String should match pattern": "Use text that matches",
    r"^Field required": "It is required",
    r"^Extra inputs are not permitted": "No such field exists",
    r" after validation": "",
}
"""Replacements for the wording of pydantic, which validates both options and API requests."""


class ExitCode(IntEnum):
    """Exit codes of every command."""

    OK = 0
    UNEXPECTED = 1
    USAGE = 2
    NOT_FOUND = 3
    UNAUTHENTICATED = 4
    REFUSED = 5
    UNREACHABLE = 6
    RUN_FAILED = 7
    RUN_CANCELLED = 9
    CHECK_FAILED = 10
    TIMED_OUT = 124
    INTERRUPTED = 130


@dataclass(frozen=True, slots=True)
class Cause:
    """The details of a failed API request or other error: its code, request ID and invalid fields."""

    code: str = ""
    request_id: str = ""
    fields: Mapping[str, str] = field(default_factory=dict)
    """Validation messages by field path."""


class CommandError(Exception):
    """A failure to report to the user. `hint` is a command that may resolve it."""

    def __init__(self, message: str, exit_code: ExitCode, *, cause: Cause = Cause(), hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.exit_code = exit_code
        self.cause = cause
        self.hint = hint


def exit_code_of_status(status: int) -> ExitCode:
    """Map an HTTP error status to an exit code."""
    match status:
        case 401:
            return ExitCode.UNAUTHENTICATED
        case 404:
            return ExitCode.NOT_FOUND
        case _ if status >= 500:
            return ExitCode.UNREACHABLE
        case _:
            return ExitCode.REFUSED


def from_runlane_error(error: RunlaneError) -> CommandError:
    """Convert a `RunlaneError` to the `CommandError` that the CLI shows to the user."""
    match error:
        case NotFound():
            exit_code = ExitCode.NOT_FOUND
        case Unauthenticated():
            exit_code = ExitCode.UNAUTHENTICATED
        case Invalid() | Forbidden() | Conflict():
            exit_code = ExitCode.REFUSED
        case Unavailable():
            exit_code = ExitCode.UNREACHABLE
        case _:
            exit_code = ExitCode.UNEXPECTED
    return CommandError(error.detail, exit_code, cause=Cause(error.code, fields=error.fields))


def describe_invalid(subject: str, problem: str) -> str:
    """Word a validator's `problem` with an option or field as a remedy."""
    for pattern, remedy in _REMEDIES.items():
        problem = re.sub(pattern, remedy, problem)
    return f"Invalid {subject}: {problem.rstrip('.')}."
