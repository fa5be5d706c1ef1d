"""Detection of PostgreSQL and Redis outages, and the delays before a failed background task restarts."""

from datetime import timedelta
from typing import Final

from redis.exceptions import RedisError

from runlane.db import errors

INITIAL_RETRY_DELAY: Final = timedelta(milliseconds=250)
MAX_RETRY_DELAY: Final = timedelta(seconds=5)


def is_transient(error: BaseException) -> bool:
    """Return whether a retry may succeed: true for any Redis error and for temporary PostgreSQL errors."""
    return isinstance(error, RedisError) or errors.is_transient(error)


def is_outage(error: BaseException) -> bool:
    """Return whether an error is caused by an outage of PostgreSQL or Redis.

    Such an error does not count toward an event's retry limit. A statement timeout is not an outage.
    """
    return is_transient(error) and not errors.is_timeout(error)


def is_lock_lost(error: BaseException) -> bool:
    """Return whether an error is caused by a PostgreSQL outage.

    Such an outage ends a lane's transaction, and so releases the lock that the lane held.
    """
    return is_outage(error) and isinstance(error, errors.DRIVER_ERRORS)
