"""Limits and shutdown of live job tails."""

from uuid import uuid4

import asyncpg
import pytest

from api.streaming.tail_hub import MAX_SUBSCRIBERS, OutputChunk, TailHub, TailSubscriber
from runlane.core.errors import Conflict, Unavailable


async def test_slow_subscriber_loses_the_oldest_lines() -> None:
    subscriber = TailSubscriber(uuid4())
    for number in range(1_000):
        subscriber.push(OutputChunk(1, number, ("x",)))

    first = subscriber.chunks.get_nowait()
    assert first is not None
    assert first.first == 1_000 - subscriber.chunks.qsize() - 1


def make_hub() -> TailHub:
    # No database listens on this port.
    pool = asyncpg.create_pool("postgresql://127.0.0.1:1/none", min_size=0)
    return TailHub(pool, pool)


async def test_full_or_stopping_hub_rejects_subscribers() -> None:
    hub, job_id, ours = make_hub(), uuid4(), uuid4()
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


async def test_workspace_limit_does_not_affect_other_workspaces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("api.streaming.tail_hub.MAX_PER_WORKSPACE", 2)
    hub, ours, theirs = make_hub(), uuid4(), uuid4()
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
