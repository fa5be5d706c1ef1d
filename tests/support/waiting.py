"""Polling for changes made by other processes."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from inspect import isawaitable

import psutil

WAIT_S = 60.0
POLL_S = 0.02
MAX_POLL_S = 0.2
POLL_SHARE = 0.1
"""A pause lasts this share of the wait so far, to leave the CPU to the processes that the test waits for."""


async def until(
    condition: Callable[[], object | Awaitable[object]], limit_s: float = WAIT_S, poll_s: float = POLL_S
) -> None:
    """Poll a sync or async condition until it is true. Raise `TimeoutError` after `limit_s`."""
    started = time.monotonic()
    async with asyncio.timeout(limit_s):
        while not await _evaluate(condition):
            pause_s = min(MAX_POLL_S, max(poll_s, POLL_SHARE * (time.monotonic() - started)))
            await asyncio.sleep(pause_s if poll_s == POLL_S else poll_s)


async def _evaluate(condition: Callable[[], object | Awaitable[object]]) -> object:
    result = condition()
    return await result if isawaitable(result) else result


def is_process_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
