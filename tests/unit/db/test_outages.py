"""What an error of the database says: wait, go on without this statement, or blame what was to be written."""

import asyncpg
import pytest
from redis.exceptions import RedisError

import lanes.outages
from runlane.db import errors

PASSING = [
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
OVERLONG = [TimeoutError(), asyncpg.QueryCanceledError()]
OF_VALUES = [
    asyncpg.CharacterNotInRepertoireError(),
    asyncpg.InvalidTextRepresentationError(),
    asyncpg.CheckViolationError(),
    asyncpg.ProgramLimitExceededError(),
    asyncpg.exceptions.DataError("invalid input for query argument"),
]
DEFECTS = [asyncpg.UndefinedColumnError(), asyncpg.InsufficientPrivilegeError()]


@pytest.mark.parametrize("error", PASSING, ids=lambda error: type(error).__name__)
def test_server_that_is_away_full_or_busy_blames_no_value(error: Exception) -> None:
    assert errors.is_transient(error)
    assert lanes.outages.is_outage(error)
    assert not errors.is_timeout(error)
    assert not errors.is_data_error(error)


@pytest.mark.parametrize("error", OVERLONG, ids=lambda error: type(error).__name__)
def test_statement_that_took_too_long_is_no_outage(error: Exception) -> None:
    assert errors.is_transient(error)
    assert errors.is_timeout(error)
    assert not lanes.outages.is_outage(error)


@pytest.mark.parametrize("error", OF_VALUES, ids=lambda error: type(error).__name__)
def test_value_that_is_refused_is_refused_again(error: Exception) -> None:
    assert errors.is_data_error(error)
    assert not errors.is_transient(error)


@pytest.mark.parametrize("error", DEFECTS, ids=lambda error: type(error).__name__)
def test_statement_that_does_not_fit_the_schema_blames_neither_server_nor_value(error: Exception) -> None:
    assert not errors.is_transient(error)
    assert not errors.is_data_error(error)


def test_lanes_wait_for_the_stream_as_well() -> None:
    assert lanes.outages.is_transient(RedisError())


def test_only_outages_are_reported_as_unavailable() -> None:
    misuse = asyncpg.InterfaceError("another operation is in progress")
    assert all(map(errors.is_unavailable, [*PASSING, TimeoutError()]))
    assert not any(map(errors.is_unavailable, [asyncpg.QueryCanceledError(), misuse, *OF_VALUES, *DEFECTS]))
