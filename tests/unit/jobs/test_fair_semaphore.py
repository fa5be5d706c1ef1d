"""Room shared out among owners: none has all of it, and who has the least is first."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from activities.fair_semaphore import FairSemaphore


class Crowd:
    """Owners that hold places until they are let go."""

    def __init__(self, places: int) -> None:
        self.room = FairSemaphore(places)
        self.held: list[str] = []
        self.tasks: list[tuple[str, asyncio.Task[None], asyncio.Event]] = []

    async def come(self, owners: Sequence[str]) -> None:
        for owner in owners:
            leave = asyncio.Event()
            self.tasks.append((owner, asyncio.create_task(self._hold(owner, leave)), leave))
            await settled()

    async def go(self, owner: str) -> None:
        """Lets one that has a place go: owners have their places in the order in which they came."""
        found = next(each for each in self.tasks if each[0] == owner and not each[2].is_set())
        found[2].set()
        await settled()

    async def end(self) -> None:
        for _, task, _ in self.tasks:
            task.cancel()
        await asyncio.gather(*(task for _, task, _ in self.tasks), return_exceptions=True)

    async def _hold(self, owner: str, leave: asyncio.Event) -> None:
        async with self.room.acquire(owner):
            self.held.append(owner)
            await leave.wait()
            self.held.remove(owner)


async def settled() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_one_owner_has_half_of_the_places_however_many_it_wants() -> None:
    crowd = Crowd(8)
    await crowd.come("a" * 20)
    assert crowd.held == ["a"] * 4

    await crowd.come("b" * 20)
    await crowd.come("c")

    assert sorted(crowd.held) == [*"aaaa", *"bb", "c"]
    await crowd.end()


async def test_a_place_that_is_free_again_goes_to_whoever_has_the_fewest() -> None:
    crowd = Crowd(4)
    await crowd.come("aaabbcd")
    assert sorted(crowd.held) == ["a", "a", "b", "c"]

    await crowd.go("a")

    assert sorted(crowd.held) == ["a", "b", "c", "d"]
    await crowd.end()


async def test_one_that_gives_up_leaves_no_place_behind() -> None:
    crowd = Crowd(1)
    await crowd.come("aab")
    waiting = crowd.tasks[1][1]

    crowd.tasks[0][2].set()
    waiting.cancel()  # it may have its place by then
    await settled()
    await crowd.go("b")
    await crowd.come("c")

    assert crowd.held == ["c"]
    await crowd.end()


@given(st.integers(1, 6), st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=30))
def test_nobody_waits_while_it_has_less_than_is_free(places: int, acts: list[tuple[str, bool]]) -> None:
    async def play() -> None:
        crowd = Crowd(places)
        for owner, is_coming in acts:
            if is_coming:
                await crowd.come(owner)
            elif owner in crowd.held:
                await crowd.go(owner)
            assert len(crowd.held) <= places
            free = places - len(crowd.held)
            for each in "abc":
                wanted = sum(1 for other, task, leave in crowd.tasks if other == each and not leave.is_set())
                has = crowd.held.count(each)
                assert has == wanted or has >= free
        await crowd.end()

    run(play())


def run(story: Coroutine[Any, Any, None]) -> None:
    asyncio.run(story)
