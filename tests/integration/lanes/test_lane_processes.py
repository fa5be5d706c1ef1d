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
from runlane.bridge.bus.retries import CRASH_ERROR
from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    audited,
    cancelled,
    entries,
    lane,
    produce,
    quick_lanes,
    relay,
    running,
    wait_for_checkpoint,
)
from tests.support.bus.lane_process import FAULT_MARKER, SinkFault, lane_process
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(base, "STANDBY_INTERVAL", timedelta(milliseconds=20))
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

    async with lane_process(settings, SinkFault.WAIT, 150) as frozen:
        assert frozen.stdout
        assert frozen.stdin
        async with asyncio.timeout(WAIT_S):
            assert await frozen.stdout.readline() == FAULT_MARKER
        os.kill(frozen.pid, signal.SIGSTOP)
        async with running(lane(settings)):
            await wait_for_checkpoint(pool, 250)
            frozen.stdin.write(b"\n")
            os.kill(frozen.pid, signal.SIGCONT)
            await publish(pool, settings, workspace_id, 50)
            await wait_for_checkpoint(pool, 300)
        await publish(pool, settings, workspace_id, 50)
        await wait_for_checkpoint(pool, 350)

    assert await audited(pool) == list(range(1, 351))
    assert await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}") == []


# The unordered variant writes the audit log out of order, which the real audit lane never does.
@pytest.mark.parametrize("is_ordered", [True, pytest.param(False, marks=pytest.mark.breaks_invariants)])
async def test_only_the_event_that_crashes_the_process_is_dead_lettered(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, is_ordered: bool
) -> None:
    await publish(pool, settings, workspace_id, 30)

    async with lane_process(settings, SinkFault.CRASH, 10, is_ordered=is_ordered) as process:
        assert process.stdout
        await wait_for_checkpoint(pool, 30)
        await until(lambda: are_failures_cleared(redis))
    crashes = (await process.stdout.read()).count(FAULT_MARKER)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    (copy,) = await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")
    assert copy[b"dlqerror"].decode() == CRASH_ERROR
    # The first crashes happen in a batch, before the event is isolated.
    assert MAX_ATTEMPTS < crashes <= MAX_ATTEMPTS + 2


async def are_failures_cleared(redis: Redis) -> bool:
    return not await redis.exists(f"{names.EVENT_STREAM}:failures:audit")
