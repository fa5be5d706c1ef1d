"""Outages of the servers that lanes live on: which errors are nobody's fault, and when to go on."""

from datetime import timedelta
from typing import Final

from redis.exceptions import RedisError

from runlane.core.backoff import Backoff
from runlane.db import errors

FIRST_PAUSE: Final = timedelta(milliseconds=250)
MOST_PAUSE: Final = timedelta(seconds=5)


def new_backoff() -> Backoff:
    """Pauses of a loop or part that failed: a quarter of a second, doubled each time up to 5 s, ± 20 %."""
    return Backoff(FIRST_PAUSE, MOST_PAUSE)


def is_transient(error: BaseException) -> bool:
    """Whether a server was away, full or busy: later the same may go through, and no event is to blame."""
    return isinstance(error, RedisError) or errors.is_transient(error)


def is_outage(error: BaseException) -> bool:
    """Whether a server was away, full or busy while an event was handled, so that the event is not to blame.

    A statement that took too long is no outage: the server answered, and rolled it back for us.
    """
    return is_transient(error) and not errors.is_overlong(error)


def is_turn_lost(error: BaseException) -> bool:
    """Whether the database is out of reach: it has ended our transaction, or will, and others may go on."""
    return is_outage(error) and isinstance(error, errors.DRIVER_ERRORS)
