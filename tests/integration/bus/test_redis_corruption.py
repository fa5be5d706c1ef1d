"""Keys of the bus that somebody else has written over, and what a server refuses for good: no lane waits."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer.base import MAX_ATTEMPTS
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.sinks.audit import AuditSink
from runlane.bus.retries import Attempts
from runlane.bus.stream import LaneReader
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.events import BusEvent
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    audited,
    cancelled,
    entries,
    lane,
    produce,
    publish,
    quick_lanes,
    reaches,
    relay,
    running,
    sequences,
)
from tests.support.metrics import metric_value

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]

FAILURES = f"{names.EVENT_STREAM}:failures:audit"
MANY = 12_000
"""Fields that no script can hand on at once."""


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(milliseconds=20)):
        yield


class Failing(AuditSink):
    """Fails on the third event of the bus."""

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered = is_ordered

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        if any(event.sequence == 3 for event in events):
            raise ValueError("no")


@pytest.fixture(params=[True, pytest.param(False, marks=pytest.mark.breaks_invariants)])
def sink(request: pytest.FixtureRequest) -> Failing:
    return Failing(is_ordered=bool(request.param))


async def letters(pool: Pool) -> list[tuple[int, int]]:
    """Place on the bus and attempts of each dead letter."""
    rows = await pool.fetch("SELECT bus_seq, attempts FROM dead_letters ORDER BY bus_seq")
    return [(row["bus_seq"], row["attempts"]) for row in rows]


@pytest.mark.parametrize("prefix", [names.DLQ_PREFIX, names.DLQ_INDEX_PREFIX])
async def test_dead_letter_key_of_another_type_holds_up_no_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: Failing, prefix: str
) -> None:
    """The row is the truth: the copy is given up, and counted."""
    before = metric_value("bridge_dlq_refused_copies_total", lane="audit")
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.set(f"{prefix}{workspace_id}", "of somebody else")
    config = LaneConfig(settings.database_system_url, settings.redis_url)

    async with running(lambda stop: run_lane(sink, config, stop)):
        await reaches(pool, 5)

    assert await letters(pool) == [(3, MAX_ATTEMPTS)]
    assert metric_value("bridge_dlq_refused_copies_total", lane="audit") == before + 1


async def test_entry_with_thousands_of_attributes_holds_up_no_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: Failing
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    kept = await entries(redis)
    kept[2] |= {f"a{number}".encode(): b"x" for number in range(MANY)}
    await redis.delete(names.EVENT_STREAM)
    for fields in kept:
        await redis.xadd(names.EVENT_STREAM, fields)  # type: ignore[arg-type]  # bytes, unknown to its types

    async with running(lane(settings, sink)):
        await reaches(pool, 5)

    assert sorted(await audited(pool)) == [1, 2, 4, 5]
    assert await letters(pool) == [(3, MAX_ATTEMPTS)]
    assert not await redis.exists(f"{names.DLQ_PREFIX}{workspace_id}")


async def test_key_of_unroutable_entries_of_another_type_holds_up_no_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    await redis.set(f"{names.DLQ_PREFIX}_unroutable", "of somebody else")
    await redis.xadd(names.EVENT_STREAM, {"type": "of nobody"})
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])

    async with running(lane(settings)):
        await reaches(pool, 6)

    assert await pool.fetchval("SELECT count(*) FROM dead_letters WHERE workspace_id IS NULL") == 1


@pytest.mark.parametrize("field", ["3", "3/first", "3/error", "in_hand"])
async def test_odd_notes_of_failures_hold_up_no_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: Failing, field: str
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.hset(FAILURES, field, b"\xff\0 of somebody else")

    async with running(lane(settings, sink)):
        await reaches(pool, 5)

    assert [place for place, _ in await letters(pool)] == [3]


async def test_notes_of_failures_that_are_no_notes_hold_up_no_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: Failing
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.set(FAILURES, "of somebody else")

    async with running(lane(settings, sink)):
        await reaches(pool, 5)

    assert await letters(pool) == [(3, MAX_ATTEMPTS)]


@pytest.mark.parametrize("note", [b"yesterday", b"0001-01-01T00:00:00+23:59", b"9999-12-31T23:59:59-23:59"])
async def test_time_of_a_failure_that_is_none_is_forgotten(redis: Redis, note: bytes) -> None:
    await redis.hset(FAILURES, mapping={"3/first": note, "3": "5"})

    assert (await Attempts(redis, "audit").story(3)).first_at is None


async def test_copy_of_a_purged_letter_under_a_key_of_another_type_stays_what_it_is(
    redis: Redis, workspace_id: UUID
) -> None:
    key = f"{names.DLQ_INDEX_PREFIX}{workspace_id}"
    await redis.set(key, "of somebody else")

    await LaneReader(redis, "audit").take_back(workspace_id, "audit/1")

    assert await redis.get(key) == b"of somebody else"


async def test_stream_whose_key_is_of_another_type_is_begun_anew(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    async with running(relay(settings)), running(lane(settings)):
        await reaches(pool, 3)
        await redis.set(names.EVENT_STREAM, "of somebody else")
        await produce(pool, [cancelled(workspace_id) for _ in range(3)])
        await reaches(pool, 6)

    assert await audited(pool) == [1, 2, 3, 4, 5, 6]


async def test_stream_whose_last_id_somebody_has_used_is_begun_anew(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    last = 2**64 - 1
    await redis.xadd(names.EVENT_STREAM, {"type": "of nobody"}, id=f"{last}-{last}")

    async with running(relay(settings)), running(lane(settings)):
        await produce(pool, [cancelled(workspace_id) for _ in range(3)])
        await reaches(pool, 6)

    assert await audited(pool) == [1, 2, 3, 4, 5, 6]
    assert (await sequences(redis))[-1] == 6
