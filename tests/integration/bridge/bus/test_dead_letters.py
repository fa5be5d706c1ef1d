"""Creation, redrive, purging and retention of dead letters."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import asyncpg
import pytest
from redis.asyncio import Redis

from lanes.consumer.base import MAX_ATTEMPTS
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus import dead_letters
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.bus.dead_letters import DeadLetterFilter, FailedEvent, HandlerFailure
from runlane.bridge.bus.stream import DeadLetterCopy, LaneReader
from runlane.bridge.events import SUBSCRIPTIONS, Actor, BusEvent, Envelope
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    cancelled,
    entries,
    lane,
    produce,
    quick_lanes,
    relay,
    running,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]

AUDIT = AuditContext(Actor("key-1", "api_key"), "ops", "fixed")


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(milliseconds=50)):
        yield


class FailingSink(AuditSink):
    """An unordered sink that fails on every event while `is_broken` is set."""

    is_ordered = False

    def __init__(self, name: str = "audit") -> None:
        self.lane = name  # type: ignore[assignment]  # A test-only lane.
        self.is_broken = True
        self.seen: list[UUID] = []

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        if self.is_broken:
            raise ValueError("no")
        self.seen += [event.envelope.id for event in events]


async def create_dead_letters(
    pool: Pool, settings: Settings, sink: FailingSink, events: Sequence[Envelope]
) -> None:
    """Publish events and run the lane until all of them are dead-lettered."""
    await produce(pool, events)
    async with running(relay(settings)), running(lane(settings, sink)):
        await until(lambda: are_published(pool))
        await until(lambda: has_dead_letters(pool, len(events)))


async def has_dead_letters(pool: Pool, count: int, status: str = "open") -> bool:
    found = await pool.fetchval("SELECT count(*) FROM dead_letters WHERE status = $1", status)
    return bool(found == count)


async def request_redrive(pool: Pool, workspace_id: UUID, filters: DeadLetterFilter) -> int:
    async with pool.acquire() as conn, conn.transaction():
        return await dead_letters.redrive(conn, workspace_id, filters, AUDIT)


async def read_payloads(pool: Pool, name: str) -> list[dict[str, object]]:
    return [
        row["data"] for row in await pool.fetch("SELECT data FROM outbox WHERE type = $1 ORDER BY id", name)
    ]


async def test_dead_letter_records_the_event_and_its_failures(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    event = cancelled(workspace_id, reason="was not needed")

    await create_dead_letters(pool, settings, FailingSink(), [event])

    (row,) = await pool.fetch("SELECT * FROM dead_letters")
    assert (row["workspace_id"], row["lane"], row["event_id"], row["bus_seq"]) == (
        workspace_id, "audit", event.id, 1,
    )  # fmt: skip
    assert (row["attempts"], row["error"]) == (MAX_ATTEMPTS, "ValueError: no")
    assert row["first_failed_at"] < row["created_at"]
    (copy,) = await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")
    dlq_fields = {b"dlqlane", b"dlqerror", b"dlqkey", b"dlqentry", b"dlqattempts", b"dlqfirst", b"dlqtime"}
    assert row["fields"] == {k.decode(): v.decode() for k, v in copy.items() if k not in dlq_fields}
    assert copy[b"dlqentry"].decode() == row["entry_id"]
    (emitted,) = await read_payloads(pool, "dead_letter.created")
    assert emitted["letter_id"] == str(row["id"])


async def test_dead_lettering_is_idempotent(pool: Pool, redis: Redis, workspace_id: UUID) -> None:
    event_id = uuid4()
    failed = FailedEvent("audit", workspace_id, event_id, 1, "job.failed", "job/x", {"id": "x"}, "1-0")
    reader = LaneReader(redis, "audit")

    async with pool.acquire() as conn, conn.transaction():
        written = [await dead_letters.create(conn, failed, HandlerFailure(5, "no")) for _ in range(2)]
    for _ in range(2):
        await reader.copy_dead_letter(
            DeadLetterCopy(workspace_id, f"audit/{event_id}", {"id": "x"}, {"dlqerror": "no"})
        )

    assert written == [True, False]
    assert len(await read_payloads(pool, "dead_letter.created")) == 1
    assert len(await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")) == 1
    for key in (names.DLQ_PREFIX, names.DLQ_INDEX_PREFIX):
        assert 0 < await redis.ttl(f"{key}{workspace_id}") <= timedelta(days=30).total_seconds()


async def test_failed_dead_letter_event_emits_no_further_event(pool: Pool, workspace_id: UUID) -> None:
    failed = FailedEvent("audit", workspace_id, uuid4(), 1, "dead_letter.created", "dead-letter/x", {}, None)

    async with pool.acquire() as conn, conn.transaction():
        assert await dead_letters.create(conn, failed, HandlerFailure(5, "no"))

    assert await read_payloads(pool, "dead_letter.created") == []


async def test_redrive_delivers_in_order_to_the_original_lane_only(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SUBSCRIPTIONS, "other", None)  # type: ignore[misc]  # A test-only lane.
    events = [cancelled(workspace_id) for _ in range(3)]
    sink, other = FailingSink(), FailingSink("other")
    await create_dead_letters(pool, settings, sink, events)
    sink.is_broken = other.is_broken = False

    async with running(lane(settings, sink)), running(lane(settings, other)):
        await until(lambda: len([item for item in other.seen if item in {e.id for e in events}]) == 3)
        counts = [await request_redrive(pool, workspace_id, DeadLetterFilter(lane="audit")) for _ in range(2)]
        await until(lambda: has_dead_letters(pool, 3, "redriven"))

    assert counts[0] == 3
    assert sink.seen[-3:] == [event.id for event in events]
    assert sorted(other.seen) == sorted(set(other.seen))
    assert await redis.hlen(f"{names.EVENT_STREAM}:failures:audit") == 0
    emitted = await read_payloads(pool, "dead_letter.redriven")
    assert [(item["has_succeeded"], item["sequence"]) for item in emitted] == [
        (True, 1),
        (True, 2),
        (True, 3),
    ]
    (action,) = await read_payloads(pool, "operator.acted")
    assert (action["action"], action["value"]) == ("dead_letters.redrive", "3")
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE attributes ->> 'actorid' = 'key-1'") == 4


async def test_failed_redrive_reopens_the_dead_letter(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    sink = FailingSink()
    await create_dead_letters(pool, settings, sink, [cancelled(workspace_id)])
    await request_redrive(pool, workspace_id, DeadLetterFilter(type="job.cancelled"))

    async def has_failed() -> bool:
        return bool(await pool.fetchval("SELECT redrives FROM dead_letters") == 1)

    async with running(lane(settings, sink)):
        await until(has_failed)

    (row,) = await pool.fetch("SELECT status, redrive_error, redriven_at FROM dead_letters")
    assert tuple(row) == ("open", "ValueError: no", None)
    assert [item["has_succeeded"] for item in await read_payloads(pool, "dead_letter.redriven")] == [False]


async def test_redrive_stops_after_repeated_crashes(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    sink = FailingSink()
    await create_dead_letters(pool, settings, sink, [cancelled(workspace_id)])
    sink.is_broken = False
    await redis.hset(f"{names.EVENT_STREAM}:redrives:audit", "1", str(MAX_ATTEMPTS))
    await request_redrive(pool, workspace_id, DeadLetterFilter(lane="audit"))

    async def has_redrive_error() -> bool:
        return bool(await pool.fetchval("SELECT redrive_error FROM dead_letters"))

    async with running(lane(settings, sink)):
        await until(has_redrive_error)

    assert sink.seen == []
    assert await has_dead_letters(pool, 1)


@pytest.mark.embedded_redis
async def test_redrive_timeout_does_not_stop_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    class Slow(FailingSink):
        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            if any(event.sequence == 1 for event in events):
                await conn.execute("SELECT pg_sleep(60)", timeout=0.05)
            await super().handle(conn, events)

    await create_dead_letters(pool, settings, FailingSink(), [cancelled(workspace_id) for _ in range(2)])
    sink = Slow()
    sink.is_broken = False
    await request_redrive(pool, workspace_id, DeadLetterFilter(lane="audit"))

    new = cancelled(workspace_id)
    async with running(relay(settings)), running(lane(settings, sink)) as consumer:
        await until(lambda: has_dead_letters(pool, 1, "redriven"))
        first = consumer.task
        await produce(pool, [new])
        await until(lambda: new.id in sink.seen)
        assert consumer.task is first

    (row,) = await pool.fetch("SELECT bus_seq, redrive_error FROM dead_letters WHERE status = 'open'")
    assert row["bus_seq"] == 1
    assert row["redrive_error"].startswith("TimeoutError")


@pytest.mark.embedded_redis
async def test_outages_do_not_count_against_a_redrive(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    class OutageSink(FailingSink):
        left = MAX_ATTEMPTS + 2

        async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
            if any(event.sequence == 1 for event in events) and self.left:
                self.left -= 1
                raise asyncpg.CannotConnectNowError("starting up")
            await super().handle(conn, events)

    await create_dead_letters(pool, settings, FailingSink(), [cancelled(workspace_id)])
    sink = OutageSink()
    sink.is_broken = False
    await request_redrive(pool, workspace_id, DeadLetterFilter(lane="audit"))

    async with running(lane(settings, sink)):
        await until(lambda: has_dead_letters(pool, 1, "redriven"))

    assert sink.left == 0
    assert not await redis.exists(f"{names.EVENT_STREAM}:redrives:audit")


async def test_purge_deletes_the_row_and_the_redis_copy(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    sink = FailingSink()
    events = [cancelled(workspace_id) for _ in range(3)]
    await create_dead_letters(pool, settings, sink, events)
    gone = await pool.fetchval("SELECT id FROM dead_letters WHERE event_id = $1", events[1].id)

    async with pool.acquire() as conn, conn.transaction():
        assert await dead_letters.purge(conn, workspace_id, DeadLetterFilter(ids=[gone]), AUDIT) == 1
    async with running(lane(settings, sink)):
        await until(lambda: has_dead_letters(pool, 0, "purging"))

    left = {str(events[0].id), str(events[2].id)}
    assert {str(row["event_id"]) for row in await pool.fetch("SELECT event_id FROM dead_letters")} == left
    copies = await entries(redis, f"{names.DLQ_PREFIX}{workspace_id}")
    assert {copy[b"id"].decode() for copy in copies} == left


async def test_dead_letters_are_deleted_by_age_cap_or_workspace_deletion(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pool.execute(
        """INSERT INTO dead_letters (workspace_id, lane, event_id, bus_seq, type, subject, fields, attempts,
                                     error, first_failed_at, created_at)
           SELECT $1, 'audit', gen_random_uuid(), n, 'job.failed', 'job/x', '{}', 5, 'no', now(),
                  now() - n * interval '4 days'
           FROM generate_series(1, 10) n""",
        workspace_id,
    )
    monkeypatch.setattr(dead_letters, "MAX_PER_WORKSPACE", 5)

    async with pool.acquire() as conn:
        assert await dead_letters.prune(conn, 3) == 3
        assert await dead_letters.prune(conn, 100) == 2
        left = await conn.fetch("SELECT bus_seq FROM dead_letters ORDER BY bus_seq")
        await conn.execute("DELETE FROM workspaces WHERE id = $1", workspace_id)

    assert [row["bus_seq"] for row in left] == [1, 2, 3, 4, 5]
    assert await pool.fetchval("SELECT count(*) FROM dead_letters") == 0


async def test_dead_letter_of_a_deleted_workspace_is_not_stored(pool: Pool) -> None:
    failed = FailedEvent("audit", uuid4(), uuid4(), 1, "job.failed", "job/x", {}, None)

    async with pool.acquire() as conn, conn.transaction():
        assert not await dead_letters.create(conn, failed, HandlerFailure(5, "no", datetime.now(UTC)))


async def test_unroutable_entry_is_stored_once_and_redacted(
    pool: Pool, redis: Redis, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SUBSCRIPTIONS, "other", None)  # type: ignore[misc]  # A test-only lane.
    secret = "sk-" + "a1" * 30
    fields = {b"type": b"job.abolished", b"note": secret.encode(), b"raw": b"\x00\xff", b"password": b"x"}
    await redis.xadd(names.EVENT_STREAM, fields)  # type: ignore[arg-type]  # The stubs reject bytes.

    async def is_acknowledged(group: str) -> bool:
        groups = {row["name"]: row for row in await redis.xinfo_groups(names.EVENT_STREAM)}
        found = groups.get(group.encode())
        return found is not None and found["pending"] == 0 and found["last-delivered-id"] != b"0-0"

    async with running(lane(settings, FailingSink())), running(lane(settings, FailingSink("other"))):
        await until(lambda: is_acknowledged("audit"))
        await until(lambda: is_acknowledged("other"))

    (row,) = await pool.fetch("SELECT * FROM dead_letters")
    assert row["workspace_id"] is None
    assert row["fields"] == {"type": "job.abolished", "note": "***", "raw": "\ufffd\ufffd"}
    (copy,) = await entries(redis, f"{names.DLQ_PREFIX}_unroutable")
    assert secret.encode() not in copy.values()
