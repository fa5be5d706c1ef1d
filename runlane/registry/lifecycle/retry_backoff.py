"""Back-off delays before a job is dispatched again."""

from datetime import timedelta
from typing import Final

from runlane.core.backoff import exponential_delay

UNCLAIMED_DELAY: Final = timedelta(seconds=5)
"""The delay for jobs that were dispatched but not claimed, which would otherwise cycle through the queue."""

_RETRY_BASE: Final = timedelta(seconds=10)
_RETRY_CAP: Final = timedelta(seconds=120)
_RELEASE_CAP_S: Final = 60.0
_JITTER: Final = 0.2


def retry_delay(failures: int, jitter: float) -> timedelta:
    """Return the delay before retrying a job that has failed `failures` times: 10 s, doubling up to 120 s.

    `jitter` is a number from -1 to 1 that changes the delay by up to 20% either way.
    """
    return exponential_delay(failures, _RETRY_BASE, _RETRY_CAP) * (1 + _JITTER * jitter)


def release_delay(free_attempts: int) -> timedelta:
    """Return the delay before requeuing a job that has been interrupted `free_attempts` times.

    There is no delay after the first interruption. The delay is 1 s after the second, and doubles with each
    further interruption, up to 60 s.
    """
    if free_attempts <= 1:
        return timedelta(0)
    return timedelta(seconds=min(2.0 ** (free_attempts - 2), _RELEASE_CAP_S))
