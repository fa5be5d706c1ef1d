"""Lane processes that crash or are suspended while handling an event."""

import asyncio
import os
import signal
from collections.abc import Iterator
from datetime import timedelta
from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer import base
from lanes.consumer.base import MAX_ATTEMPTS
from runlane.bus.retries import CRASHED
from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    audited,
    cancelled,
    checkpoint,
    entries,
    lane,
    produce,
    quick_lanes,
    reaches,
    relay,
    running,
)
from tests.support.bus.lane_process import IN_THE_MIDDLE, Deed, lane_process
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(base, "STANDBY", timedelta(milliseconds=20))
    with quick_lanes(monkeypatch):
        yield


async def publish(pool: Pool, settings: Settings, workspace_id: UUID, count: int) -> None:
    await produce(pool, [cancelled(workspace_id) for _ in range(count)])
    async with running(relay(settings)):
        await until(lambda: are_published(pool))


async def test_suspended_process_loses_the_lock_without_breaking_order(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 250)

    async with lane_process(settings, Deed.WAIT, 150) as frozen:
        assert frozen.stdout
        assert frozen.stdin
        async with asyncio.timeout(WAIT_S):
            assert await frozen.stdout.readline() == IN_THE_MIDDLE
        os.kill(frozen.pid, signal.SIGSTOP)
        async with running(lane(settings)):
            await reaches(pool, 250)
            frozen.stdin.write(b"\n")
            os.kill(frozen.pid, signal.SIGCONT)
            await publish(pool, settings, workspace_id, 50)
            await reaches(pool, 300)
        await publish(pool, settings, workspace_id, 50)
        await reaches(pool, 350)

    assert await audited(pool) == list(range(1, 351))
    assert await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}") == []


# The unordered variant writes the audit log out of order, which the real audit lane never does.
@pytest.mark.parametrize("is_ordered", [True, pytest.param(False, marks=pytest.mark.breaks_invariants)])
async def test_only_the_event_that_crashes_the_process_is_dead_lettered(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, is_ordered: bool
) -> None:
    await publish(pool, settings, workspace_id, 30)

    async with lane_process(settings, Deed.END, 10, is_ordered=is_ordered) as process:
        assert process.stdout
        await reaches(pool, 30)
        await until(lambda: has_forgotten(redis))
    crashes = (await process.stdout.read()).count(IN_THE_MIDDLE)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    (letter,) = await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")
    assert letter[b"dlqerror"].decode() == CRASHED
    # The first crashes happen in a batch, before the event is isolated.
    assert MAX_ATTEMPTS < crashes <= MAX_ATTEMPTS + 2


async def has_forgotten(redis: Redis) -> bool:
    return not await redis.exists(f"{names.EVENT_STREAM}:failures:audit")
