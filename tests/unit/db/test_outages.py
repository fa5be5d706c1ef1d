"""Classification of database errors."""

import asyncpg
import pytest
from redis.exceptions import RedisError

import lanes.outages
from runlane.db import errors

OUTAGES = [
    ConnectionResetError(),
    asyncpg.ConnectionDoesNotExistError(),
    asyncpg.CannotConnectNowError(),
    asyncpg.AdminShutdownError(),
    asyncpg.DiskFullError(),
    asyncpg.DeadlockDetectedError(),
    asyncpg.LockNotAvailableError(),
    asyncpg.ReadOnlySQLTransactionError(),
    asyncpg.InterfaceError("connection is closed"),
]
TIMEOUTS = [TimeoutError(), asyncpg.QueryCanceledError()]
DATA_ERRORS = [
    asyncpg.CharacterNotInRepertoireError(),
    asyncpg.InvalidTextRepresentationError(),
    asyncpg.CheckViolationError(),
    asyncpg.ProgramLimitExceededError(),
    asyncpg.exceptions.DataError("invalid input for query argument"),
]
DEFECTS = [asyncpg.UndefinedColumnError(), asyncpg.InsufficientPrivilegeError()]


@pytest.mark.parametrize("error", OUTAGES, ids=lambda error: type(error).__name__)
def test_server_errors_are_transient_outages(error: Exception) -> None:
    assert errors.is_transient(error)
    assert lanes.outages.is_outage(error)
    assert not errors.is_timeout(error)
    assert not errors.is_data_error(error)


@pytest.mark.parametrize("error", TIMEOUTS, ids=lambda error: type(error).__name__)
def test_timeout_is_not_an_outage(error: Exception) -> None:
    assert errors.is_transient(error)
    assert errors.is_timeout(error)
    assert not lanes.outages.is_outage(error)


@pytest.mark.parametrize("error", DATA_ERRORS, ids=lambda error: type(error).__name__)
def test_data_errors_are_permanent(error: Exception) -> None:
    assert errors.is_data_error(error)
    assert not errors.is_transient(error)


@pytest.mark.parametrize("error", DEFECTS, ids=lambda error: type(error).__name__)
def test_schema_errors_are_neither_transient_nor_data_errors(error: Exception) -> None:
    assert not errors.is_transient(error)
    assert not errors.is_data_error(error)


def test_redis_errors_are_transient_for_lanes() -> None:
    assert lanes.outages.is_transient(RedisError())


def test_only_outages_are_reported_as_unavailable() -> None:
    misuse = asyncpg.InterfaceError("another operation is in progress")
    assert all(map(errors.is_unavailable, [*OUTAGES, TimeoutError()]))
    assert not any(map(errors.is_unavailable, [asyncpg.QueryCanceledError(), misuse, *DATA_ERRORS, *DEFECTS]))
