"""Exponential back-off with jitter, an interruptible sleep, and the retry loop that uses both."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from datetime import timedelta
from typing import Final

MAX_DOUBLINGS = 16
"""Caps the exponent so that the multiplication cannot overflow."""

WIDE_JITTER: Final = (0.5, 1.0)
"""For the many workers of one server, which must not all reconnect at the same moment."""


class Stopped(Exception):
    """`retry` was asked to stop before an attempt succeeded."""


def exponential_delay(failures: int, initial: timedelta, maximum: timedelta) -> timedelta:
    """Return the delay after the n-th failure (n >= 1): `initial * 2 ** (n - 1)`, capped at `maximum`."""
    doublings: int = min(failures - 1, MAX_DOUBLINGS)
    return min(initial * (1 << doublings), maximum)


class Backoff:
    """Exponential delays from `initial` to `maximum`, multiplied by a random factor in the `jitter` range.

    Jitter keeps callers that failed together from retrying together.
    """

    def __init__(
        self,
        initial: timedelta = timedelta(milliseconds=100),
        maximum: timedelta = timedelta(seconds=10),
        jitter: tuple[float, float] = (0.8, 1.2),
    ) -> None:
        self._initial = initial
        self._maximum = maximum
        self._jitter = jitter
        self._failures = 0

    def __iter__(self) -> Iterator[timedelta]:
        while True:
            yield self.next()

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


async def retry[ResultT](
    call: Callable[[], Awaitable[ResultT]],
    errors: type[Exception] | tuple[type[Exception], ...],
    delays: Iterable[timedelta],
    *,
    only_if: Callable[[Exception], bool] = lambda _: True,
    timeout_s: float = math.inf,
    on_retry: Callable[[Exception, timedelta], None] | None = None,
    stop: asyncio.Event | None = None,
) -> ResultT:
    """Repeat `call` while it raises one of `errors`, and return its result.

    Args:
        call: Makes one attempt.
        errors: The errors to retry. Others are raised at once.
        delays: The pauses between attempts, such as a `Backoff`. When they run out, the error is raised.
        only_if: Narrows `errors`.
        timeout_s: The error is raised if the next attempt would start later than this after the first.
        on_retry: Receives the error and the delay before each pause.
        stop: Ends a pause, but does not interrupt an attempt.

    Raises:
        Stopped: `stop` was set before an attempt succeeded.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout_s
    remaining = iter(delays)
    while not (stop and stop.is_set()):
        try:
            return await call()
        except errors as error:
            delay = next(remaining, None) if only_if(error) else None
            if delay is None or clock() + delay.total_seconds() > deadline:
                raise
            if on_retry:
                on_retry(error, delay)
        await (pause(delay, stop) if stop else asyncio.sleep(delay.total_seconds()))
    raise Stopped
