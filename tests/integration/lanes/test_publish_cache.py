"""Lanes that share a process with the relay take events from its cache, with the same guarantees."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from datetime import timedelta
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from lanes import publish_cache
from lanes.consumer import base
from lanes.consumer.base import MAX_ATTEMPTS, MIN_SPLIT_SIZE, LaneConsumer
from lanes.consumer.counters import LaneCounters
from lanes.consumer.entries import classify_entry
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.consumer.unordered import UnorderedConsumer
from lanes.publish_cache import PublishCache
from lanes.relays.outbox import OutboxRelay
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus import checkpoints, outbox, stream
from runlane.bridge.events import BusEvent, Envelope
from runlane.bridge.events.wire import decode
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    CAP,
    cancelled,
    checkpoint,
    created,
    entries,
    entry_ids,
    produce,
    quick_lanes,
)

pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.breaks_invariants]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(0)):
        yield


class RecordingSink(AuditSink):
    """Accepts only `job.cancelled`, and fails on the events in `failing`."""

    def __init__(self) -> None:
        self.handled: list[BusEvent] = []
        self.failing: set[UUID] = set()
        self.batch_limit = 1_000

    def accepts(self, event_type: str) -> bool:
        return event_type == "job.cancelled"

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        return min(len(events), self.batch_limit)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        if self.failing & {event.envelope.id for event in events}:
            raise ValueError("no")
        self.handled += events


class Harness:
    """A relay and a lane with a shared cache, run one iteration at a time."""

    def __init__(self, pool: Pool, conn: Connection, redis: Redis, kind: type[LaneConsumer]) -> None:
        self.cache = cache = PublishCache()
        self.pool, self.sink, self.counters = pool, RecordingSink(), LaneCounters()
        self.relay = OutboxRelay(conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP, cache=cache)
        self.lane = kind(self.sink, conn, redis, self.counters, cache)

    async def publish(self, events: Sequence[Envelope]) -> None:
        await produce(self.pool, events)
        while await self.relay.run_once():
            pass

    async def consume(self, until: int) -> None:
        for _ in range(100):
            try:
                await self.lane.run_once()
            except ValueError as error:
                await self.lane._record_error(error)
            if await checkpoint(self.pool) == until:
                return
        pytest.fail(f"The lane stopped at {await checkpoint(self.pool)} instead of {until}.")

    def handled_ids(self) -> list[UUID]:
        return [event.envelope.id for event in self.sink.handled]


@pytest_asyncio.fixture(params=[OrderedConsumer, UnorderedConsumer])
async def bus(
    request: pytest.FixtureRequest, pool: Pool, redis: Redis, workspace_id: UUID
) -> AsyncIterator[Harness]:
    await pool.execute("DELETE FROM outbox_batches")
    async with pool.acquire() as conn:
        await checkpoints.ensure(conn, "audit", from_oldest=True)
        await stream.LaneReader(redis, "audit").ensure_group()
        yield Harness(pool, conn, redis, request.param)


async def get_group(redis: Redis) -> dict[str, int]:
    (group,) = await redis.xinfo_groups(names.EVENT_STREAM)
    return group


async def test_cached_events_equal_the_stream_and_are_not_read_from_it(
    bus: Harness, redis: Redis, workspace_id: UUID
) -> None:
    events = [make(workspace_id) for _ in range(125) for make in (created, cancelled)]
    await bus.publish([event._replace(attributes={"cause": "run"}) for event in events])

    await bus.consume(250)

    assert bus.sink.handled == [decode(fields) for fields in await entries(redis)][1::2]
    group = await get_group(redis)
    assert (group["consumers"], group["pending"], group["lag"]) == (0, 0, 0)
    assert (bus.counters.counts["acked"], bus.counters.counts["skipped"]) == (125, 125)


async def test_sink_limits_the_size_of_a_cached_batch(bus: Harness, workspace_id: UUID) -> None:
    events = [make(workspace_id) for _ in range(10) for make in (cancelled, created)]
    await bus.publish(events)
    bus.sink.batch_limit = 3

    await bus.lane.run_once()
    assert (len(bus.sink.handled), await checkpoint(bus.pool)) == (3, 6)
    await bus.consume(20)

    assert bus.handled_ids() == [event.id for event in events[::2]]


async def test_failing_cached_event_is_retried_and_dead_lettered(bus: Harness, workspace_id: UUID) -> None:
    events = [cancelled(workspace_id) for _ in range(5)]
    bus.sink.failing.add(events[2].id)
    await bus.publish(events)

    await bus.consume(5)

    assert bus.handled_ids() == [event.id for event in events if event is not events[2]]
    (letter,) = await bus.pool.fetch("SELECT event_id, attempts FROM dead_letters")
    assert tuple(letter) == (events[2].id, MAX_ATTEMPTS)


@pytest.mark.parametrize("before", [0, 1, MIN_SPLIT_SIZE])
async def test_only_the_single_relevant_event_among_many_is_read_from_the_stream(
    bus: Harness, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch, before: int
) -> None:
    events = [created(workspace_id) for _ in range(before + MIN_SPLIT_SIZE)]
    events.insert(before, relevant := cancelled(workspace_id))
    await bus.publish(events)
    classify = Mock(wraps=classify_entry)
    monkeypatch.setattr(base, "classify_entry", classify)

    await bus.consume(len(events))

    assert (bus.handled_ids(), classify.call_count) == ([relevant.id], 1)
    assert (bus.counters.counts["acked"], bus.counters.counts["skipped"]) == (1, len(events) - 1)


async def test_single_failing_event_among_many_gets_exactly_its_attempts(
    bus: Harness, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = [created(workspace_id) for _ in range(2 * MIN_SPLIT_SIZE)]
    events.insert(MIN_SPLIT_SIZE, failing := cancelled(workspace_id))
    await bus.publish(events)
    handle = AsyncMock(side_effect=ValueError("no"))
    monkeypatch.setattr(bus.sink, "handle", handle)

    await bus.consume(len(events))

    (letter,) = await bus.pool.fetch("SELECT event_id, attempts FROM dead_letters")
    assert (*letter, handle.call_count) == (failing.id, MAX_ATTEMPTS, MAX_ATTEMPTS)


async def test_events_are_not_repeated_if_the_group_was_not_moved(
    bus: Harness, redis: Redis, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(6)]
    await bus.publish(events[:3])
    await bus.consume(3)
    await redis.xgroup_setid(names.EVENT_STREAM, "audit", "0")
    await bus.publish(events[3:])

    await bus.consume(6)

    assert bus.handled_ids() == [event.id for event in events]


@pytest.mark.parametrize("is_lane_idle", [True, False])
async def test_entry_from_another_writer_is_not_skipped(
    bus: Harness, redis: Redis, workspace_id: UUID, is_lane_idle: bool
) -> None:
    await bus.publish([cancelled(workspace_id) for _ in range(3)])
    if is_lane_idle:
        await bus.consume(3)
    await redis.xadd(names.EVENT_STREAM, {"type": "foreign"})
    await bus.publish([cancelled(workspace_id) for _ in range(3)])

    await bus.consume(6)

    assert len(bus.sink.handled) == 6
    assert await bus.pool.fetchval("SELECT count(*) FROM dead_letters WHERE workspace_id IS NULL") == 1


async def test_cached_events_that_the_database_lost_are_not_handled(bus: Harness, workspace_id: UUID) -> None:
    await bus.publish([cancelled(workspace_id) for _ in range(3)])
    await bus.pool.execute("DELETE FROM outbox_batches; UPDATE bus_state SET last_seq = 0, published_seq = 0")

    await bus.lane.run_once()

    assert (bus.sink.handled, await checkpoint(bus.pool)) == ([], 0)


@pytest.mark.parametrize("kept", [0, 3])
async def test_cached_events_do_not_replace_those_published_after_a_failover(
    bus: Harness, redis: Redis, workspace_id: UUID, kept: int
) -> None:
    """Both servers lose their newest events, and another process reuses the sequence numbers."""
    events = [cancelled(workspace_id) for _ in range(kept + 3)]
    await bus.publish(events[:kept])
    await bus.consume(kept)
    await bus.publish([cancelled(workspace_id) for _ in range(3)])
    await redis.xdel(names.EVENT_STREAM, *(await entry_ids(redis))[kept:])
    await bus.pool.execute("DELETE FROM outbox_batches WHERE last_seq > $1", kept)
    await bus.pool.execute("UPDATE bus_state SET last_seq = $1, published_seq = $1", kept)
    await produce(bus.pool, events[kept:])
    async with bus.pool.acquire() as conn, conn.transaction():
        sequenced = await outbox.assign_sequences(conn, 3)
        assert sequenced is not None
        await stream.StreamPublisher(redis, cap=CAP).publish(sequenced.events, kept + 1)
        await outbox.mark_published(conn, kept + 3)

    await bus.consume(kept + 3)

    assert bus.handled_ids() == [event.id for event in events]


async def test_lane_that_stalls_on_a_cached_event_retries_it_from_the_stream(
    bus: Harness, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    """Attempts are counted only for pending entries, so retrying from the cache would never end."""

    class DisconnectingSink(AuditSink):
        is_ordered = isinstance(bus.lane, OrderedConsumer)

        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            await conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    await bus.publish([cancelled(workspace_id) for _ in range(3)])
    config = LaneConfig(settings.database_system_url, settings.redis_url, cache=bus.cache)

    for pending in (0, 3):
        with pytest.raises(DRIVER_ERRORS):
            await run_lane(DisconnectingSink(), config, asyncio.Event())
        assert (await get_group(redis))["pending"] == pending


@pytest.mark.parametrize(("limit", "value"), [("MAX_EVENTS", 150), ("MAX_LENGTH", 30_000)])
async def test_lane_reads_evicted_events_from_the_stream(
    bus: Harness, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(publish_cache, limit, value)
    events = [cancelled(workspace_id) for _ in range(300)]
    await bus.publish(events)

    await bus.consume(300)

    assert bus.handled_ids() == [event.id for event in events]
    assert (await get_group(redis))["consumers"] == 1


async def test_lane_waits_for_the_relay_only_after_catching_up(
    bus: Harness, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop, waited_at = asyncio.Event(), []

    async def record_wait() -> None:
        waited_at.append(await checkpoint(bus.pool))
        stop.set()

    monkeypatch.setattr(base, "CACHED_BATCH_SIZE", 10)
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=1))
    monkeypatch.setattr(bus.cache, "wait_until_settled", record_wait)
    await bus.publish([cancelled(workspace_id) for _ in range(40)])
    await bus.lane.run_once()

    await bus.lane.run(stop)

    assert waited_at == [40]


async def test_stalled_relay_delays_the_lanes_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    cache, pause = PublishCache(), AsyncMock()
    monkeypatch.setattr(publish_cache, "pause", pause)
    monkeypatch.setattr(publish_cache, "monotonic", Mock(side_effect=[100.0, 100.25, 101.0, 130.0]))

    with cache.publishing():
        for _ in range(3):
            await cache.wait_until_settled()

    assert [call.args[0] for call in pause.await_args_list] == [timedelta(milliseconds=750)]
