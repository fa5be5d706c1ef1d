"""Classification of asyncpg errors as outages, timeouts or rejected values.

`runlane_sdk._transport.failures` has a separate classification for errors in users' own work queue
code, which may use any database driver.
"""

from typing import Final

import asyncpg

DRIVER_ERRORS: Final = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)
"""Everything that a statement can raise.

`InternalClientError` occurs while the server closes a connection.
"""

_TRANSIENT: Final = (
    OSError,
    asyncpg.PostgresConnectionError,
    asyncpg.InsufficientResourcesError,
    asyncpg.OperatorInterventionError,
    asyncpg.TransactionRollbackError,
    asyncpg.LockNotAvailableError,
    asyncpg.ReadOnlySQLTransactionError,  # connected to a standby during a failover
    asyncpg.IdleInTransactionSessionTimeoutError,
    asyncpg.InvalidCachedStatementError,  # a migration invalidated a prepared statement
    asyncpg.InternalClientError,
)

_DATA_ERRORS: Final = (
    asyncpg.DataError,
    asyncpg.IntegrityConstraintViolationError,
    asyncpg.ProgramLimitExceededError,
    ValueError,  # asyncpg could not encode an argument
)


def is_transient(error: BaseException) -> bool:
    """Return whether a database error is temporary, for example because the server is down or overloaded."""
    if isinstance(error, asyncpg.InterfaceError):
        return not isinstance(error, ValueError)  # A ValueError means an invalid argument.
    if type(error) is asyncpg.ObjectNotInPrerequisiteStateError:  # A lock timeout is a subclass.
        return getattr(error, "severity_en", "") == "FATAL"  # The database does not allow connections now.
    return isinstance(error, _TRANSIENT)


def is_unavailable(error: BaseException) -> bool:
    """Return whether a database error should be reported as an outage (HTTP 503).

    Statement timeouts and cancellations do not count, because a retry would be just as slow. Incorrect use of
    asyncpg does not count either, because that is a bug.
    """
    if isinstance(error, asyncpg.InterfaceError):
        # asyncpg has no error class for a lost connection, and its pool takes such a connection back at once.
        return is_transient(error) and ("closed" in str(error) or "released back" in str(error))
    return is_transient(error) and not isinstance(error, asyncpg.QueryCanceledError)


def is_missing_reference(error: BaseException) -> bool:
    """Return whether a write failed because a row that it refers to was deleted concurrently."""
    return isinstance(error, asyncpg.ForeignKeyViolationError)


def is_timeout(error: BaseException) -> bool:
    """Return whether a database error means that a single statement timed out."""
    return isinstance(error, TimeoutError | asyncpg.QueryCanceledError)


def is_data_error(error: BaseException) -> bool:
    """Return whether PostgreSQL rejected a statement's values, in which case a retry cannot succeed."""
    return isinstance(error, _DATA_ERRORS)
