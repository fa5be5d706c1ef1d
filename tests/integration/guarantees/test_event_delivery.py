"""One relay numbers each event once, each lane handles it once, and a webhook gets it at least once."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from unittest.mock import DEFAULT, AsyncMock, Mock
from uuid import UUID, uuid4

import pytest
from redis.asyncio import Redis

from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.unordered import UnorderedConsumer
from lanes.publish_cache import PublishCache
from lanes.relays.outbox import OutboxRelay
from lanes.sinks.audit import AuditSink
from runlane.alerts.integrations.deliveries import OutboundEvent, enqueue_deliveries
from runlane.alerts.integrations.model import DeliveryOutcome
from runlane.alerts.integrations.sender import DeliveryAttempt, finalize_attempts
from runlane.bridge.bus import audit_log, checkpoints, leadership, outbox, stream
from runlane.bridge.bus.outbox_rows import to_events
from runlane.bridge.events import BusEvent
from runlane.core import names
from runlane.db import locks
from runlane.db.connection import Connection, Pool
from tests.support.bus.delivery_harness import UNREACHABLE_URL, DeliveryHarness, detected, respond_with
from tests.support.bus.event_bus import CAP, audited, cancelled, entry_ids, produce, sequences
from tests.support.bus.receivers import receiver
from tests.support.factories import insert_workspace
from tests.support.guards import (
    Crash,
    Race,
    commit,
    crash_after_event,
    list_subjects,
    race,
    sql,
    supposing,
    unchanged,
)

pytestmark = pytest.mark.integration


@pytest.fixture
async def relay(pool: Pool, redis: Redis) -> AsyncIterator[OutboxRelay]:
    async with pool.acquire() as conn:
        yield OutboxRelay(conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP)


async def test_large_insert_stores_every_event_once(pool: Pool, workspace_id: UUID) -> None:
    # Each change of workspace begins a new row.
    owners = [workspace_id, await insert_workspace(pool, "other")] * (outbox.ROWS_PER_INSERT + 1)
    jobs = [(owner, uuid4()) for owner in owners]

    await produce(pool, [cancelled(*job) for job in jobs])

    assert await list_subjects(pool, "job.cancelled") == sorted(jobs)


async def test_lease_has_one_holder_until_it_expires(pool: Pool) -> None:
    leader = uuid4()
    standby = uuid4()
    async with pool.acquire() as conn:
        assert await leadership.acquire(conn, leader)
        assert not await leadership.acquire(conn, standby)
        await conn.execute("UPDATE bus_state SET leader_until = now() + interval '3 s'")
        assert not await leadership.acquire(conn, standby)
        assert await leadership.acquire(conn, leader)
        await conn.execute("UPDATE bus_state SET leader_until = now()")

    takeover = await race(
        pool,
        partial(outbox.assign_sequences, limit=1, leader_id=leader),
        partial(leadership.acquire, relay_id=standby),
    )

    assert takeover == Race(True, has_waited=True)
    assert not await commit(pool, partial(outbox.assign_sequences, limit=1, leader_id=leader))


async def test_replaced_relay_neither_numbers_nor_publishes(
    pool: Pool, workspace_id: UUID, relay: OutboxRelay
) -> None:
    await relay.run_once()
    await pool.execute("UPDATE bus_state SET leader_id = uuidv7(), leader_until = now() + interval '19 s'")
    await produce(pool, [cancelled(workspace_id)])

    async with unchanged(pool):
        assert await relay.run_once() == 0
    await commit(pool, partial(outbox.assign_sequences, limit=10))
    assert await relay.run_once() == 0


async def test_numbering_takes_both_of_its_locks(pool: Pool, workspace_id: UUID) -> None:
    await produce(pool, [cancelled(workspace_id)])
    assign = partial(outbox.assign_sequences, limit=10)

    assert (await race(pool, partial(locks.lock, name=locks.RELAY_ITERATION), assign)).result is None
    assert (await race(pool, sql("SELECT FROM bus_state FOR KEY SHARE"), assign)).has_waited


async def test_crash_while_numbering_or_publishing_loses_no_event(
    pool: Pool, redis: Redis, workspace_id: UUID, relay: OutboxRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    await produce(pool, [cancelled(workspace_id)])

    async with unchanged(pool):
        with monkeypatch.context() as patch:
            patch.setattr(outbox, "to_events", Mock(wraps=to_events, side_effect=[Crash, DEFAULT]))
            with pytest.raises(Crash):
                await relay.run_once()
    with monkeypatch.context() as patch:
        patch.setattr(stream.StreamPublisher, "publish", AsyncMock(side_effect=Crash))
        with pytest.raises(Crash):
            await relay.run_once()
    assert await pool.fetchval("SELECT published_seq FROM bus_state") == 0
    await relay.run_once()

    assert await sequences(redis) == [1]


async def test_events_that_the_stream_rejects_stay_unpublished(
    pool: Pool, redis: Redis, workspace_id: UUID, relay: OutboxRelay
) -> None:
    await produce(pool, [cancelled(workspace_id)])
    await relay.run_once()
    await redis.flushdb()
    await produce(pool, [cancelled(workspace_id)])

    assert await relay.run_once() == 0
    assert await relay.run_once() == 1
    assert await sequences(redis) == [2]


async def test_relay_does_not_pass_over_an_uncommitted_event(
    pool: Pool, workspace_id: UUID, relay: OutboxRelay
) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await outbox.insert(conn, [cancelled(workspace_id)])
        await produce(pool, [cancelled(workspace_id)])
        assert [await relay.run_once() for _ in range(3)] == [1, 0, 0]

    assert await relay.run_once() == 1


async def test_positions_never_move_back(pool: Pool) -> None:
    async with supposing(pool, "UPDATE bus_state SET last_seq = 9") as conn:
        await checkpoints.ensure(conn, "audit", from_oldest=False)
        await checkpoints.ensure(conn, "projects", from_oldest=False)
        await conn.execute("UPDATE bus_state SET last_seq = 20")
        for sequence in (12, 10):
            await outbox.mark_published(conn, sequence)
            await checkpoints.advance(
                conn, "audit", checkpoints.CheckpointUpdate(sequence), read_seq=sequence
            )
        await checkpoints.ensure(conn, "audit", from_oldest=False)

        assert await conn.fetchval("SELECT published_seq FROM bus_state") == 12
        assert await conn.fetchval("SELECT array_agg(last_seq ORDER BY lane) FROM lane_checkpoints") == [
            12,
            9,
        ]


async def test_lane_takes_both_of_its_locks(pool: Pool) -> None:
    await commit(pool, partial(checkpoints.ensure, lane="audit", from_oldest=True))
    lock = partial(checkpoints.lock_lane, lane="audit")

    assert await race(pool, lock, lock) == Race(None, has_waited=False)
    assert (await race(pool, sql("SELECT FROM lane_checkpoints FOR SHARE"), lock)).has_waited


class CountingSink(AuditSink):
    """Adds a row for each event, with no key that would hide a duplicate. Its first calls then crash."""

    def __init__(self, crashes: int = 0) -> None:
        self.crashes = crashes

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        for _ in events:
            await insert_workspace(conn, f"handled {uuid4()}")
        if self.crashes:
            self.crashes -= 1
            raise Crash


HANDLED = "SELECT count(*) FROM workspaces WHERE name LIKE 'handled %'"


@pytest.fixture
async def lane_conn(
    pool: Pool, redis: Redis, workspace_id: UUID, relay: OutboxRelay
) -> AsyncIterator[Connection]:
    """The connection of a lane that has two events to read."""
    await produce(pool, [cancelled(workspace_id), cancelled(workspace_id)])
    await relay.run_once()
    await stream.LaneReader(redis, AuditSink.lane).ensure_group()
    async with pool.acquire() as conn:
        await checkpoints.ensure(conn, "audit", from_oldest=True)
        yield conn


@pytest.mark.parametrize("consumer", [OrderedConsumer, UnorderedConsumer])
async def test_lane_that_crashes_before_or_after_its_commit_handles_events_once(
    lane_conn: Connection,
    redis: Redis,
    monkeypatch: pytest.MonkeyPatch,
    consumer: type[OrderedConsumer | UnorderedConsumer],
) -> None:
    start = partial(consumer, CountingSink(), lane_conn, redis, LaneCounters())

    for owner, step, handled in ((checkpoints, "advance", 0), (stream.LaneReader, "acknowledge", 2)):
        with monkeypatch.context() as patch:
            patch.setattr(owner, step, AsyncMock(side_effect=Crash))
            with pytest.raises(Crash):
                await start().run_once()
        assert await lane_conn.fetchval(HANDLED) == handled
    await start().run_once()

    assert await lane_conn.fetchval(HANDLED) == 2


async def test_event_that_occurs_twice_in_one_batch_is_handled_once(
    pool: Pool, workspace_id: UUID, relay: OutboxRelay, lane_conn: Connection, redis: Redis
) -> None:
    await produce(pool, [cancelled(workspace_id)] * 2)
    await relay.run_once()

    await UnorderedConsumer(CountingSink(), lane_conn, redis, LaneCounters()).run_once()

    assert await lane_conn.fetchval(HANDLED) == 3


async def test_failed_event_leaves_no_writes_and_stays_pending(lane_conn: Connection, redis: Redis) -> None:
    sink = CountingSink(crashes=2)  # The batch fails, and then the first event alone.

    await UnorderedConsumer(sink, lane_conn, redis, LaneCounters()).run_once()

    assert await lane_conn.fetchval(HANDLED) == 1
    assert await lane_conn.fetchval("SELECT count(*) FROM lane_inbox") == 1
    assert (await stream.get_pending_summary(redis, "audit"))[0] == 1


async def test_audit_log_and_deliveries_ignore_a_repeated_event(
    pool: Pool, delivery_harness: DeliveryHarness
) -> None:
    webhook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    event = detected(delivery_harness.workspace_id)

    for _ in range(2):
        await delivery_harness.enqueue(event)
        await commit(pool, partial(audit_log.append, events=[BusEvent(event, 1, datetime.now(UTC))]))

    assert await delivery_harness.states(webhook) == ["pending/0/-"]
    assert await audited(pool) == [1]


async def test_only_the_latest_attempt_ends_a_delivery_and_only_once(
    pool: Pool, delivery_harness: DeliveryHarness
) -> None:
    webhook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    await delivery_harness.enqueue(detected(delivery_harness.workspace_id))
    [earlier] = (await delivery_harness.claim(webhook)).deliveries
    await delivery_harness.make_due(webhook)
    [latest] = (await delivery_harness.claim(webhook)).deliveries
    ref = delivery_harness.ref(webhook)

    async with pool.acquire() as conn:
        async with unchanged(conn, "deliveries", "integrations"):
            await finalize_attempts(conn, ref, [DeliveryAttempt(earlier, DeliveryOutcome.ACCEPTED, 1)])
        await finalize_attempts(conn, ref, [DeliveryAttempt(latest, DeliveryOutcome.ACCEPTED, 1)])
        async with unchanged(conn, "deliveries", "integrations"):
            await finalize_attempts(conn, ref, [DeliveryAttempt(latest, DeliveryOutcome.REFUSED, 1)])

    assert await delivery_harness.states(webhook) == ["delivered/2/-"]


async def test_delivery_is_sent_again_if_its_outcome_was_not_stored(
    delivery_harness: DeliveryHarness,
) -> None:
    async with receiver(respond_with(200)) as server:
        webhook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(detected(delivery_harness.workspace_id))
        async with crash_after_event("notification.sent"):
            await delivery_harness.deliver(webhook)
        await delivery_harness.make_due(webhook)
        await delivery_harness.deliver(webhook)

    assert len(server.received) == 2
    assert await delivery_harness.list_events("notification.") == ["notification.sent"]


async def test_sender_takes_only_its_own_deliveries_and_locks_their_integration(
    pool: Pool, delivery_harness: DeliveryHarness
) -> None:
    webhooks = [
        await delivery_harness.add_webhook(UNREACHABLE_URL, is_ordered=each) for each in (False, True, False)
    ]
    await delivery_harness.enqueue(detected(delivery_harness.workspace_id))

    for webhook in reversed(webhooks):
        assert len((await delivery_harness.claim(webhook)).deliveries) == 1
        assert await delivery_harness.states(webhook) == ["pending/1/-"]
    lock = sql("SELECT FROM integrations FOR SHARE")
    event = OutboundEvent(BusEvent(detected(delivery_harness.workspace_id), 2, datetime.now(UTC)))
    assert (
        await race(pool, lock, partial(finalize_attempts, ref=delivery_harness.ref(webhooks[0]), attempts=[]))
    ).has_waited
    await race(
        pool,
        sql("UPDATE integrations SET deleted_at = now(); DELETE FROM deliveries"),
        partial(enqueue_deliveries, events=[event]),
    )
    assert await pool.fetchval("SELECT count(*) FROM deliveries") == 0


async def test_relay_starts_over_if_another_has_numbered_events(
    pool: Pool, workspace_id: UUID, relay: OutboxRelay
) -> None:
    await relay.run_once()
    position = await relay._find_position()
    await produce(pool, [cancelled(workspace_id)])
    outdated = await commit(pool, outbox.read_snapshot)
    await commit(pool, partial(outbox.assign_sequences, limit=10))
    await produce(pool, [cancelled(workspace_id)])

    assert await relay._next_events(position, outdated) is None


async def test_redrive_that_fails_leaves_no_writes(
    lane_conn: Connection, redis: Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lanes.consumer.unordered.MAX_ATTEMPTS", 1)
    sink = CountingSink(crashes=4)  # The batch, each of its two events, and the first redrive.
    consumer = UnorderedConsumer(sink, lane_conn, redis, LaneCounters())
    await consumer.run_once()
    await lane_conn.execute("UPDATE dead_letters SET status = 'redrive_requested'")

    assert await consumer._redriver._redrive_next()
    assert await consumer._redriver._redrive_next()

    assert await lane_conn.fetchval(HANDLED) == 1


async def test_each_delivery_of_a_batch_gets_its_own_outcome_and_event(
    pool: Pool, delivery_harness: DeliveryHarness
) -> None:
    webhook, neighbour = [await delivery_harness.add_webhook(UNREACHABLE_URL) for _ in range(2)]
    await delivery_harness.enqueue(*(detected(delivery_harness.workspace_id) for _ in range(6)))
    claimed = sorted((await delivery_harness.claim(webhook)).deliveries, key=lambda each: each.sequence)
    attempts = [
        DeliveryAttempt(replace(claimed[0], attempt=2), DeliveryOutcome.ACCEPTED, 1, 200),
        DeliveryAttempt(claimed[1], DeliveryOutcome.TRANSIENT_FAILURE, 1, 503),
        *(DeliveryAttempt(each, DeliveryOutcome.ACCEPTED, 1, 200) for each in claimed[2:4]),
        *(
            DeliveryAttempt(replace(each, refusals=2), DeliveryOutcome.REFUSED, 1, 400)
            for each in claimed[4:]
        ),
    ]

    await commit(pool, partial(finalize_attempts, ref=delivery_harness.ref(webhook), attempts=attempts))

    ended = ["delivered/1/200"] * 2 + ["failed/1/400"] * 2
    assert await delivery_harness.states(webhook) == ["pending/1/-", "pending/1/503", *ended]
    assert await delivery_harness.states(neighbour) == ["pending/0/-"] * 6
    for event_type in ("notification.sent", "notification.failed", "integration.delivery.failed"):
        assert len(await list_subjects(pool, event_type)) == 2
    assert await pool.fetchval("SELECT count(*) FROM commands WHERE done_at IS NULL") == 2


class PagingSink(AuditSink):
    """Takes two events at a time, and records their sequence numbers."""

    def __init__(self) -> None:
        self.handled: list[int] = []

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        return 2

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.handled += [event.sequence for event in events]


@pytest.mark.parametrize("consumer", [OrderedConsumer, UnorderedConsumer])
@pytest.mark.parametrize("source", ["stream", "stream with gaps", "cache"])
async def test_lane_that_takes_part_of_a_batch_handles_the_rest_later(
    pool: Pool,
    redis: Redis,
    workspace_id: UUID,
    consumer: type[OrderedConsumer | UnorderedConsumer],
    source: str,
) -> None:
    sink = PagingSink()
    cache = PublishCache()
    async with pool.acquire() as conn:
        relay = OutboxRelay(conn, stream.StreamPublisher(redis, cap=CAP), cap=CAP, cache=cache)
        lane = consumer(sink, conn, redis, LaneCounters(), cache if source == "cache" else None)
        await checkpoints.ensure(conn, "audit", from_oldest=True)
        await produce(pool, [cancelled(workspace_id)])
        await relay.run_once()
        await stream.LaneReader(redis, sink.lane).ensure_group()
        await lane.run_once()
        await produce(pool, [cancelled(workspace_id) for _ in range(8)])
        await relay.run_once()
        if source == "stream with gaps":
            ids = await entry_ids(redis)
            await redis.xdel(names.EVENT_STREAM, ids[2], *ids[4:7])

        for _ in range(10):
            await lane.run_once()

    assert sink.handled == list(range(1, 10))
    assert await pool.fetchval("SELECT last_seq FROM lane_checkpoints") == 9
    assert (await stream.get_pending_summary(redis, "audit"))[0] == 0
