"""Coordination of benchmark parts that set up at the same time but must be measured one at a time."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TypeAlias

from benchmarks.installation import announce

Turn: TypeAlias = AbstractAsyncContextManager[None]
"""A part enters this when it is set up, and measures inside it."""


class Turns:
    """Gives each of a fixed number of concurrent parts the machine to itself, once."""

    def __init__(self, parts: int) -> None:
        self._barrier = asyncio.Barrier(parts)
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def take(
        self, name: str, alongside: Callable[[], Coroutine[None, None, None]] | None = None
    ) -> AsyncIterator[None]:
        """Enter when all parts are set up and no other is measuring. Exit when all have measured.

        `alongside` runs during the turn, which lasts until it has finished.
        """
        await asyncio.to_thread(os.sync)  # Writing out this part's data later would slow down commits.
        announce(f"Ready: {name}")
        await self._barrier.wait()
        async with self._lock, asyncio.TaskGroup() as group:
            announce(f"Measuring: {name}")
            if alongside is not None:
                group.create_task(alongside())
            yield
        await self._barrier.wait()
