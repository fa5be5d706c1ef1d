"""Single events cost the relay few round trips, and the lanes that do not accept them none of their own."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from uuid import UUID

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from lanes.consumer import base
from lanes.consumer.base import LaneConsumer
from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.unordered import UnorderedConsumer
from lanes.relays import outbox as relays
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus import checkpoints, leadership, stream
from runlane.bridge.events import Envelope
from runlane.core import names
from runlane.db.connection import Pool, open_pool
from runlane.settings import Settings
from tests.support.bus.event_bus import CAP, audited, cancelled, checkpoint, created, produce, sequences
from tests.support.factories import insert_workspace
from tests.support.round_trips import count_round_trips
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]

NEVER = timedelta(hours=1)


class Bus:
    """A relay that the test drives, and a running audit lane that makes no periodic checks."""

    def __init__(self, pool: Pool, redis: Redis, relay: relays.OutboxRelay, lane: LaneConsumer) -> None:
        self.pool = pool
        self.redis = redis
        self.relay = relay
        self.lane = lane
        self.iterations = 0
        self.waits_after = ""
        run_once = lane.run_once
        wait = lane._reader.wait

        async def count_iteration() -> bool:
            self.iterations += 1
            return await run_once()

        async def note_wait(max_wait: timedelta) -> list[stream.StreamEntry]:
            self.waits_after = lane._reader._last_seen_id
            try:
                return await wait(max_wait)
            finally:
                self.waits_after = ""

        lane.run_once = count_iteration
        lane._reader.wait = note_wait

    async def publish(self, events: Sequence[Envelope]) -> int:
        """Return how many iterations the lane makes for these events before it waits for later ones."""
        before = self.iterations
        await produce(self.pool, events)
        assert await self.relay.run_once() == len(events)
        await self.settle()
        return self.iterations - before

    async def settle(self) -> None:
        ((newest, _),) = await self.redis.xrevrange(names.EVENT_STREAM, count=1)
        await until(lambda: self.waits_after == newest.decode())


@pytest_asyncio.fixture(params=[OrderedConsumer, UnorderedConsumer])
async def bus(
    request: pytest.FixtureRequest,
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[Bus]:
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=100))
    monkeypatch.setattr(base, "WAITS_PER_CHECK", 36_000)
    monkeypatch.setattr(base, "SAVE_DELAY", NEVER)
    await pool.execute("DELETE FROM outbox_batches")
    stop = asyncio.Event()
    async with (
        pool.acquire() as relay_conn,
        pool.acquire() as conn,
        stream.open_client(settings.redis_url, block_s=60) as lane_redis,
        asyncio.TaskGroup() as group,
    ):
        await checkpoints.ensure(conn, "audit", from_oldest=True)
        await stream.LaneReader(redis, "audit").ensure_group()
        relay = relays.OutboxRelay(relay_conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP)
        lane = request.param(AuditSink(), conn, lane_redis, LaneCounters(), relay._cache)
        opened = Bus(pool, redis, relay, lane)
        group.create_task(lane.run(stop))
        await until(lambda: opened.waits_after)
        await opened.publish([cancelled(workspace_id)])
        yield opened
        stop.set()


async def test_only_an_accepted_event_gets_a_transaction(bus: Bus, workspace_id: UUID) -> None:
    other_id = await insert_workspace(bus.pool, "other")

    for each in (workspace_id, other_id, workspace_id):
        assert await bus.publish([created(each)]) == 0
    assert await checkpoint(bus.pool) == 1

    assert await bus.publish([cancelled(other_id), created(other_id)]) == 1
    assert (await audited(bus.pool), await checkpoint(bus.pool)) == ([1, 5], 6)


@pytest.mark.parametrize("bus", [UnorderedConsumer], indirect=True)
async def test_event_that_the_sink_leaves_out_gets_no_transaction(
    bus: Bus, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    other_id = await insert_workspace(bus.pool, "other")

    async def select_own(_conn, events):
        return [each for each in events if each.envelope.workspace_id == workspace_id]

    monkeypatch.setattr(bus.lane._sink, "select_relevant", select_own)
    senders = (other_id, other_id, other_id, workspace_id)

    assert [await bus.publish([cancelled(each)]) for each in senders] == [1, 0, 0, 1]
    assert (await audited(bus.pool), await checkpoint(bus.pool)) == ([1, 5], 5)


async def test_position_is_saved_although_no_accepted_event_follows(
    bus: Bus, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "SAVE_DELAY", timedelta(milliseconds=10))

    await bus.publish([created(workspace_id)])

    await until(lambda: bus.pool.fetchval("SELECT last_seq = 2 FROM lane_checkpoints"))
    async with bus.pool.acquire() as conn:
        (status,) = (await checkpoints.get_bus_status(conn)).lanes
    assert (status.lag_events, status.lag_s) == (0, 0)


async def test_accepted_event_behind_many_others_is_not_passed_over(bus: Bus, workspace_id: UUID) -> None:
    await bus.publish([*(created(workspace_id) for _ in range(stream.MAX_PEEKED)), cancelled(workspace_id)])

    await until(
        lambda: bus.pool.fetchval("SELECT true FROM audit_events WHERE bus_seq = $1", stream.MAX_PEEKED + 2)
    )


async def test_entry_of_an_unknown_type_is_not_passed_over(bus: Bus) -> None:
    await bus.redis.xadd(names.EVENT_STREAM, {"type": "foreign"})

    await until(lambda: bus.pool.fetchval("SELECT count(*) FROM dead_letters"))


async def test_notified_relay_makes_five_round_trips_and_notices_another_writer(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relays, "SNAPSHOT_INTERVAL", NEVER)
    monkeypatch.setattr(leadership, "LEASE", NEVER)
    await pool.execute("DELETE FROM outbox_batches")
    async with (
        count_round_trips(settings.database_system_url) as (url, counts),
        await open_pool(url, size=1) as counted,
        counted.acquire() as conn,
    ):
        relay = relays.OutboxRelay(conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP)
        for _ in range(2):  # The first iteration prepares the statements.
            await produce(pool, [created(workspace_id)])
            counts.clear()
            relay._on_notification("1")
            assert await relay.run_once() == 1
        assert counts.total() == 5, counts

        await produce(pool, [created(workspace_id)])
        async with pool.acquire() as other, other.transaction():
            await relays.outbox.assign_sequences(other, 1)
        await produce(pool, [created(workspace_id)])
        relay._on_notification("1")
        assert (await relay.run_once(), relay._wake.is_set()) == (0, True)
        assert await relay.run_once() == 2
    assert await sequences(redis) == [1, 2, 3, 4]
