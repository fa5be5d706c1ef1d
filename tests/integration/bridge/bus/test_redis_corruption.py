"""Corrupt Redis keys and permanent Redis errors do not block lanes."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from uuid import UUID

import pytest
from redis.asyncio import Redis

from lanes.consumer.base import MAX_ATTEMPTS
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus.retries import FailureTracker
from runlane.bridge.bus.stream import LaneReader
from runlane.bridge.events import BusEvent
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    audited,
    cancelled,
    entries,
    lane,
    produce,
    publish,
    quick_lanes,
    relay,
    running,
    sequences,
    wait_for_checkpoint,
)
from tests.support.metrics import metric_value

pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.slow]

FAILURES = f"{names.EVENT_STREAM}:failures:audit"
TOO_MANY_FIELDS = 12_000
"""More fields than a Lua script can unpack."""


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch, idle=timedelta(milliseconds=20)):
        yield


class FailingSink(AuditSink):
    """A sink that always fails on event 3."""

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered = is_ordered

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        if any(event.sequence == 3 for event in events):
            raise ValueError("no")


@pytest.fixture(params=[True, pytest.param(False, marks=pytest.mark.breaks_invariants)])
def sink(request: pytest.FixtureRequest) -> FailingSink:
    return FailingSink(is_ordered=bool(request.param))


async def read_dead_letters(pool: Pool) -> list[tuple[int, int]]:
    """Return the sequence number and attempt count of each dead letter."""
    rows = await pool.fetch("SELECT bus_seq, attempts FROM dead_letters ORDER BY bus_seq")
    return [(row["bus_seq"], row["attempts"]) for row in rows]


@pytest.mark.parametrize("prefix", [names.DLQ_PREFIX, names.DLQ_INDEX_PREFIX])
async def test_dlq_key_of_the_wrong_type_does_not_block_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: FailingSink, prefix: str
) -> None:
    """The row is authoritative, so the Redis copy is skipped and counted."""
    before = metric_value("bridge_dlq_refused_copies_total", lane="audit")
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.set(f"{prefix}{workspace_id}", "corrupt")
    config = LaneConfig(settings.database_system_url, settings.redis_url)

    async with running(lambda stop: run_lane(sink, config, stop)):
        await wait_for_checkpoint(pool, 5)

    assert await read_dead_letters(pool) == [(3, MAX_ATTEMPTS)]
    assert metric_value("bridge_dlq_refused_copies_total", lane="audit") == before + 1


async def test_entry_with_thousands_of_fields_does_not_block_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: FailingSink
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    stream_entries = await entries(redis)
    stream_entries[2] |= {f"a{number}".encode(): b"x" for number in range(TOO_MANY_FIELDS)}
    await redis.delete(names.EVENT_STREAM)
    for fields in stream_entries:
        await redis.xadd(names.EVENT_STREAM, fields)  # type: ignore[arg-type]  # The stubs reject bytes.

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 5)

    assert sorted(await audited(pool)) == [1, 2, 4, 5]
    assert await read_dead_letters(pool) == [(3, MAX_ATTEMPTS)]
    assert not await redis.exists(f"{names.DLQ_PREFIX}{workspace_id}")


async def test_unroutable_key_of_the_wrong_type_does_not_block_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    await redis.set(f"{names.DLQ_PREFIX}_unroutable", "corrupt")
    await redis.xadd(names.EVENT_STREAM, {"type": "unknown"})
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 6)

    assert await pool.fetchval("SELECT count(*) FROM dead_letters WHERE workspace_id IS NULL") == 1


@pytest.mark.parametrize("field", ["3", "3/first", "3/error", "in_flight"])
async def test_corrupt_failure_field_does_not_block_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: FailingSink, field: str
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.hset(FAILURES, field, b"\xff\0 corrupt")

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 5)

    assert [sequence for sequence, _ in await read_dead_letters(pool)] == [3]


async def test_failures_key_of_the_wrong_type_does_not_block_the_lane(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: FailingSink
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    await redis.set(FAILURES, "corrupt")

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 5)

    assert await read_dead_letters(pool) == [(3, MAX_ATTEMPTS)]


@pytest.mark.parametrize("value", [b"yesterday", b"0001-01-01T00:00:00+23:59", b"9999-12-31T23:59:59-23:59"])
async def test_invalid_failure_time_is_discarded(redis: Redis, value: bytes) -> None:
    await redis.hset(FAILURES, mapping={"3/first": value, "3": "5"})

    assert (await FailureTracker(redis, "audit").get_history(3)).first_at is None


async def test_purge_leaves_a_key_of_the_wrong_type_untouched(redis: Redis, workspace_id: UUID) -> None:
    key = f"{names.DLQ_INDEX_PREFIX}{workspace_id}"
    await redis.set(key, "corrupt")

    await LaneReader(redis, "audit").delete_dead_letter(workspace_id, "audit/1")

    assert await redis.get(key) == b"corrupt"


async def test_stream_key_of_the_wrong_type_is_recreated(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    async with running(relay(settings)), running(lane(settings)):
        await wait_for_checkpoint(pool, 3)
        await redis.set(names.EVENT_STREAM, "corrupt")
        await produce(pool, [cancelled(workspace_id) for _ in range(3)])
        await wait_for_checkpoint(pool, 6)

    assert await audited(pool) == [1, 2, 3, 4, 5, 6]


async def test_stream_with_exhausted_ids_is_recreated(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(3)])
    last = 2**64 - 1
    await redis.xadd(names.EVENT_STREAM, {"type": "unknown"}, id=f"{last}-{last}")

    async with running(relay(settings)), running(lane(settings)):
        await produce(pool, [cancelled(workspace_id) for _ in range(3)])
        await wait_for_checkpoint(pool, 6)

    assert await audited(pool) == [1, 2, 3, 4, 5, 6]
    assert (await sequences(redis))[-1] == 6
