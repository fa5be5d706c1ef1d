"""Classify database errors: outages, timeouts and rejected values.

Errors raised by work-item handlers are classified separately, by SQLSTATE, in `runlane.work.failures`: they
can come from any driver or database, and that module must not import asyncpg.
"""

from typing import Final

import asyncpg

DRIVER_ERRORS: Final = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)
"""Everything that a statement may raise; the last on a connection that the server is just ending."""

_TRANSIENT: Final = (
    OSError,
    asyncpg.PostgresConnectionError,
    asyncpg.InsufficientResourcesError,
    asyncpg.OperatorInterventionError,
    asyncpg.TransactionRollbackError,
    asyncpg.LockNotAvailableError,
    asyncpg.ReadOnlySQLTransactionError,  # a standby that is not yet, or no longer, the server to write to
    asyncpg.IdleInTransactionSessionTimeoutError,
    asyncpg.InvalidCachedStatementError,  # the schema has changed under a statement that was prepared
    asyncpg.InternalClientError,
)

_OF_VALUES: Final = (
    asyncpg.DataError,
    asyncpg.IntegrityConstraintViolationError,
    asyncpg.ProgramLimitExceededError,
    ValueError,  # the driver's own, of an argument that it cannot encode
)


def is_transient(error: BaseException) -> bool:
    """Whether the server was away, full or busy: later the same may go through, and no value is to blame."""
    if isinstance(error, asyncpg.InterfaceError):
        return not isinstance(error, ValueError)  # those are bad arguments
    return isinstance(error, _TRANSIENT)


def is_unavailable(error: BaseException) -> bool:
    """Return whether an error should be reported as an outage (HTTP 503).

    Narrower than `is_transient`, which background tasks use to keep retrying. It excludes cancelled
    statements, which would take as long again, and misuse of the driver, which is a bug.
    """
    if isinstance(error, asyncpg.InterfaceError):
        # asyncpg has no error class for a lost connection, and its pool takes such a connection back at once.
        return is_transient(error) and ("closed" in str(error) or "released back" in str(error))
    return is_transient(error) and not isinstance(error, asyncpg.QueryCanceledError)


def is_missing_reference(error: BaseException) -> bool:
    """Return whether a write failed because a row that it refers to was deleted concurrently."""
    return isinstance(error, asyncpg.ForeignKeyViolationError)


def is_overlong(error: BaseException) -> bool:
    """Whether a statement took too long: the server is there, and others may go through meanwhile."""
    return isinstance(error, TimeoutError | asyncpg.QueryCanceledError)


def is_of_values(error: BaseException) -> bool:
    """Whether what was to be written is at fault: it will be refused again, by whatever server."""
    return isinstance(error, _OF_VALUES)
