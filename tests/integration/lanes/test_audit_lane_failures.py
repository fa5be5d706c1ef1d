"""A lane whose sink fails, and entries that nobody can handle."""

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
from runlane.bus.retries import CRASHED
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.events import BusEvent, Envelope
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    audited,
    cancelled,
    checkpoint,
    created,
    entries,
    lane,
    produce,
    quick_lanes,
    relay,
    running,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]

LONG_TOKEN = "Q" * 45


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, timedelta(milliseconds=100), idle=timedelta(milliseconds=50)):
        yield


class Failing(AuditSink):
    """An audit sink that fails on one event, so many times, and writes down what it was given."""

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


async def publish(pool: Pool, settings: Settings, events: Sequence[Envelope]) -> None:
    await produce(pool, events)
    async with running(relay(settings)):
        await until(lambda: are_published(pool))


async def give_number_one(pool: Pool, workspace_id: UUID) -> None:
    """Has the bus know the number of an entry that is put on the stream by hand."""
    await produce(pool, [cancelled(workspace_id)])
    await pool.execute("UPDATE outbox SET bus_seq = 1")
    await pool.execute("UPDATE bus_state SET last_seq = 1")


async def lane_reaches(pool: Pool, sequence: int) -> None:
    async def is_there() -> bool:
        return await checkpoint(pool) >= sequence

    await until(is_there)


async def dead_letters(redis: Redis, owner: UUID | str) -> list[dict[bytes, bytes]]:
    return await entries(redis, f"{names.DLQ_PREFIX}{owner}")


async def test_order_holds_when_an_event_fails_a_few_times(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = Failing(events[9], MAX_ATTEMPTS - 1, ValueError("no"))

    async with running(lane(settings, sink)):
        await lane_reaches(pool, 30)

    assert await audited(pool) == list(range(1, 31))
    assert await dead_letters(redis, workspace_id) == []


async def test_an_event_that_fails_five_times_is_dead_lettered_and_the_lane_goes_on(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = Failing(events[9], 1000, ValueError(f"refused {LONG_TOKEN}"))

    async with running(lane(settings, sink)):
        await lane_reaches(pool, 30)

    assert await audited(pool) == [*range(1, 10), *range(11, 31)]
    (letter,) = await dead_letters(redis, workspace_id)
    assert letter[b"id"].decode() == str(events[9].id)
    assert letter[b"sequence"] == b"00000000000000000010"
    assert letter[b"dlqlane"] == b"audit"
    assert letter[b"dlqerror"] == b"ValueError: refused ***"
    # once in its batch, then five times alone
    assert sink.seen.count(10) == 1 + MAX_ATTEMPTS
    assert int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"]) == 0
    assert not await redis.exists("oasm:events:failures:audit")


async def test_a_single_event_that_fails_is_tried_five_times_in_all(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id)]
    await publish(pool, settings, events)
    sink = Failing(events[0], 1000, ValueError("no"))

    async with running(lane(settings, sink)):
        await lane_reaches(pool, 1)

    assert sink.seen == [1] * MAX_ATTEMPTS
    assert len(await dead_letters(redis, workspace_id)) == 1


async def test_an_event_whose_handling_takes_too_long_is_dead_lettered_and_the_ordered_lane_goes_on(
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
        await lane_reaches(pool, 30)

    assert await audited(pool) == [*range(1, 10), *range(11, 31)]
    (letter,) = await dead_letters(redis, workspace_id)
    assert letter[b"id"].decode() == str(events[9].id)
    assert letter[b"dlqerror"].startswith(b"TimeoutError")


@pytest.mark.parametrize("is_ordered", [True, pytest.param(False, marks=pytest.mark.breaks_invariants)])
@pytest.mark.slow
async def test_an_event_at_which_its_process_stands_still_each_time_is_dead_lettered(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    is_ordered: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The server ends the turn, as if it were away; that must not be repeated for ever."""

    class Still(AuditSink):
        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            await super().handle(conn, events)
            if any(event.sequence == 10 for event in events):
                await asyncio.sleep(1.5 * base.PAUSED.total_seconds())

    monkeypatch.setattr(base, "PAUSED", timedelta(milliseconds=400))
    monkeypatch.setattr(base, "BLOCK", timedelta(milliseconds=20))
    monkeypatch.setattr(Still, "is_ordered", is_ordered)
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(30)])

    async with running(lane(settings, Still())):
        await lane_reaches(pool, 30)

    assert sorted(await audited(pool)) == [*range(1, 10), *range(11, 31)]
    (letter,) = await dead_letters(redis, workspace_id)
    assert letter[b"dlqerror"].decode() == CRASHED


async def test_the_server_that_forgets_all_between_two_tries_dead_letters_no_sooner_and_nothing_else(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = Failing(events[9], 1000, ValueError("no"))

    async with running(relay(settings)), running(lane(settings, sink)):
        await until(lambda: sink.seen.count(10) > MAX_ATTEMPTS - 2)
        await redis.flushdb()
        before = sink.seen.count(10)
        await produce(pool, [cancelled(workspace_id)])
        await lane_reaches(pool, 31)

    assert await audited(pool) == [*range(1, 10), *range(11, 32)]
    assert len(await dead_letters(redis, workspace_id)) == 1
    assert sink.seen.count(10) - before >= MAX_ATTEMPTS - 1


async def test_the_server_that_lost_its_last_second_neither_doubles_nor_gives_up_what_went_through_in_it(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    sink = Failing(events[9], 1000, ValueError("no"))
    key = "oasm:events:failures:audit"

    async with running(lane(settings, sink)):
        await until(lambda: sink.seen.count(10) > 3)
    remembered = await redis.hgetall(key)
    mended = Failing(events[9], 0, ValueError("no"))
    async with running(lane(settings, mended)):
        await lane_reaches(pool, 30)
    # as of before the last second: what failed then is remembered, and in hand, and what was read comes again
    await redis.hset(key, mapping={**remembered, b"in_hand": b"10"})  # type: ignore[dict-item]  # all are bytes
    await redis.xgroup_setid(names.EVENT_STREAM, "audit", "0")
    async with running(lane(settings, mended)):
        await publish(pool, settings, [cancelled(workspace_id)])
        await lane_reaches(pool, 31)

    assert await audited(pool) == list(range(1, 32))
    assert await dead_letters(redis, workspace_id) == []


async def test_one_event_at_two_places_of_the_bus_has_one_row_in_the_trail(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    """Written twice by its cause, in one turn and in another."""
    event = cancelled(workspace_id)
    await publish(pool, settings, [event, event, cancelled(workspace_id)])
    async with running(lane(settings)):
        await lane_reaches(pool, 3)
        await publish(pool, settings, [event])
        await lane_reaches(pool, 4)

    assert await audited(pool) == [1, 3]


async def test_an_outage_is_not_held_against_an_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(5)]
    await publish(pool, settings, events)
    sink = Failing(events[0], MAX_ATTEMPTS + 2, asyncpg.CannotConnectNowError("starting up"))

    async with running(lane(settings, sink)):
        await lane_reaches(pool, 5)

    assert await audited(pool) == [1, 2, 3, 4, 5]
    assert await dead_letters(redis, workspace_id) == []


async def test_a_failing_event_in_a_gap_is_dead_lettered_too(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    events = [cancelled(workspace_id) for _ in range(30)]
    await publish(pool, settings, events)
    await redis.xtrim(names.EVENT_STREAM, maxlen=5, approximate=False)

    async with running(lane(settings, Failing(events[9], 1000, ValueError("no")))):
        await lane_reaches(pool, 30)

    assert await audited(pool) == [*range(1, 10), *range(11, 31)]
    assert [letter[b"id"].decode() for letter in await dead_letters(redis, workspace_id)] == [
        str(events[9].id)
    ]


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        ({"type": "job.abolished"}, b"not in the catalog"),
        ({"workspaceid": None}, b"no workspace"),
        ({"workspaceid": "nobody"}, b"malformed: ValueError"),
        ({"data": "[1]"}, b"not a CloudEvent of this bus"),
        ({"data": "{"}, b"malformed: JSONDecodeError"),
        ({"time": "2026-11-30"}, b"not a CloudEvent of this bus"),
        ({"sequence": None}, b"no sequence"),
    ],
)
async def test_an_entry_that_nobody_can_handle_is_set_aside(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    change: dict[str, str | None],
    fault: bytes,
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
    await give_number_one(pool, workspace_id)
    await redis.xadd(names.EVENT_STREAM, {name: text for name, text in fields.items() if text is not None})

    async def is_set_aside() -> bool:
        return bool(await dead_letters(redis, "_unroutable"))

    async with running(lane(settings)):
        await until(is_set_aside)

    (letter,) = await dead_letters(redis, "_unroutable")
    assert letter[b"dlqerror"] == fault
    assert await audited(pool) == []
    assert int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"]) == 0


async def test_entries_trimmed_while_pending_are_healed(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(10)])
    await redis.xgroup_create(names.EVENT_STREAM, "audit", "0")
    await redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"}, count=5)
    await redis.xtrim(names.EVENT_STREAM, maxlen=5, approximate=False)
    await publish(pool, settings, [created(workspace_id)])

    async with running(lane(settings)):
        await lane_reaches(pool, 11)

    assert await audited(pool) == list(range(1, 11))
    assert int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"]) == 0
