"""Polling for changes made by other processes."""

import asyncio
from collections.abc import Awaitable, Callable
from inspect import isawaitable

import psutil

WAIT_S = 60.0
POLL_S = 0.02


async def until(
    condition: Callable[[], object | Awaitable[object]], limit_s: float = WAIT_S, poll_s: float = POLL_S
) -> None:
    """Poll a sync or async condition until it is true. Raise `TimeoutError` after `limit_s`."""
    async with asyncio.timeout(limit_s):
        while not await _evaluate(condition):  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(poll_s)


async def _evaluate(condition: Callable[[], object | Awaitable[object]]) -> object:
    result = condition()
    return await result if isawaitable(result) else result


def is_process_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
