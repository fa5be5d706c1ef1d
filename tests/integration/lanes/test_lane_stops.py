"""Lanes that are stopped inside their sink, more often than an event has attempts: it is not to blame."""

import asyncio
from collections.abc import Iterator, Sequence
from datetime import timedelta
from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer.base import MAX_ATTEMPTS
from lanes.sinks.audit import AuditSink
from runlane.bus.retries import Attempts
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.events import BusEvent
from runlane.settings import Settings
from tests.support.bus.event_bus import audited, cancelled, lane, publish, quick_lanes, reaches, running
from tests.support.waiting import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.each_redis,
    pytest.mark.parametrize("is_ordered", [True, False]),
]

STOPS = MAX_ATTEMPTS + 1
"""One more than attempts: what comes for the first time is not in hand."""


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(0)):
        yield


class Held(AuditSink):
    """An audit sink that has written its rows and waits until it is let go on."""

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered = is_ordered
        self.entered = asyncio.Event()
        self.go_on = asyncio.Event()

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        self.entered.set()
        await self.go_on.wait()


async def test_lane_that_is_cut_off_in_its_sink_hands_the_event_back_each_time(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, is_ordered: bool
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    sink = Held(is_ordered=is_ordered)

    for _ in range(STOPS):
        sink.entered.clear()
        async with running(lane(settings, sink)) as run:
            await until(sink.entered.is_set)
            # once only: on a busy machine a second cancellation would cut the hand-back too
            run.task.cancel()
            await until(run.task.done)
    blamed = await Attempts(redis, sink.lane).failed_of([1, 2, 3])
    sink.go_on.set()
    async with running(lane(settings, sink)):
        await reaches(pool, 3)

    assert not blamed
    assert await audited(pool) == [1, 2, 3]
    assert not await redis.exists(f"{names.DLQ_PREFIX}{workspace_id}")


async def test_lane_that_is_told_to_stop_in_its_sink_finishes_the_turn_each_time(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, is_ordered: bool
) -> None:
    for _ in range(STOPS):
        await publish(pool, settings, [cancelled(workspace_id)])
        sink = Held(is_ordered=is_ordered)
        async with running(lane(settings, sink)) as run:
            await until(sink.entered.is_set)
            run.stop.set()  # all that SIGTERM does
            sink.go_on.set()

    assert await audited(pool) == list(range(1, STOPS + 1))
    assert (await redis.xpending(names.EVENT_STREAM, "audit"))["pending"] == 0
    assert not await redis.exists(f"{names.DLQ_PREFIX}{workspace_id}")
