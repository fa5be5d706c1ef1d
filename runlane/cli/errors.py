"""CLI errors and exit codes."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from typer._click.globals import get_current_context

from runlane.core.errors import (
    Conflict,
    Forbidden,
    Invalid,
    NotFound,
    RunlaneError,
    Unauthenticated,
    Unavailable,
)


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


def describe_invalid(path: str, problem: str) -> str:
    """Word a problem with a request field, such as `rules.0.kind`, in terms of the option that set it."""
    fields = [part for part in path.split(".") if not part.isdecimal() and part not in ("query", "body")]
    sentence = problem if problem.endswith((".", "?")) else f"{problem}."
    return f"Invalid {_find_parameter(fields) or '.'.join(fields) or 'request'}: {sentence}"


def _find_parameter(fields: list[str]) -> str | None:
    if not fields or (context := get_current_context(silent=True)) is None:
        return None
    given: dict[str, list[str]] = {}
    for param in context.command.params:
        value = context.params.get(param.name or "")
        label = param.opts[0] if param.opts[0].startswith("-") else (param.metavar or param.opts[0]).upper()
        values = value if isinstance(value, list | tuple) else [value]
        given[label] = [str(each) for each in values if each is not None and not isinstance(each, bool)]
    # The same name, as in `rules` and --rule, comes before a part of it, as in `accepted_until` and --until.
    for is_exact in (True, False):
        for depth, name in enumerate(fields, 1):
            for label, texts in sorted(given.items(), key=lambda each: not each[1]):
                if _words(label) == _words(name) if is_exact else texts and _words(label) < _words(name):
                    inner = f"({'.'.join(fields[depth:])})" if fields[depth:] else ""
                    return " ".join(filter(None, [label, ", ".join(map(repr, texts)), inner]))
        for label, texts in given.items():
            if any(text.startswith(f"{fields[-1]}=") for text in texts):
                return f"{label} {fields[-1]}"  # The value may be a misplaced secret.
    return None


def _words(name: str) -> set[str]:
    return {word.removesuffix("s") for word in re.findall("[a-z]{2,}", name.lower())} or {name}
