"""Coordination of benchmark parts that set up at the same time but must be measured one at a time."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TypeAlias

from benchmarks.installation import announce

WaitForTurn: TypeAlias = Callable[[], Awaitable[None]]
"""A part awaits this once, when it is set up. It then has the machine to itself until it returns."""


class Turns:
    """Lets a fixed number of concurrent parts measure one at a time, once all of them are set up."""

    def __init__(self, parts: int) -> None:
        self._barrier = asyncio.Barrier(parts)
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def join(self, name: str) -> AsyncIterator[WaitForTurn]:
        """Run a part. If it never asks for a turn, the others wait until it has finished."""
        has_asked = False

        async def wait_for_turn() -> None:
            nonlocal has_asked
            has_asked = True
            await asyncio.to_thread(os.sync)  # Writing out this part's data later would slow down commits.
            announce(f"Ready: {name}")
            await self._barrier.wait()
            await stack.enter_async_context(self._lock)
            announce(f"Measuring: {name}")

        async with AsyncExitStack() as stack:
            yield wait_for_turn
        if not has_asked:
            await self._barrier.wait()
