"""What a failure of a handler means: is it worth another try, and when. Pure.

Types come first: those of this page and of `runlane.core.errors`, then exceptions of the libraries that handlers
use. Only where no type says anything is the message read, for the phrases of the document as whole words.
Whatever nothing is known of is permanent. Source: Work queue, Retry with Exponential Backoff.
"""

import errno
import random
import re
import socket
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from runlane.core.backoff import exponential_delay
from runlane.core.errors import RunlaneError

BASE_DELAY: Final = timedelta(seconds=10)
MAX_DELAY: Final = timedelta(seconds=120)
"""Pause after the first transient failure, and the longest. Source: as above."""

MAX_ASKED_DELAY: Final = timedelta(hours=1)
"""Longest pause that a handler may ask for, such as the `Retry-After` of a service."""

_SPREAD: Final = (0.8, 1.0)  # never above the documented delay
_MAX_CAUSES: Final = 20
_MAX_TEXT: Final = 10_000


class Transient(RunlaneError):
    """The same work may succeed later; `delay` is the least time until then, if something has said one."""

    default_code = "work.transient"
    retryable = True

    def __init__(self, detail: str, *, code: str | None = None, delay: timedelta = timedelta(0)) -> None:
        super().__init__(detail, code=code)
        self.delay = delay


class Permanent(RunlaneError):
    """The same work will fail again: a person must correct the cause first."""

    default_code = "work.permanent"


class LifecycleTimeout(Permanent):
    """The handler took longer than its kind allows. Whoever runs handlers raises it; never retried."""

    default_code = "work.timed_out"


@dataclass(frozen=True, slots=True)
class Verdict:
    """What a failure means for its item."""

    is_transient: bool
    code: str
    delay: timedelta = timedelta(0)
    """Least time until the next attempt."""


def classify(error: BaseException) -> Verdict:
    """Judges what a handler raised.

    The error's own type decides, else the types of its causes (`raise … from`), else their messages, the
    outermost first. A group is worth another try if all of its members are.
    """
    if isinstance(error, BaseExceptionGroup):
        return _strictest([classify(member) for member in error.exceptions])
    links = list(_causes(error))
    for link in links:
        if verdict := _by_type(link):
            return verdict
    return next(filter(None, map(_by_message, links)), _PERMANENT)


def backoff(failures: int, seed: str, at_least: timedelta = timedelta(0)) -> timedelta:
    """Pause after the n-th transient failure: 10 s doubled each time, at most 120 s, up to a fifth shorter.

    The same `seed` gives the same pause; the id of the item keeps those apart that failed together.
    """
    pause = exponential_delay(failures, BASE_DELAY, MAX_DELAY) * random.Random(seed).uniform(*_SPREAD)  # noqa: S311  # no secret
    return max(pause, min(at_least, MAX_ASKED_DELAY))


_TRANSIENT: Final = Verdict(is_transient=True, code=Transient.default_code)
_PERMANENT: Final = Verdict(is_transient=False, code=Permanent.default_code)


def _strictest(verdicts: list[Verdict]) -> Verdict:
    return min(verdicts, key=lambda verdict: (verdict.is_transient, -verdict.delay))


def _causes(error: BaseException) -> Iterator[BaseException]:
    link: BaseException | None = error
    for _ in range(_MAX_CAUSES):  # nothing keeps causes from going in a circle
        if link is None:
            return
        yield link
        link = link.__cause__


def _asked_delay(error: RunlaneError) -> timedelta:
    """A pause that cannot be is none: packages are not type-checked by us, and the error says more."""
    delay = getattr(error, "delay", None)
    if not isinstance(error, Transient) or not isinstance(delay, timedelta):
        return timedelta(0)
    return min(max(delay, timedelta(0)), MAX_ASKED_DELAY)


def _by_type(error: BaseException) -> Verdict | None:
    if isinstance(error, RunlaneError):
        return Verdict(error.retryable, error.code, _asked_delay(error))
    if isinstance(error, BaseExceptionGroup):
        return classify(error)
    if isinstance(error, ConnectionError | TimeoutError) or _is_named(error, _TRANSIENT_NAMES):
        return _TRANSIENT
    if isinstance(error, OSError) and error.errno in _TRANSIENT_NUMBERS:
        return _TRANSIENT
    if isinstance(state := getattr(error, "sqlstate", None), str):
        return _TRANSIENT if state.startswith(_TRANSIENT_SQLSTATES) else _PERMANENT
    return _PERMANENT if isinstance(error, _FINAL_TYPES) or _has_final_name(error) else None


_TRANSIENT_NUMBERS: Final = frozenset(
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
"""Exceptions by the first part of their module and their name: the pure core imports no such library."""

_TRANSIENT_SQLSTATES: Final = ("08", "40", "53", "55P03", "57014", "57P01", "57P02", "57P03")
"""Lost connections, conflicts that a new transaction may not have, lack of resources, locks and time limits,
servers that stop or start. Whatever else is said of the statement itself. Source: PostgreSQL, Appendix A."""

_FINAL_TYPES: Final = (
    *(ValueError, TypeError, LookupError, AttributeError, NameError, AssertionError, ArithmeticError),
    *(NotImplementedError, RecursionError, ImportError, SyntaxError),
    *(FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError, PermissionError),
)
"""Errors about what was said or written: their messages name fields, files and options, and are not read."""

_FINAL_NAME: Final = re.compile("Validation|Security|Budget")


def _is_named(error: BaseException, names: frozenset[tuple[str, str]]) -> bool:
    return any((base.__module__.partition(".")[0], base.__name__) in names for base in type(error).__mro__)


def _has_final_name(error: BaseException) -> bool:
    return any(_FINAL_NAME.search(base.__name__) for base in type(error).__mro__)


def _by_message(error: BaseException) -> Verdict | None:
    # As a traceback would show it: an exception whose text cannot be made is no reason to fail in here
    text = "".join(traceback.format_exception_only(error))[:_MAX_TEXT]
    if _FINAL_WORDS.search(text):
        return _PERMANENT
    return _TRANSIENT if _TRANSIENT_WORDS.search(text) else None


_PATTERNS: Final = (
    *(r"read or write conflict", r"transaction can be retried"),
    *(r"temporarily unavailable", r"timeout", r"timed out"),
    *(r"rate limit(?:ed|ing|s)?", r"too many requests"),
    *(r"connection reset", r"broken pipe"),
    *(r"StorageError::Conflict", r"StorageError::ConnectionError", r"PipelineError::LeaseConflict"),
)
"""Source: Work queue, Retry with Exponential Backoff."""

_ALTERNATIVES: Final = "|".join(_PATTERNS).replace(" ", r"[\s-]+")
# `timeout_s`, `connect-timeout`, `config.timeout` and `timeout=0` are names: nothing has taken too long
_TRANSIENT_WORDS: Final = re.compile(
    rf"(?<![\w-])(?<!\w[./])(?:{_ALTERNATIVES})(?![\w=-]|[./]\w)", re.IGNORECASE
)

_FINAL_WORDS: Final = re.compile(
    r"\bvalidation|\binvalid|\bmust (?:not )?be\b|\bsecurity violation|\bbudget\b.{0,20}\bexceeded\b",
    re.IGNORECASE,
)
"""Validation errors, security violations and spent budgets are never tried again, whatever else they name."""
