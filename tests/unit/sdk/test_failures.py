"""Classification of handler errors, and retry delays."""

import asyncio
import errno
import socket
import urllib.error
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from datetime import timedelta
from email.message import Message

import asyncpg
import httpx2
import pytest
import redis
import sqlalchemy.exc
import urllib3
from pydantic import BaseModel, ValidationError

from runlane.core.errors import Conflict, Defect, Invalid, Unavailable
from runlane.work.retry_backoff import retry_delay
from runlane_sdk import PermanentError, TransientError
from runlane_sdk._transport.failures import classify


class Page(BaseModel):
    timeout: int


class BudgetExceeded(Exception):
    pass


class SchemaValidationFailed(Exception):
    pass


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def invalid_page() -> ValidationError:
    with pytest.raises(ValidationError) as raised:
        Page.model_validate({"timeout": "timed out"})
    return raised.value


def caused(error: BaseException, cause: BaseException) -> BaseException:
    error.__cause__ = cause
    return error


def cyclic_causes() -> BaseException:
    first, second = RuntimeError("a"), RuntimeError("b")
    first.__cause__, second.__cause__ = second, first
    return first


@contextmanager
def suppressing() -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        # Implicit chaining is the case under test.
        raise RuntimeError("the fallback is broken")  # noqa: B904


def status_error(status: int, retry_after: str = "") -> BaseException:
    request = httpx2.Request("GET", "http://shop.test/")
    with pytest.raises(httpx2.HTTPStatusError) as raised:
        httpx2.Response(status, headers={"Retry-After": retry_after}, request=request).raise_for_status()
    return raised.value


TRANSIENT: list[BaseException] = [
    *(status_error(status) for status in (408, 429, 500, 502, 503, 504)),
    caused(RuntimeError("the model failed"), status_error(529)),
    urllib.error.HTTPError("http://shop.test/", 503, "", Message(), None),
    urllib.error.URLError(ConnectionRefusedError()),
    urllib3.exceptions.ProtocolError("Connection aborted."),
    RuntimeError(ConnectionRefusedError()),
    *(OSError(code, "") for code in (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENOMEM)),
    MemoryError(),
    BrokenProcessPool(),
    RuntimeError("can't start new thread"),
    asyncpg.ReadOnlySQLTransactionError("failover"),
    TransientError("validation: come back later"),
    Unavailable("the bucket does not answer"),
    ConnectionResetError(),
    BrokenPipeError(),
    ConnectionRefusedError(),
    TimeoutError(),
    asyncio.IncompleteReadError(b"", 8),
    OSError(errno.EHOSTUNREACH, "No route to host"),
    socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
    asyncpg.DeadlockDetectedError("deadlock detected"),
    asyncpg.SerializationError("could not serialize access"),
    asyncpg.TooManyConnectionsError("too many clients already"),
    asyncpg.ConnectionDoesNotExistError("connection was closed in the middle of operation"),
    asyncpg.QueryCanceledError("canceling statement due to statement timeout"),
    asyncpg.AdminShutdownError("terminating connection"),
    asyncpg.LockNotAvailableError("canceling statement due to lock timeout"),
    caused(
        sqlalchemy.exc.DBAPIError("SELECT 1", {}, RuntimeError("wrapped")),
        asyncpg.DeadlockDetectedError("deadlock"),
    ),
    sqlalchemy.exc.TimeoutError("QueuePool limit reached"),
    redis.ConnectionError("Error 111"),
    redis.TimeoutError("Timeout reading"),
    redis.BusyLoadingError("loading"),
    httpx2.ReadTimeout("slow"),
    httpx2.ConnectError("refused"),
    httpx2.RemoteProtocolError("server disconnected"),
    caused(RuntimeError("the page was not read"), ConnectionAbortedError()),
    ExceptionGroup("two", [TimeoutError(), ConnectionResetError()]),
    caused(RuntimeError("all failed"), ExceptionGroup("two", [TimeoutError(), ConnectionResetError()])),
    RuntimeError("Read or write conflict. Please retry."),
    RuntimeError("this transaction can be retried"),
    RuntimeError("the model is temporarily unavailable"),
    RuntimeError("Request timeout."),
    RuntimeError("timeout"),
    RuntimeError('{"error": "timeout"}'),
    RuntimeError("(timed out)"),
    RuntimeError("read  timed\nout"),
    RuntimeError("HTTP 429 Too Many Requests"),
    RuntimeError("rate limit: 20 a minute"),
    RuntimeError("you are being rate-limited"),
    OSError("connection reset by peer"),
    RuntimeError("send failed: Broken pipe"),
    RuntimeError("StorageError::Conflict"),
    RuntimeError("StorageError::ConnectionError(eof)"),
    RuntimeError("PipelineError::LeaseConflict { id }"),
    caused(RuntimeError("nothing said"), RuntimeError("connection reset")),
]

PERMANENT: list[BaseException] = [
    PermanentError("timeout"),
    *(status_error(status) for status in (400, 401, 404, 422, 501)),
    urllib.error.URLError("unknown url type"),
    SystemExit("timeout"),
    Invalid("rate limit must be a number"),
    Conflict("read or write conflict"),
    Defect("timed out"),
    invalid_page(),
    ValueError("timeout is not a number"),
    KeyError("timeout"),
    TypeError("unexpected keyword argument 'timeout'"),
    AssertionError("timed out"),
    FileNotFoundError(errno.ENOENT, "No such file", "/etc/timeout"),
    PermissionError("rate limit"),
    BudgetExceeded("rate limit of the budget: too many requests"),
    SchemaValidationFailed("timeout"),
    asyncpg.UniqueViolationError('duplicate key value violates unique constraint "timeout"'),
    asyncpg.UndefinedColumnError("column timeout does not exist"),
    caused(ValueError("not a page"), TimeoutError()),
    ExceptionGroup("mixed", [TimeoutError(), ValueError("no")]),
    RuntimeError("validation failed: timeout is required"),
    RuntimeError("pydantic.ValidationError: timeout"),
    RuntimeError("invalid timeout"),
    RuntimeError("the timeout must be positive"),
    RuntimeError("security violation: too many requests"),
    RuntimeError("the budget was exceeded: rate limit"),
    RuntimeError("timeouts"),
    RuntimeError("no option named timeout_s"),
    RuntimeError("no option named connect-timeout"),
    RuntimeError("config.timeout is not read"),
    RuntimeError("started with timeout=0"),
    RuntimeError("no such file: conf/timeout.yaml"),
    RuntimeError("an untimely event"),
    RuntimeError("a corporate limit"),
    RuntimeError("x" * 20_000 + " timeout"),
    RuntimeError(""),
    SystemExit(1),
    Unprintable(),
    cyclic_causes(),
]


@pytest.mark.parametrize("error", TRANSIENT, ids=repr)
def test_error_is_classified_as_transient(error: BaseException) -> None:
    assert classify(error).is_transient


@pytest.mark.parametrize("error", PERMANENT, ids=lambda error: f"{type(error).__name__}-{error!r:.60}")
def test_error_is_classified_as_permanent(error: BaseException) -> None:
    assert not classify(error).is_transient


def test_implicit_exception_context_is_ignored() -> None:
    with pytest.raises(RuntimeError) as failed, suppressing():
        raise TimeoutError

    assert isinstance(failed.value.__context__, TimeoutError)
    assert not classify(failed.value).is_transient


def test_classification_keeps_the_errors_code_and_delay() -> None:
    result = classify(TransientError("come back", code="model.busy", delay=timedelta(minutes=3)))

    assert (result.is_transient, result.code, result.delay) == (True, "model.busy", timedelta(minutes=3))
    assert classify(TimeoutError()).code == "work.transient"
    assert classify(ValueError()).code == "work.permanent"


def test_exception_group_uses_the_longest_requested_delay() -> None:
    members = [
        TransientError("a", delay=timedelta(seconds=1)),
        TransientError("b", delay=timedelta(seconds=9)),
    ]

    assert classify(ExceptionGroup("both", members)).delay == timedelta(seconds=9)


def test_retry_delay_doubles_from_ten_seconds_to_two_minutes() -> None:
    documented = [10, 20, 40, 80, 120, 120]

    delays = [retry_delay(n, "seed").total_seconds() for n in range(1, 7)]

    assert all(0.8 * maximum <= delay <= maximum for delay, maximum in zip(delays, documented, strict=True))


def test_requested_retry_delay_is_honored_up_to_a_year() -> None:
    assert retry_delay(1, "seed", timedelta(minutes=4)) == timedelta(minutes=4)
    assert retry_delay(1, "seed", timedelta(days=400)) == timedelta(days=366)


def test_jitter_is_determined_by_the_seed() -> None:
    delays = {retry_delay(1, f"item-{n}") for n in range(100)}

    assert len(delays) > 90
    assert retry_delay(1, "item-1") == retry_delay(1, "item-1")


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("90", 90),
        ("9" * 30, 86_400),
        ("Fri, 31 Dec 2999 23:59:59 GMT", 86_400),
        ("Fri, 31 Dec 1999 23:59:59 GMT", 0),
        ("-1", 0),
    ],
)
def test_retry_after_header_sets_the_delay(header: str, seconds: int) -> None:
    assert classify(status_error(503, header)).delay == timedelta(seconds=seconds)
