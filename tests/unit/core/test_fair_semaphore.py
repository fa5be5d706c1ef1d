"""Fair sharing of semaphore permits between owners."""

import asyncio
from collections.abc import Sequence

from hypothesis import given
from hypothesis import strategies as st

from runlane.core.fair_semaphore import FairSemaphore


class PermitHolders:
    """Tasks that hold permits until the test releases them."""

    def __init__(self, permits: int) -> None:
        self.semaphore = FairSemaphore(permits)
        self.held: list[str] = []
        self.tasks: list[tuple[str, asyncio.Task[None], asyncio.Event]] = []

    async def acquire(self, owners: Sequence[str]) -> None:
        for owner in owners:
            leave = asyncio.Event()
            self.tasks.append((owner, asyncio.create_task(self._hold(owner, leave)), leave))
            await run_ready_tasks()

    async def release(self, owner: str) -> None:
        """Release the owner's oldest permit."""
        found = next(item for item in self.tasks if item[0] == owner and not item[2].is_set())
        found[2].set()
        await run_ready_tasks()

    async def close(self) -> None:
        for _, task, _ in self.tasks:
            task.cancel()
        await asyncio.gather(*(task for _, task, _ in self.tasks), return_exceptions=True)

    async def _hold(self, owner: str, leave: asyncio.Event) -> None:
        async with self.semaphore.acquire(owner):
            self.held.append(owner)
            await leave.wait()
            self.held.remove(owner)


async def run_ready_tasks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_one_owner_gets_at_most_half_of_the_permits() -> None:
    holders = PermitHolders(8)
    await holders.acquire("a" * 20)
    assert holders.held == ["a"] * 4

    await holders.acquire("b" * 20)
    await holders.acquire("c")

    assert sorted(holders.held) == [*"aaaa", *"bb", "c"]
    await holders.close()


async def test_freed_permit_goes_to_owner_with_fewest() -> None:
    holders = PermitHolders(4)
    await holders.acquire("aaabbcd")
    assert sorted(holders.held) == ["a", "a", "b", "c"]

    await holders.release("a")

    assert sorted(holders.held) == ["a", "b", "c", "d"]
    await holders.close()


async def test_cancelled_waiter_leaks_no_permit() -> None:
    holders = PermitHolders(1)
    await holders.acquire("aab")
    waiting = holders.tasks[1][1]

    holders.tasks[0][2].set()
    waiting.cancel()  # It may already have been granted a permit.
    await run_ready_tasks()
    await holders.release("b")
    await holders.acquire("c")

    assert holders.held == ["c"]
    await holders.close()


@given(st.integers(1, 6), st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=30))
def test_owner_never_waits_while_holding_fewer_than_are_free(
    permits: int, actions: list[tuple[str, bool]]
) -> None:
    async def play() -> None:
        holders = PermitHolders(permits)
        for owner, is_acquire in actions:
            if is_acquire:
                await holders.acquire(owner)
            elif owner in holders.held:
                await holders.release(owner)
            assert len(holders.held) <= permits
            free = permits - len(holders.held)
            for item in "abc":
                requested = sum(
                    1 for other, task, leave in holders.tasks if other == item and not leave.is_set()
                )
                has = holders.held.count(item)
                assert has == requested or has >= free
        await holders.close()

    asyncio.run(play())
