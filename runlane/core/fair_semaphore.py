"""A semaphore that keeps one owner, such as a workspace, from taking all the permits."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager


class FairSemaphore:
    """A semaphore that keeps one owner, such as a workspace, from taking all the permits.

    An owner may take a permit only while it holds fewer permits than are free. With 100 permits, the first
    owner can take 50 and the second 25. When several owners are waiting, the one that holds the fewest
    permits goes first. `max_per_owner` lowers the share further.
    """

    def __init__(self, permits: int, max_per_owner: int | None = None) -> None:
        self._max_per_owner = max_per_owner or permits
        self._free = permits
        self._held: Counter[Hashable] = Counter()
        self._waiting: list[tuple[Hashable, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def acquire(self, owner: Hashable) -> AsyncIterator[None]:
        """Wait for a permit and hold it for the duration of the block."""
        await self._wait_for_permit(owner)
        try:
            yield
        finally:
            self._release(owner)

    def is_held_by(self, owner: Hashable) -> bool:
        return owner in self._held

    async def _wait_for_permit(self, owner: Hashable) -> None:
        if self._can_grant(owner):
            self._grant(owner)
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.append((owner, waiter))
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.cancelled():
                self._waiting.remove((owner, waiter))
            else:  # The permit was granted just as the task was cancelled.
                self._release(owner)
            raise

    def _can_grant(self, owner: Hashable) -> bool:
        return self._held[owner] < min(self._free, self._max_per_owner)

    def _grant(self, owner: Hashable) -> None:
        self._free -= 1
        self._held[owner] += 1

    def _release(self, owner: Hashable) -> None:
        self._free += 1
        self._held[owner] -= 1
        if not self._held[owner]:
            del self._held[owner]
        while self._free and (waiting := [entry for entry in self._waiting if not entry[1].done()]):
            first, waiter = min(waiting, key=lambda entry: self._held[entry[0]])
            if not self._can_grant(first):
                return
            self._waiting.remove((first, waiter))
            self._grant(first)
            waiter.set_result(None)
