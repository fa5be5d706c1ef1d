from datetime import timedelta
from typing import Final

from runlane.core.backoff import exponential_delay

UNCLAIMED_DELAY: Final = timedelta(seconds=5)
"""How long a job waits of which nobody took anything: its batch ended without a claim, or the claim was given
nothing. A host that only answers, or a tool that was switched off, must not spin through the queue."""

_RETRY_BASE: Final = timedelta(seconds=10)
_RETRY_CAP: Final = timedelta(seconds=120)
_RELEASE_CAP_S: Final = 60.0
_JITTER: Final = 0.2


def retry_delay(failures: int, jitter: float) -> timedelta:
    """Back-off after the n-th charged failure: 10 s doubled each time, at most 120 s, ± 20 %.

    `jitter` is drawn by the caller from [-1, 1].
    """
    return exponential_delay(failures, _RETRY_BASE, _RETRY_CAP) * (1 + _JITTER * jitter)


def release_delay(free_attempts: int) -> timedelta:
    """Back-off after the n-th free outcome: none, then 1, 2, 4 … 60 s (a broken host must not spin)."""
    if free_attempts <= 1:
        return timedelta(0)
    return timedelta(seconds=min(2.0 ** (free_attempts - 2), _RELEASE_CAP_S))
