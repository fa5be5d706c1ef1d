"""Pacing a load, and waiting for its end without disturbing it."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

TIMEOUT_S: Final = 900.0
MIN_POLL_S: Final = 0.01
RESOLUTION: Final = 0.01
"""The polling interval as a fraction of the time since the load began."""


async def wait_until(condition: Callable[[], Awaitable[object]], began: float | None = None) -> None:
    """Poll ever more rarely, so that the measured duration is at most `RESOLUTION` too long.

    `began` is the `time.perf_counter()` at which the load began, by default now.

    Raises:
        TimeoutError: The condition is still false after `TIMEOUT_S`.
    """
    began = time.perf_counter() if began is None else began
    async with asyncio.timeout(TIMEOUT_S):
        while not await condition():  # noqa: ASYNC110  # Other processes do the work.
            await asyncio.sleep(max(MIN_POLL_S, RESOLUTION * (time.perf_counter() - began)))


async def repeat(
    action: Callable[[], Awaitable[object]], count: int, at_once: int, ramp_up_s: float = 0
) -> None:
    """Call an action `count` times, with `at_once` calls under way. Spread the first over `ramp_up_s`."""
    turns = iter(range(count))

    async def take_turns(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        for _ in turns:
            await action()

    await asyncio.gather(*(take_turns(ramp_up_s * n / at_once) for n in range(min(count, at_once))))
