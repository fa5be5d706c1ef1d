"""Polling for changes made by other processes."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from inspect import isawaitable

import psutil

WAIT_S = 60.0
POLL_S = 0.02
SLOW_POLL_S = 0.05
SLOW_POLL_AFTER_S = 1.0
"""Long waits poll less often, to leave the CPU to the processes that they wait for."""


async def until(
    condition: Callable[[], object | Awaitable[object]], limit_s: float = WAIT_S, poll_s: float = POLL_S
) -> None:
    """Poll a sync or async condition until it is true. Raise `TimeoutError` after `limit_s`."""
    slow_from = time.monotonic() + SLOW_POLL_AFTER_S
    async with asyncio.timeout(limit_s):
        while not await _evaluate(condition):
            is_slow = poll_s == POLL_S and time.monotonic() > slow_from
            await asyncio.sleep(SLOW_POLL_S if is_slow else poll_s)


async def _evaluate(condition: Callable[[], object | Awaitable[object]]) -> object:
    result = condition()
    return await result if isawaitable(result) else result


def is_process_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
