"""Waiting for the end of a load without disturbing it."""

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
