"""Onlookers of jobs in one API process: bounded, and sent away when it ends."""

from uuid import uuid4

import asyncpg
import pytest

from api.streaming.tail_hub import MAX_SUBSCRIBERS, OutputChunk, TailHub, TailSubscriber
from runlane.core.errors import Conflict, Unavailable


async def test_slow_onlooker_misses_the_oldest_lines() -> None:
    onlooker = TailSubscriber(uuid4())
    for number in range(1_000):
        onlooker.push(OutputChunk(1, number, ("x",)))

    first = onlooker.chunks.get_nowait()
    assert first is not None
    assert first.first == 1_000 - onlooker.chunks.qsize() - 1


def hub_of(share: int) -> TailHub:
    # nobody is there to listen to
    return TailHub(asyncpg.create_pool("postgresql://127.0.0.1:1/none", min_size=0), share)


async def test_one_onlooker_too_many_and_those_of_a_process_that_ends_are_refused() -> None:
    hub, job_id, ours = hub_of(MAX_SUBSCRIBERS), uuid4(), uuid4()
    async with hub.subscribe(job_id, ours) as first:
        hub.check_capacity(ours)
        hub._subscribers[uuid4()] = {TailSubscriber(uuid4()) for _ in range(MAX_SUBSCRIBERS - 1)}
        with pytest.raises(Unavailable) as busy:
            hub.check_capacity(ours)
        hub._subscribers.popitem()
        hub.check_capacity(ours)
        hub.begin_shutdown()
        with pytest.raises(Unavailable):
            hub.check_capacity(ours)

        assert busy.value.code == "tail.busy"
        assert first.chunks.get_nowait() is None
    await hub.close()


async def test_workspace_with_many_onlookers_leaves_room_for_others() -> None:
    hub, ours, theirs = hub_of(2), uuid4(), uuid4()
    async with hub.subscribe(uuid4(), ours), hub.subscribe(uuid4(), ours):
        with pytest.raises(Conflict) as too_many:
            hub.check_capacity(ours)
        async with hub.subscribe(uuid4(), ours) as late, hub.subscribe(uuid4(), theirs) as other:
            hub.check_capacity(theirs)

            assert late.chunks.get_nowait() is None
            assert other.chunks.empty()
    hub.check_capacity(ours)
    assert too_many.value.code == "tail.too_many"
    await hub.close()
