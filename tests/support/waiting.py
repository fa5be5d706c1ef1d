"""Polling for changes made by other processes."""

import asyncio
from collections.abc import Awaitable, Callable
from inspect import isawaitable

import psutil

WAIT_S = 60.0
LOOK_S = 0.02


async def until(
    condition: Callable[[], object | Awaitable[object]], limit_s: float = WAIT_S, look_s: float = LOOK_S
) -> None:
    """Poll a sync or async condition until it is true. Raise `TimeoutError` after `limit_s`."""
    async with asyncio.timeout(limit_s):
        while not await _answer(condition):  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(look_s)


async def _answer(condition: Callable[[], object | Awaitable[object]]) -> object:
    found = condition()
    return await found if isawaitable(found) else found


def lives(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
