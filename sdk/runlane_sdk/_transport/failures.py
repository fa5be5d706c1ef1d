"""Classification of handler exceptions as transient or permanent.

Exception types are checked first. If the type is not recognized, the message is searched for phrases such as
"timeout", matched as whole words. Unrecognized errors are permanent.

Source: work queue specification, "Retry with Exponential Backoff".
"""

import errno
import re
import socket
import traceback
from collections.abc import Container, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Any, Final

from runlane_sdk.errors import Error, PermanentError, TransientError

MAX_REQUESTED_DELAY: Final = timedelta(days=366)
MAX_RETRY_AFTER: Final = timedelta(days=1)  # Lower, because another party chooses it.
_MAX_CAUSES: Final = 20
_MAX_TEXT: Final = 10_000


@dataclass(frozen=True, slots=True)
class FailureClassification:
    """Whether a handler's error leads to a retry, and the error code to store for it."""

    is_transient: bool
    code: str
    delay: timedelta = timedelta(0)
    """Minimum time until the next attempt."""


def classify(error: BaseException) -> FailureClassification:
    """Decide whether a handler's exception is transient, so that its work item is retried, or permanent.

    The types of the exception and of its causes are checked first. If none is recognized, their messages are
    searched for phrases such as "timeout". An exception group is transient only if all its members are.
    """
    if isinstance(error, BaseExceptionGroup):
        return min(map(classify, error.exceptions), key=lambda member: (member.is_transient, -member.delay))
    chain = list(_causes(error))
    for cause in chain:
        if result := _classify_by_type(cause):
            return result
    return next(filter(None, map(_classify_by_message, chain)), _PERMANENT)


_TRANSIENT: Final = FailureClassification(is_transient=True, code=TransientError.default_code)
_PERMANENT: Final = FailureClassification(is_transient=False, code=PermanentError.default_code)


def _causes(error: BaseException) -> Iterator[BaseException]:
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):  # The chain of causes may be cyclic.
        if cause is None:
            return
        yield cause
        # urllib, requests and SQLAlchemy keep the original error in an attribute.
        wrapped = (cause.__cause__, vars(cause).get("reason"), getattr(cause, "orig", None), *cause.args)
        cause = next((each for each in wrapped if isinstance(each, BaseException)), None)


def _requested_delay(error: BaseException) -> timedelta:
    """Return the retry delay of a `TransientError`, limited to the range 0 to `MAX_REQUESTED_DELAY`.

    Returns zero for other exceptions, and for a delay that is not a `timedelta`.
    """
    delay = getattr(error, "delay", None)
    if not isinstance(error, TransientError) or not isinstance(delay, timedelta):
        return timedelta(0)
    return min(max(delay, timedelta(0)), MAX_REQUESTED_DELAY)


def _classify_by_http_status(error: BaseException) -> FailureClassification | None:
    """Classify an error as transient if it has an HTTP status such as 429 or 503. Otherwise return None.

    This works for the errors of httpx, requests, aiohttp, urllib and most generated API clients.
    """
    for source in (getattr(error, "response", None), error):
        status = getattr(source, "status_code", None) or getattr(source, "status", None)
        if isinstance(status, int) and status in _TRANSIENT_STATUSES:
            headers = getattr(source, "headers", None) or {}
            delay_s = min(
                _parse_retry_after(str(headers.get("Retry-After"))), MAX_RETRY_AFTER.total_seconds()
            )
            return FailureClassification(True, _TRANSIENT.code, timedelta(seconds=max(delay_s, 0)))
    return None


def _classify_by_grpc_status(error: BaseException) -> FailureClassification | None:
    """Classify the errors of grpcio, grpclib, Temporal and Google's clients. Source: gRPC, "Status codes"."""
    status = getattr(error, "grpc_status_code", None) or getattr(error, "status", None)
    if _is_named(error, {("grpc", "RpcError")}) and hasattr(error, "code"):
        status = error.code()
    name = status.name if isinstance(status, Enum) else None
    if name in _TRANSIENT_GRPC_STATUSES:
        return _TRANSIENT
    return _PERMANENT if name in _PERMANENT_GRPC_STATUSES else None


def _has_transient_code(error: Any) -> bool:
    """Return whether an error has a code by which its protocol asks for a later attempt."""
    if _is_named(error, {("smtplib", "SMTPResponseException")}):  # RFC 5321, 4.2.1
        return error.smtp_code in range(400, 500)
    if _is_named(error, {("smtplib", "SMTPRecipientsRefused")}):
        return any(code in range(400, 500) for code, _ in error.recipients.values())
    if _is_named(error, {("websockets", "ConnectionClosed")}):
        return error.rcvd is None or error.rcvd.code in _TRANSIENT_CLOSE_CODES
    if _is_named(error, {("subprocess", "CalledProcessError")}):
        return bool(error.returncode == _EX_TEMPFAIL)
    if _is_named(error, {("botocore", "ClientError")}):  # Many AWS services throttle with status 400.
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        code = str(error.response.get("Error", {}).get("Code"))
        return status in _TRANSIENT_STATUSES or bool(_TRANSIENT_AWS_CODE.search(code))
    is_mysql = _is_named(error, {("pymysql", "Error"), ("MySQLdb", "Error"), ("mysql", "Error")})
    return is_mysql and bool(error.args) and error.args[0] in _TRANSIENT_MYSQL_ERRORS


def _parse_retry_after(value: str) -> float:
    """Return the seconds of a Retry-After header, or zero if it is malformed. Source: RFC 9110, 10.2.3."""
    from email.utils import parsedate_to_datetime

    with suppress(ValueError, TypeError, OverflowError):
        if value.isdecimal():
            return float(value)
        return (parsedate_to_datetime(value) - datetime.now(UTC)).total_seconds()
    return 0


def _classify_by_type(error: Any) -> FailureClassification | None:
    if isinstance(error, Error) or _is_named(error, _SERVER_ERRORS):
        return FailureClassification(error.retryable, error.code, _requested_delay(error))
    if isinstance(error, BaseExceptionGroup):
        return classify(error)
    if by_status := _classify_by_http_status(error) or _classify_by_grpc_status(error):
        return by_status
    if _has_transient_code(error):
        return _TRANSIENT
    if str(getattr(error, "sqlite_errorname", "")).startswith(
        ("SQLITE_BUSY", "SQLITE_LOCKED", "SQLITE_FULL")
    ):
        return _TRANSIENT
    if isinstance(error, ConnectionError | TimeoutError | MemoryError) or _is_named(error, _TRANSIENT_NAMES):
        return _TRANSIENT
    if isinstance(error, OSError) and error.errno in _TRANSIENT_ERRNOS:
        return _TRANSIENT
    if isinstance(state := getattr(error, "sqlstate", None) or getattr(error, "pgcode", None), str):
        return _TRANSIENT if state.startswith(_TRANSIENT_SQLSTATES) else _PERMANENT
    if _is_named(error, _DATABASE_CONNECTION_ERRORS):
        return _TRANSIENT
    return _PERMANENT if isinstance(error, _PERMANENT_TYPES) or _has_permanent_name(error) else None


_SERVER_ERRORS: Final = frozenset({("runlane", "RunlaneError")})  # They have the same attributes as `Error`.
_DATABASE_CONNECTION_ERRORS: Final = frozenset(
    {("psycopg", "OperationalError"), ("psycopg2", "OperationalError")}
)
_TRANSIENT_STATUSES: Final = frozenset({408, 425, 429, *range(500, 600)}) - {501, 505}
_TRANSIENT_GRPC_STATUSES: Final = frozenset(
    {"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL"}
)
_PERMANENT_GRPC_STATUSES: Final = frozenset(
    {"INVALID_ARGUMENT", "NOT_FOUND", "ALREADY_EXISTS", "PERMISSION_DENIED", "UNAUTHENTICATED"}
    | {"FAILED_PRECONDITION", "OUT_OF_RANGE", "UNIMPLEMENTED", "DATA_LOSS"}
)
_TRANSIENT_CLOSE_CODES: Final = frozenset({1001, 1011, 1012, 1013, 1014})  # IANA's WebSocket close codes.
_EX_TEMPFAIL: Final = 75  # sysexits.h
_TRANSIENT_AWS_CODE: Final = re.compile(
    "Throttl|ThroughputExceeded|RequestLimitExceeded|TooManyRequests|RequestTimeout"
)
_TRANSIENT_MYSQL_ERRORS: Final = (1040, 1053, 1205, 1213, 2002, 2003, 2006, 2013)
"""Too many connections, shutdown, lock timeout, deadlock, and failed or lost connections."""

_TRANSIENT_ERRNOS: Final = frozenset(
    {errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.EAGAIN, errno.EINTR, socket.EAI_AGAIN}
    | {errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.ENOBUFS, errno.EMFILE, errno.ENFILE}
    | {errno.EIO, errno.EBUSY, errno.ESTALE, errno.EHOSTDOWN, errno.ENETRESET, errno.EADDRNOTAVAIL}
)

_TRANSIENT_NAMES: Final = frozenset(
    {
        ("aiohttp", "ClientConnectionError"),
        ("aiohttp", "ClientPayloadError"),
        ("asyncio", "IncompleteReadError"),
        ("botocore", "ConnectionError"),
        ("concurrent", "BrokenExecutor"),
        ("dns", "NoNameservers"),
        ("ftplib", "error_temp"),
        ("http", "IncompleteRead"),
        ("httpx", "NetworkError"),
        ("httpx", "RemoteProtocolError"),
        ("httpx", "TimeoutException"),
        ("httpx2", "NetworkError"),
        ("httpx2", "RemoteProtocolError"),
        ("httpx2", "TimeoutException"),
        ("redis", "ConnectionError"),
        ("redis", "ClusterDownError"),
        ("redis", "ReadOnlyError"),
        ("redis", "TimeoutError"),
        ("redis", "TryAgainError"),
        ("sqlalchemy", "DisconnectionError"),
        ("sqlalchemy", "TimeoutError"),
        ("requests", "ConnectionError"),
        ("requests", "Timeout"),
        ("smtplib", "SMTPServerDisconnected"),
        ("ssl", "SSLEOFError"),
        ("urllib3", "ProtocolError"),
        ("urllib3", "TimeoutError"),
    }
)
"""Exceptions as (top-level package, class name), because this module must not import I/O libraries."""

_TRANSIENT_SQLSTATES: Final = ("08", "25006", "40", "53", "55P03", "57014", "57P01", "57P02", "57P03")
"""Lost connections, failovers, rollbacks, exhausted resources, timeouts and server restarts.

Source: PostgreSQL manual, Appendix A.
"""

_PERMANENT_TYPES: Final = (
    *(ValueError, TypeError, LookupError, AttributeError, NameError, AssertionError, ArithmeticError),
    *(NotImplementedError, RecursionError, ImportError, SyntaxError, SystemExit),
    *(FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError, PermissionError),
)
"""Programming and input errors. Their messages are not searched: they may name a field such as `timeout`."""

_PERMANENT_NAME: Final = re.compile("Validation|Security|Budget")


def _is_named(error: BaseException, names: Container[tuple[str, str]]) -> bool:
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
    *(r"connection reset", r"broken pipe", r"can't start new thread"),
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
