"""An unordered lane retries failing events without blocking, losing or duplicating others."""

import asyncio
from collections.abc import Iterator, Sequence
from datetime import timedelta
from uuid import UUID

import asyncpg
import pytest
from redis.asyncio import Redis

from lanes.consumer import base, unordered
from lanes.consumer.base import BATCH_SIZE, MAX_ATTEMPTS
from lanes.sinks.audit import AuditSink
from runlane.bridge.events import BusEvent, Envelope
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    audited,
    cancelled,
    checkpoint,
    entries,
    entry_ids,
    lane,
    produce,
    publish,
    quick_lanes,
    relay,
    running,
    wait_for_checkpoint,
)
from tests.support.waiting import WAIT_S, until

# The test sink writes the audit log out of order, which the real audit lane never does.
pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.breaks_invariants]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(milliseconds=100)):
        yield


class FailingSink(AuditSink):
    """An unordered audit sink that fails on the events in `failing`."""

    is_ordered = False

    def __init__(self, *failing: Envelope) -> None:
        self.failing = {event.id for event in failing}
        self.tries: list[UUID] = []

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.tries += [event.envelope.id for event in events]
        await super().handle(conn, events)
        if self.failing & {event.envelope.id for event in events}:
            raise ValueError("no")


async def wait_for_audit_rows(pool: Pool, count: int) -> None:
    async def is_there() -> bool:
        return len(await audited(pool)) >= count

    await until(is_there)


async def pending(redis: Redis) -> int:
    return int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"])


async def test_failing_event_holds_back_the_checkpoint_but_not_other_events(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "MAX_ATTEMPTS", 1_000)
    monkeypatch.setattr(unordered, "MAX_ATTEMPTS", 1_000)
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9])

    async with running(lane(settings, sink)):
        await wait_for_audit_rows(pool, 29)
        await wait_for_checkpoint(pool, 9)
        assert await checkpoint(pool) == 9
        assert await pending(redis) == 1
        await until(lambda: sink.tries.count(events[9].id) > 3)
        sink.failing.clear()
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == list(range(1, 31))
    assert (await audited(pool))[-1] == 10
    assert await pending(redis) == 0


async def test_an_event_that_fails_five_times_is_dead_lettered_once(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9])

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    (copy,) = await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")
    assert copy[b"id"].decode() == str(events[9].id)
    assert copy[b"dlqerror"] == b"ValueError: no"
    # Once in its batch, then alone.
    assert sink.tries.count(events[9].id) == 1 + MAX_ATTEMPTS
    assert await redis.hlen(f"{names.EVENT_STREAM}:failures:audit") == 0


async def test_pending_retries_survive_the_loss_of_the_stream(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unordered, "MAX_ATTEMPTS", 1_000)
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9], events[20])

    async with running(relay(settings)), running(lane(settings, sink)):
        await wait_for_audit_rows(pool, 28)
        await wait_for_checkpoint(pool, 9)
        await redis.flushdb()
        sink.failing.clear()
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == list(range(1, 31))
    handled = [event_id for event_id in sink.tries if event_id == events[15].id]
    assert len(handled) <= 2  # Once in the failed batch and once alone.


async def test_event_is_retried_after_redis_loses_its_pending_entry(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unordered, "MAX_ATTEMPTS", 1_000)
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9])

    async with running(lane(settings, sink)):
        await wait_for_audit_rows(pool, 29)
        await wait_for_checkpoint(pool, 9)
        sink.failing.clear()
        # Simulate lost writes: nothing is pending, and the group is back at an earlier position.
        ids = await entry_ids(redis)
        async with redis.pipeline(transaction=True) as pipe:
            pipe.xack(names.EVENT_STREAM, "audit", ids[9])
            pipe.xgroup_setid(names.EVENT_STREAM, "audit", ids[8])
            await pipe.execute()
        await wait_for_audit_rows(pool, 30)

    assert sorted(await audited(pool)) == list(range(1, 31))


@pytest.mark.embedded_redis
async def test_event_that_times_out_does_not_block_others(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    class Slow(FailingSink):
        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            if self.failing & {event.envelope.id for event in events}:
                await conn.execute("SELECT pg_sleep(60)", timeout=0.05)
            await super().handle(conn, events)

    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)

    async with running(lane(settings, Slow(events[9]))):
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    assert len(await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")) == 1


@pytest.mark.embedded_redis
async def test_outages_do_not_count_against_earlier_events_in_the_batch(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    class OutageSink(FailingSink):
        left = MAX_ATTEMPTS + 2

        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            await super().handle(conn, events)
            if self.left and any(event.sequence == 10 for event in events):
                self.left -= 1
                raise asyncpg.CannotConnectNowError("starting up")

    await publish(pool, settings, [cancelled(workspace_id) for _ in range(30)])
    sink = OutageSink()

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 30)

    assert sink.left == 0
    assert sorted(await audited(pool)) == list(range(1, 31))
    assert await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}") == []


async def test_redis_flush_causes_no_premature_dead_letter(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9])

    async with running(relay(settings)), running(lane(settings, sink)):
        await until(lambda: sink.tries.count(events[9].id) > MAX_ATTEMPTS - 2)
        await redis.flushdb()
        before = sink.tries.count(events[9].id)
        await produce(pool, [cancelled(workspace_id)])
        await wait_for_checkpoint(pool, 31)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 32)]
    assert len(await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")) == 1
    assert sink.tries.count(events[9].id) - before >= MAX_ATTEMPTS - 1


async def test_redis_rollback_duplicates_no_rows_or_dead_letters(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    key, sink = f"{names.EVENT_STREAM}:failures:audit", FailingSink(events[9])

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 30)
    # Simulate lost writes: old failure counts, one event in flight and nothing acknowledged.
    await redis.hset(key, mapping={"10": str(MAX_ATTEMPTS), "20": str(MAX_ATTEMPTS - 1), "in_flight": "20"})
    await redis.xgroup_setid(names.EVENT_STREAM, "audit", "0")
    await redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"})
    async with running(lane(settings, sink)):
        await until(lambda: nothing_is_pending(redis))

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    assert await pool.fetchval("SELECT count(*) FROM dead_letters") == 1
    assert len(await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")) == 1


async def nothing_is_pending(redis: Redis) -> bool:
    return await pending(redis) == 0


async def test_pending_entry_with_a_non_numeric_sequence_does_not_block_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    await redis.xadd(names.EVENT_STREAM, {"sequence": "abc"})
    await redis.xgroup_create(names.EVENT_STREAM, "audit", id="0")
    await redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"})  # Simulate a reader that crashed.

    async with running(lane(settings, FailingSink())):
        await wait_for_checkpoint(pool, 3)

    assert sorted(await audited(pool)) == [1, 2, 3]


async def test_event_trimmed_while_awaiting_retry_is_backfilled(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unordered, "MAX_ATTEMPTS", 1_000)
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9])

    async with running(lane(settings, sink)):
        await wait_for_audit_rows(pool, 29)
        await wait_for_checkpoint(pool, 9)
        await redis.xdel(names.EVENT_STREAM, (await entry_ids(redis))[9])
        sink.failing.clear()
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == list(range(1, 31))
    assert await pool.fetchval("SELECT lost FROM lane_checkpoints WHERE lane = 'audit'") == 0


async def test_trimmed_tail_is_backfilled_without_a_later_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(30)])
    await redis.xdel(names.EVENT_STREAM, *(await entry_ids(redis))[20:])

    async with running(lane(settings, FailingSink())):
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == list(range(1, 31))


@pytest.mark.slow
async def test_repeatedly_killed_lane_handles_each_event_once(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(1_000)])
    events = [cancelled(workspace_id) for _ in range(3)]

    async with running(lane(settings, FailingSink())) as consumer:
        for count in range(100, 1_000, 200):
            await wait_for_audit_rows(pool, count)
            await consumer.restart()
        await publish(pool, settings, events)
        await wait_for_checkpoint(pool, 1_003)

    assert sorted(await audited(pool)) == list(range(1, 1_004))
    assert await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}") == []


@pytest.mark.slow
@pytest.mark.embedded_redis
async def test_retries_do_not_starve_new_events(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unordered, "MAX_ATTEMPTS", 1_000)
    monkeypatch.setattr(unordered, "RETRY_DELAY", timedelta(0))
    bad = [cancelled(workspace_id) for _ in range(2 * BATCH_SIZE)]
    await publish(pool, settings, bad)
    sink = FailingSink(*bad)

    async with running(lane(settings, sink)):
        await until(lambda: len(set(sink.tries)) == len(bad))
        good = [cancelled(workspace_id) for _ in range(BATCH_SIZE)]
        await publish(pool, settings, good)
        before = len(sink.tries)
        await wait_for_audit_rows(pool, BATCH_SIZE)
        # Retries fill at most half of each batch, so new events do not wait for a full pass over them.
        assert len(sink.tries) - before < 20 * BATCH_SIZE


async def test_new_lane_skips_history_unless_from_oldest_is_set(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    class NewEventsSink(FailingSink):
        from_oldest = False

    await publish(pool, settings, [cancelled(workspace_id) for _ in range(10)])
    async with running(lane(settings, NewEventsSink())):
        await wait_for_checkpoint(pool, 10)
        await publish(pool, settings, [cancelled(workspace_id)])
        await wait_for_checkpoint(pool, 11)

    assert await audited(pool) == [11]


async def test_two_instances_cause_no_duplicates(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    sink = FailingSink()
    async with (
        running(lane(settings, sink)),
        running(lane(settings, sink)) as other,
        running(relay(settings)),
    ):
        for _ in range(10):
            await produce(pool, [cancelled(workspace_id) for _ in range(50)])
            await asyncio.wait_for(other.restart(), WAIT_S)
        await wait_for_checkpoint(pool, 500)

    assert sorted(await audited(pool)) == list(range(1, 501))
    assert await pending(redis) == 0


async def test_restart_reads_every_page_of_pending_entries_without_waiting_for_a_retry(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "BATCH_SIZE", 4)
    monkeypatch.setattr(unordered, "RETRY_DELAY", timedelta(hours=1))
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.xgroup_create(names.EVENT_STREAM, "audit", id="0")
    await redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"})  # Simulate a reader that crashed.

    async def is_acknowledged() -> bool:
        return await pending(redis) == 0

    async with running(lane(settings, FailingSink())):
        await until(is_acknowledged)

    assert sorted(await audited(pool)) == [1, 2, 3, 4, 5]
