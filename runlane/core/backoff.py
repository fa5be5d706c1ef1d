"""Exponential back-off with jitter, and an interruptible sleep."""

import asyncio
import random
from datetime import timedelta

MAX_DOUBLINGS = 16
"""Caps the exponent so that the multiplication cannot overflow."""


def exponential_delay(failures: int, initial: timedelta, maximum: timedelta) -> timedelta:
    """Return the delay after the n-th failure (n >= 1): `initial * 2 ** (n - 1)`, capped at `maximum`."""
    doublings: int = min(failures - 1, MAX_DOUBLINGS)
    return min(initial * (1 << doublings), maximum)


class Backoff:
    """Exponential delays from `initial` to `maximum`, multiplied by a random factor in the `jitter` range.

    Jitter keeps callers that failed together from retrying together.
    """

    def __init__(
        self, initial: timedelta, maximum: timedelta, jitter: tuple[float, float] = (0.8, 1.2)
    ) -> None:
        self._initial = initial
        self._maximum = maximum
        self._jitter = jitter
        self._failures = 0

    def next(self) -> timedelta:
        """Count a failure and return the delay before the next attempt."""
        self._failures += 1
        factor = random.uniform(*self._jitter)  # noqa: S311  # Not used for security.
        return exponential_delay(self._failures, self._initial, self._maximum) * factor

    def reset(self) -> None:
        """Start again from the initial delay."""
        self._failures = 0


async def pause(duration: timedelta, *events: asyncio.Event) -> bool:
    """Sleep for `duration` or until one of the events is set. Return whether an event ended the sleep."""
    if len(events) == 1:  # Avoid creating a task: some callers are woken thousands of times per second.
        try:
            async with asyncio.timeout(duration.total_seconds()):
                return await events[0].wait()
        except TimeoutError:
            return False
    waiters = [asyncio.ensure_future(event.wait()) for event in events]
    try:
        done, _ = await asyncio.wait(
            waiters, timeout=duration.total_seconds(), return_when=asyncio.FIRST_COMPLETED
        )
    finally:
        for waiter in waiters:
            waiter.cancel()
    return bool(done)
