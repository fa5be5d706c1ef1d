"""Retry delays for work items. Source: work queue specification, "Retry with Exponential Backoff"."""

import random
from datetime import timedelta
from typing import Final

from runlane.core.backoff import exponential_delay
from runlane_sdk._transport.failures import MAX_REQUESTED_DELAY

BASE_DELAY: Final = timedelta(seconds=10)
MAX_DELAY: Final = timedelta(seconds=120)


def retry_delay(
    failures: int, seed: str, min_delay: timedelta = timedelta(0), base: timedelta = BASE_DELAY
) -> timedelta:
    """Return the delay before retrying a work item that has failed `failures` times.

    The delay starts at 10 s and doubles with each failure, up to 120 s. Random jitter then shortens it by up
    to 20%. Include the item's id in the random `seed`, so that items that failed together are retried at
    different times. Another `base` replaces the 10 s, and a longer one raises the 120 s in proportion.

    The result is at least `min_delay`. A `min_delay` above `MAX_REQUESTED_DELAY` is reduced to that limit.
    """
    jitter = random.Random(seed).uniform(0.8, 1.0)  # noqa: S311  # Not used for security.
    cap = MAX_DELAY * max(1, base / BASE_DELAY)
    return max(exponential_delay(failures, base, cap) * jitter, min(min_delay, MAX_REQUESTED_DELAY))
