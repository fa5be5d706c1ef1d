"""Retry delays for work items. Source: work queue specification, "Retry with Exponential Backoff"."""

import random
from datetime import timedelta
from typing import Final

from runlane.core.backoff import exponential_delay
from runlane_sdk.failures import MAX_REQUESTED_DELAY

BASE_DELAY: Final = timedelta(seconds=10)
MAX_DELAY: Final = timedelta(seconds=120)


def retry_delay(failures: int, seed: str, min_delay: timedelta = timedelta(0)) -> timedelta:
    """Return the delay after the n-th transient failure: 10 s, doubling up to 120 s, minus up to 20% jitter.

    The jitter is determined by `seed`. Seeding with the item id spreads out items that failed together.
    """
    jitter = random.Random(seed).uniform(0.8, 1.0)  # noqa: S311  # Not used for security.
    return max(
        exponential_delay(failures, BASE_DELAY, MAX_DELAY) * jitter, min(min_delay, MAX_REQUESTED_DELAY)
    )
