"""Classification of handler exceptions as transient or permanent.

Exception types are checked first. Only if no type decides is the message searched for the specification's
phrases, as whole words. Unrecognized errors are permanent.

Source: work queue specification, "Retry with Exponential Backoff".
"""

import errno
import re
import socket
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from runlane.core.errors import RunlaneError
from runlane.work.retry_backoff import MAX_REQUESTED_DELAY

_MAX_CAUSES: Final = 20
_MAX_TEXT: Final = 10_000


class TransientError(RunlaneError):
    """The item may succeed if it is retried. `delay` is the minimum time until the next attempt."""

    default_code = "work.transient"
    retryable = True

    def __init__(self, detail: str, *, code: str | None = None, delay: timedelta = timedelta(0)) -> None:
        super().__init__(detail, code=code)
        self.delay = delay


class PermanentError(RunlaneError):
    """The item will keep failing until an operator fixes the cause."""

    default_code = "work.permanent"


class LifecycleTimeout(PermanentError):
    """The handler exceeded its kind's timeout. Reported by the worker and never retried."""

    default_code = "work.timed_out"


@dataclass(frozen=True, slots=True)
class FailureClassification:
    """Whether a failure is retried, and its error code."""

    is_transient: bool
    code: str
    delay: timedelta = timedelta(0)
    """Minimum time until the next attempt."""


def classify(error: BaseException) -> FailureClassification:
    """Classify an exception raised by a handler.

    Checks the types of the error and its explicit causes, then their messages, outermost first. An exception
    group is transient only if all its members are.
    """
    if isinstance(error, BaseExceptionGroup):
        return min(map(classify, error.exceptions), key=lambda member: (member.is_transient, -member.delay))
    chain = list(_causes(error))
    for cause in chain:
        if result := _classify_by_type(cause):
            return result
    return next(filter(None, map(_classify_by_message, chain)), _PERMANENT)


def format_error(error: RunlaneError) -> str:
    """Format an error's code, message and field errors on one line."""
    fields = "".join(f" [{name}: {message}]" for name, message in error.fields.items())
    return f"{error.code}: {error.detail}{fields}"


_TRANSIENT: Final = FailureClassification(is_transient=True, code=TransientError.default_code)
_PERMANENT: Final = FailureClassification(is_transient=False, code=PermanentError.default_code)


def _causes(error: BaseException) -> Iterator[BaseException]:
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):  # The chain of causes may be cyclic.
        if cause is None:
            return
        yield cause
        cause = cause.__cause__


def _requested_delay(error: RunlaneError) -> timedelta:
    """Return the clamped retry delay. One of the wrong type is ignored so that it cannot mask the error."""
    delay = getattr(error, "delay", None)
    if not isinstance(error, TransientError) or not isinstance(delay, timedelta):
        return timedelta(0)
    return min(max(delay, timedelta(0)), MAX_REQUESTED_DELAY)


def _classify_by_type(error: BaseException) -> FailureClassification | None:
    if isinstance(error, RunlaneError):
        return FailureClassification(error.retryable, error.code, _requested_delay(error))
    if isinstance(error, BaseExceptionGroup):
        return classify(error)
    if isinstance(error, ConnectionError | TimeoutError) or _is_named(error, _TRANSIENT_NAMES):
        return _TRANSIENT
    if isinstance(error, OSError) and error.errno in _TRANSIENT_ERRNOS:
        return _TRANSIENT
    if isinstance(state := getattr(error, "sqlstate", None), str):
        return _TRANSIENT if state.startswith(_TRANSIENT_SQLSTATES) else _PERMANENT
    return _PERMANENT if isinstance(error, _PERMANENT_TYPES) or _has_permanent_name(error) else None


_TRANSIENT_ERRNOS: Final = frozenset(
    {errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.EAGAIN, errno.EINTR, socket.EAI_AGAIN}
)

_TRANSIENT_NAMES: Final = frozenset(
    {
        ("asyncio", "IncompleteReadError"),
        ("httpx", "NetworkError"),
        ("httpx", "RemoteProtocolError"),
        ("httpx", "TimeoutException"),
        ("httpx2", "NetworkError"),
        ("httpx2", "RemoteProtocolError"),
        ("httpx2", "TimeoutException"),
        ("redis", "ConnectionError"),
        ("redis", "TimeoutError"),
        ("sqlalchemy", "DisconnectionError"),
        ("sqlalchemy", "TimeoutError"),
    }
)
"""Exceptions as (top-level package, class name), because this module must not import I/O libraries."""

_TRANSIENT_SQLSTATES: Final = ("08", "40", "53", "55P03", "57014", "57P01", "57P02", "57P03")
"""Lost connections, rollbacks, exhausted resources, lock and statement timeouts, and server restarts.

Source: PostgreSQL manual, Appendix A.
"""

_PERMANENT_TYPES: Final = (
    *(ValueError, TypeError, LookupError, AttributeError, NameError, AssertionError, ArithmeticError),
    *(NotImplementedError, RecursionError, ImportError, SyntaxError),
    *(FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError, PermissionError),
)
"""Programming and input errors. Their messages are not searched: they may name a field such as `timeout`."""

_PERMANENT_NAME: Final = re.compile("Validation|Security|Budget")


def _is_named(error: BaseException, names: frozenset[tuple[str, str]]) -> bool:
    return any((base.__module__.partition(".")[0], base.__name__) in names for base in type(error).__mro__)


def _has_permanent_name(error: BaseException) -> bool:
    return any(_PERMANENT_NAME.search(base.__name__) for base in type(error).__mro__)


def _classify_by_message(error: BaseException) -> FailureClassification | None:
    # Unlike str(), this tolerates an exception whose __str__ raises.
    text = "".join(traceback.format_exception_only(error))[:_MAX_TEXT]
    if _PERMANENT_WORDS.search(text):
        return _PERMANENT
    return _TRANSIENT if _TRANSIENT_WORDS.search(text) else None


_PATTERNS: Final = (
    *(r"read or write conflict", r"transaction can be retried"),
    *(r"temporarily unavailable", r"timeout", r"timed out"),
    *(r"rate limit(?:ed|ing|s)?", r"too many requests"),
    *(r"connection reset", r"broken pipe"),
    *(r"StorageError::Conflict", r"StorageError::ConnectionError", r"PipelineError::LeaseConflict"),
)

_ALTERNATIVES: Final = "|".join(_PATTERNS).replace(" ", r"[\s-]+")
# The lookarounds exclude identifiers: `timeout_s`, `connect-timeout`, `config.timeout` and `timeout=0`.
_TRANSIENT_WORDS: Final = re.compile(
    rf"(?<![\w-])(?<!\w[./])(?:{_ALTERNATIVES})(?![\w=-]|[./]\w)", re.IGNORECASE
)

_PERMANENT_WORDS: Final = re.compile(
    r"\bvalidation|\binvalid|\bmust (?:not )?be\b|\bsecurity violation|\bbudget\b.{0,20}\bexceeded\b",
    re.IGNORECASE,
)
"""Validation errors, security violations and exceeded budgets. These override any transient phrase."""
