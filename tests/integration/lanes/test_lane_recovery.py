"""Lanes repeat no side effects after a crash before acknowledgement or a loss of Redis data."""

from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.sink import Sink
from lanes.consumer.unordered import UnorderedConsumer
from lanes.relays.outbox import OutboxRelay
from lanes.sinks.integrations import IntegrationsSink
from runlane.alerts.notifications import rules
from runlane.alerts.notifications.model import RoutingRule
from runlane.bridge.bus import checkpoints, stream
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Lane
from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane_sdk import EventFilter
from tests.support.bus.crashing_lanes import SINKS, handle_and_die
from tests.support.bus.delivery_harness import UNREACHABLE_URL, DeliveryHarness, respond_with
from tests.support.bus.event_bus import CAP, cancelled, lane, produce, publish, quick_lanes, running
from tests.support.bus.inboxes import add_key
from tests.support.bus.receivers import receiver
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]

RELAY_ITERATIONS = 2
"""One iteration detects the lost stream, and one refills it."""

LANE_ITERATIONS = 2
"""One iteration recreates the group, and one handles the events."""

WRITTEN = {
    Lane.AUDIT: "SELECT event_id FROM audit_events WHERE type = 'job.cancelled'",
    Lane.NOTIFICATIONS: "SELECT unnest(event_ids) FROM notifications WHERE type = 'job.cancelled'",
    Lane.INTEGRATIONS: "SELECT event_id FROM deliveries",
}


@pytest.fixture(autouse=True)
async def _lanes_and_a_recipient(pool: Pool, settings: Settings, workspace_id: UUID) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    async with pool.acquire() as conn, conn.transaction():
        await rules.save_rule(conn, workspace_id, RoutingRule("all", EventFilter()), AuditContext())
        for sink in SINKS:
            await checkpoints.ensure(conn, sink.lane, from_oldest=sink.from_oldest)


async def written(pool: Pool, sink: Sink) -> list[UUID]:
    return sorted(row[0] for row in await pool.fetch(WRITTEN[sink.lane]))


async def pending(redis: Redis, sink: Sink) -> int:
    return int((await redis.xpending(names.EVENT_STREAM, sink.lane))["pending"])


async def catch_up(pool: Pool, redis: Redis, settings: Settings, sink: Sink) -> None:
    async def is_there() -> bool:
        query = "SELECT c.last_seq = b.last_seq FROM lane_checkpoints c, bus_state b WHERE lane = $1"
        return await pool.fetchval(query, sink.lane) and not await pending(redis, sink)

    async with running(lane(settings, sink)):
        await until(is_there)


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.slow
@pytest.mark.embedded_redis
async def test_crash_between_commit_and_acknowledgement_causes_no_duplicates(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    delivery_harness: DeliveryHarness,
    monkeypatch: pytest.MonkeyPatch,
    is_flushed: bool,
) -> None:
    *before, after = events = [cancelled(delivery_harness.workspace_id) for _ in range(4)]
    async with receiver(respond_with(200)) as served:
        hook = await delivery_harness.add_webhook(served.url, events=["job.cancelled"])
        await publish(pool, settings, before)

        await handle_and_die(settings)
        for sink in SINKS:
            assert await written(pool, sink) == sorted(event.id for event in before)
            assert await pending(redis, sink) >= len(before)
        assert await delivery_harness.deliver(hook) == len(before)
        if is_flushed:
            await redis.flushdb()
        await publish(pool, settings, [after])
        with quick_lanes(monkeypatch):
            for sink in SINKS:
                await catch_up(pool, redis, settings, sink)
        await delivery_harness.deliver(hook)

    once_each = sorted(event.id for event in events)
    assert [await written(pool, sink) for sink in SINKS] == [once_each] * len(SINKS)
    assert sorted(UUID(request.headers["webhook-id"]) for request in served.received) == once_each


@pytest.mark.parametrize("sink", SINKS, ids=lambda sink: sink.lane)
async def test_lane_recovers_from_redis_data_loss_in_two_iterations(
    pool: Pool, redis: Redis, delivery_harness: DeliveryHarness, sink: Sink
) -> None:
    await delivery_harness.add_webhook(UNREACHABLE_URL, events=["job.cancelled"])
    epoch_after = {
        "PING": 1,  # No loss yet. This pass creates the stream and the group.
        f"XGROUP DESTROY {names.EVENT_STREAM} {sink.lane}": 1,
        f"DEL {names.EVENT_STREAM}": 2,
        "FLUSHDB": 3,
    }
    events = []

    async with pool.acquire() as conn:
        relay = OutboxRelay(conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP)
        kind = OrderedConsumer if sink.is_ordered else UnorderedConsumer
        loop = kind(sink, conn, redis, LaneCounters())
        for loss, epoch in epoch_after.items():
            await redis.execute_command(*loss.split())  # type: ignore[no-untyped-call]
            events.append(cancelled(delivery_harness.workspace_id))
            await produce(pool, events[-1:])
            for step in [relay.run_once] * RELAY_ITERATIONS + [loop.run_once] * LANE_ITERATIONS:
                await step()

            assert await written(pool, sink) == sorted(event.id for event in events), loss
            assert await pool.fetchval("SELECT epoch FROM bus_state") == epoch, loss
    assert await pool.fetchval("SELECT sum(lost) FROM lane_checkpoints") == 0


async def test_new_integration_gets_no_older_events_when_the_group_is_lost(
    pool: Pool, redis: Redis, settings: Settings, delivery_harness: DeliveryHarness
) -> None:
    sink = IntegrationsSink()
    old, new = cancelled(delivery_harness.workspace_id), cancelled(delivery_harness.workspace_id)

    async with pool.acquire() as conn:
        consumer = UnorderedConsumer(sink, conn, redis, LaneCounters())
        await publish(pool, settings, [old])
        for _ in range(LANE_ITERATIONS):
            await consumer.run_once()
        assert await pool.fetchval("SELECT read_seq FROM lane_checkpoints WHERE lane = $1", sink.lane)
        assert await pool.fetchval("SELECT count(*) FROM lane_inbox") == 0

        await delivery_harness.add_webhook(UNREACHABLE_URL, events=["job.cancelled"])
        await publish(pool, settings, [new])
        await redis.xgroup_destroy(names.EVENT_STREAM, sink.lane)
        for _ in range(LANE_ITERATIONS):
            await consumer.run_once()

    assert await written(pool, sink) == [new.id]
