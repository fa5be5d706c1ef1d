"""Sink failures and undecodable entries in an ordered lane."""

import asyncio
from collections.abc import Iterator, Sequence
from datetime import timedelta
from uuid import UUID, uuid4

import asyncpg
import pytest
from redis.asyncio import Redis

from lanes.consumer import base
from lanes.consumer.base import MAX_ATTEMPTS
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus.retries import CRASH_ERROR
from runlane.bridge.events import BusEvent, Envelope
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    audited,
    cancelled,
    created,
    entries,
    lane,
    produce,
    publish,
    quick_lanes,
    relay,
    running,
    wait_for_checkpoint,
)
from tests.support.bus.outbox_edits import on_event_rows
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.slow]

LONG_TOKEN = "Q" * 45


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, timedelta(milliseconds=100), idle=timedelta(milliseconds=50)):
        yield


class FailingSink(AuditSink):
    """An audit sink that records its input and fails a given number of times on one event."""

    def __init__(self, event: Envelope, times: int, error: Exception) -> None:
        self._event = event
        self._left = times
        self._error = error
        self.seen: list[int] = []

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.seen += [event.sequence for event in events]
        await super().handle(conn, events)
        if self._left and any(event.envelope.id == self._event.id for event in events):
            self._left -= 1
            raise self._error


async def assign_first_sequence(pool: Pool, workspace_id: UUID) -> None:
    """Assign sequence number 1 so that the lane accepts a forged entry."""
    await produce(pool, [cancelled(workspace_id)])
    await pool.execute(on_event_rows("UPDATE outbox SET bus_seq = 1"))
    await pool.execute("UPDATE bus_state SET last_seq = 1")


async def dead_letters(redis: Redis, owner: UUID | str) -> list[dict[bytes, bytes]]:
    return await entries(redis, f"{names.DLQ_PREFIX}{owner}")


async def test_order_holds_when_an_event_fails_a_few_times(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9], MAX_ATTEMPTS - 1, ValueError("no"))

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 30)

    assert await audited(pool) == list(range(1, 31))
    assert await dead_letters(redis, workspace_id) == []


@pytest.mark.core
async def test_lane_continues_after_dead_lettering_an_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9], 1000, ValueError(f"refused {LONG_TOKEN}"))

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 30)

    assert await audited(pool) == [*range(1, 10), *range(11, 31)]
    (copy,) = await dead_letters(redis, workspace_id)
    assert copy[b"id"].decode() == str(events[9].id)
    assert copy[b"sequence"] == b"00000000000000000010"
    assert copy[b"dlqlane"] == b"audit"
    assert copy[b"dlqerror"] == b"ValueError: refused ***"
    # Once in its batch, then five times alone.
    assert sink.seen.count(10) == 1 + MAX_ATTEMPTS
    assert int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"]) == 0
    assert not await redis.exists("oasm:events:failures:audit")


async def test_single_failing_event_is_attempted_five_times(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id)]
    await publish(pool, settings, events)
    sink = FailingSink(events[0], 1000, ValueError("no"))

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 1)

    assert sink.seen == [1] * MAX_ATTEMPTS
    assert len(await dead_letters(redis, workspace_id)) == 1


@pytest.mark.embedded_redis
async def test_event_that_times_out_is_dead_lettered(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    class Slow(AuditSink):
        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            if any(event.sequence == 10 for event in events):
                await conn.execute("SELECT pg_sleep(60)", timeout=0.05)
            await super().handle(conn, events)

    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)

    async with running(lane(settings, Slow())):
        await wait_for_checkpoint(pool, 30)

    assert await audited(pool) == [*range(1, 10), *range(11, 31)]
    (copy,) = await dead_letters(redis, workspace_id)
    assert copy[b"id"].decode() == str(events[9].id)
    assert copy[b"dlqerror"].startswith(b"TimeoutError")


@pytest.mark.parametrize("is_ordered", [True, pytest.param(False, marks=pytest.mark.breaks_invariants)])
@pytest.mark.embedded_redis
async def test_event_that_always_stalls_is_dead_lettered(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    is_ordered: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PostgreSQL ends the stalled session. That resembles an outage but must not be retried forever."""

    class StallingSink(AuditSink):
        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            await super().handle(conn, events)
            if any(event.sequence == 10 for event in events):
                await asyncio.sleep(1.5 * base.STALL_TIMEOUT.total_seconds())

    monkeypatch.setattr(base, "STALL_TIMEOUT", timedelta(milliseconds=400))
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=20))
    monkeypatch.setattr(StallingSink, "is_ordered", is_ordered)
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(30)])

    async with running(lane(settings, StallingSink())):
        await wait_for_checkpoint(pool, 30)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    (copy,) = await dead_letters(redis, workspace_id)
    assert copy[b"dlqerror"].decode() == CRASH_ERROR


async def test_redis_flush_causes_no_premature_dead_letter(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9], 1000, ValueError("no"))

    async with running(relay(settings)), running(lane(settings, sink)):
        await until(lambda: sink.seen.count(10) > MAX_ATTEMPTS - 2)
        await redis.flushdb()
        before = sink.seen.count(10)
        await produce(pool, [cancelled(workspace_id)])
        await wait_for_checkpoint(pool, 31)

    assert await audited(pool) == [*range(1, 10), *range(11, 32)]
    assert len(await dead_letters(redis, workspace_id)) == 1
    assert sink.seen.count(10) - before >= MAX_ATTEMPTS - 1


async def test_redis_rollback_causes_no_duplicates_or_dead_letters(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = FailingSink(events[9], 1000, ValueError("no"))
    key = "oasm:events:failures:audit"

    async with running(lane(settings, sink)):
        await until(lambda: sink.seen.count(10) > 3)
    remembered = await redis.hgetall(key)
    healthy = FailingSink(events[9], 0, ValueError("no"))
    async with running(lane(settings, healthy)):
        await wait_for_checkpoint(pool, 30)
    # Simulate lost writes: restore the failure counts, the in-flight mark and the group's position.
    await redis.hset(key, mapping={**remembered, b"in_flight": b"10"})  # type: ignore[dict-item]
    await redis.xgroup_setid(names.EVENT_STREAM, "audit", "0")
    async with running(lane(settings, healthy)):
        await publish(pool, settings, [cancelled(workspace_id)])
        await wait_for_checkpoint(pool, 31)

    assert await audited(pool) == list(range(1, 32))
    assert await dead_letters(redis, workspace_id) == []


async def test_duplicate_event_id_is_audited_once(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    """The duplicates arrive both in the same batch and in a later one."""
    event = cancelled(workspace_id)
    await publish(pool, settings, [event, event, cancelled(workspace_id)])
    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 3)
        await publish(pool, settings, [event])
        await wait_for_checkpoint(pool, 4)

    assert await audited(pool) == [1, 3]


@pytest.mark.embedded_redis
async def test_outage_does_not_count_against_an_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(5)]
    await publish(pool, settings, events)
    sink = FailingSink(events[0], MAX_ATTEMPTS + 2, asyncpg.CannotConnectNowError("starting up"))

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 5)

    assert await audited(pool) == [1, 2, 3, 4, 5]
    assert await dead_letters(redis, workspace_id) == []


async def test_failing_backfilled_event_is_dead_lettered(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    await redis.xtrim(names.EVENT_STREAM, maxlen=5, approximate=False)

    async with running(lane(settings, FailingSink(events[9], 1000, ValueError("no")))):
        await wait_for_checkpoint(pool, 30)

    assert await audited(pool) == [*range(1, 10), *range(11, 31)]
    assert [copy[b"id"].decode() for copy in await dead_letters(redis, workspace_id)] == [str(events[9].id)]


UNSUPPORTED_EVENT_ERROR = (
    b"The event stream entry is not a supported CloudEvent. It needs specversion 1.0, a time with a UTC "
    b"offset and a JSON object as its data."
)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"type": "job.abolished"}, b"The event type is not in the catalog."),
        ({"workspaceid": None}, b"The event stream entry has no workspace id."),
        ({"workspaceid": "invalid"}, b"The event stream entry is malformed (ValueError)."),
        ({"data": "[1]"}, UNSUPPORTED_EVENT_ERROR),
        ({"data": "{"}, b"The event stream entry is malformed (JSONDecodeError)."),
        ({"time": "2026-11-30"}, UNSUPPORTED_EVENT_ERROR),
        ({"sequence": None}, b"The event stream entry has no valid sequence number."),
    ],
)
@pytest.mark.embedded_redis
async def test_undecodable_entry_is_stored_as_unroutable(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    change: dict[str, str | None],
    error: bytes,
) -> None:
    fields: dict[str, str | None] = {
        "id": str(uuid4()),
        "type": "job.cancelled",
        "source": names.EVENT_SOURCE,
        "specversion": "1.0",
        "time": "2026-11-30T10:00:00.000000Z",
        "subject": "job/x",
        "workspaceid": str(workspace_id),
        "sequence": "00000000000000000001",
        "datacontenttype": "application/json",
        "data": "{}",
        **change,
    }
    await assign_first_sequence(pool, workspace_id)
    await redis.xadd(names.EVENT_STREAM, {name: text for name, text in fields.items() if text is not None})

    async def is_stored() -> bool:
        return bool(await dead_letters(redis, "_unroutable"))

    async with running(lane(settings)):
        await until(is_stored)

    (copy,) = await dead_letters(redis, "_unroutable")
    assert copy[b"dlqerror"] == error
    assert await audited(pool) == []
    assert int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"]) == 0


@pytest.mark.core
async def test_entries_trimmed_while_pending_are_backfilled(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(10)])
    await redis.xgroup_create(names.EVENT_STREAM, "audit", "0")
    await redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"}, count=5)
    await redis.xtrim(names.EVENT_STREAM, maxlen=5, approximate=False)
    await publish(pool, settings, [created(workspace_id)])

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 11)

    assert await audited(pool) == list(range(1, 11))
    assert int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"]) == 0
