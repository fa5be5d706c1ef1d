"""Room for so much at once in one process, shared out among owners, of whom none can have all of it."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class FairRoom:
    """Places. An owner gets one more only while it has fewer than are free.

    So the first one gets half of all, the next one half of what is left, and who has none waits only when no
    place at all is free. Among those that wait, whoever has the fewest is first, then whoever came first.
    """

    def __init__(self, places: int) -> None:
        self._free = places
        self._held: Counter[str] = Counter()
        self._waiting: list[tuple[str, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def place(self, owner: str) -> AsyncIterator[None]:
        """Holds a place for the length of the block, once there is one for this owner."""
        await self._enter(owner)
        try:
            yield
        finally:
            self._leave(owner)

    async def _enter(self, owner: str) -> None:
        if self._may_have(owner):
            self._give(owner)
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.append((owner, waiter))
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.cancelled():
                self._waiting.remove((owner, waiter))
            else:  # it was given a place in the moment in which it gave up
                self._leave(owner)
            raise

    def _may_have(self, owner: str) -> bool:
        return self._held[owner] < self._free

    def _give(self, owner: str) -> None:
        self._free -= 1
        self._held[owner] += 1

    def _leave(self, owner: str) -> None:
        self._free += 1
        self._held[owner] -= 1
        if not self._held[owner]:
            del self._held[owner]
        while self._free and (waiting := [each for each in self._waiting if not each[1].done()]):
            first, waiter = min(waiting, key=lambda each: self._held[each[0]])
            if not self._may_have(first):
                return
            self._waiting.remove((first, waiter))
            self._give(first)
            waiter.set_result(None)
