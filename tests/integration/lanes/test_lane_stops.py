"""Stopping a lane while its sink runs does not count as a failure of the event."""

import asyncio
from collections.abc import Iterator, Sequence
from datetime import timedelta
from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer.base import MAX_ATTEMPTS
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus.retries import FailureTracker
from runlane.bridge.events import BusEvent
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    audited,
    cancelled,
    lane,
    publish,
    quick_lanes,
    running,
    wait_for_checkpoint,
)
from tests.support.waiting import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.each_redis,
    pytest.mark.parametrize("is_ordered", [True, False]),
]

STOPS = MAX_ATTEMPTS + 1
"""One more than the attempt limit, because a first delivery is not marked as in flight."""


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(0)):
        yield


class BlockingSink(AuditSink):
    """An audit sink that writes its rows and then blocks until it is released."""

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered = is_ordered
        self.entered = asyncio.Event()
        self.release = asyncio.Event()

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        self.entered.set()
        await self.release.wait()


async def test_cancellation_does_not_count_against_the_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, is_ordered: bool
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    sink = BlockingSink(is_ordered=is_ordered)

    for _ in range(STOPS):
        sink.entered.clear()
        async with running(lane(settings, sink)) as run:
            await until(sink.entered.is_set)
            # Cancel only once. On a busy machine, a second cancellation would interrupt the cleanup.
            run.task.cancel()
            await until(run.task.done)
    failed = await FailureTracker(redis, sink.lane).filter_failed([1, 2, 3])
    sink.release.set()
    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 3)

    assert not failed
    assert await audited(pool) == [1, 2, 3]
    assert not await redis.exists(f"{names.DLQ_PREFIX}{workspace_id}")


async def test_graceful_stop_finishes_the_current_batch(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, is_ordered: bool
) -> None:
    for _ in range(STOPS):
        await publish(pool, settings, [cancelled(workspace_id)])
        sink = BlockingSink(is_ordered=is_ordered)
        async with running(lane(settings, sink)) as run:
            await until(sink.entered.is_set)
            run.stop.set()  # Equivalent to SIGTERM.
            sink.release.set()

    assert await audited(pool) == list(range(1, STOPS + 1))
    assert (await redis.xpending(names.EVENT_STREAM, "audit"))["pending"] == 0
    assert not await redis.exists(f"{names.DLQ_PREFIX}{workspace_id}")
