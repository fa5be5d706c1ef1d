"""Entries that another program adds or alters neither block lanes nor hide real events."""

from collections.abc import Iterator
from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from redis.asyncio import Redis

from lanes.sinks.audit import AuditSink
from runlane.core import names
from runlane.db.connection import Pool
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
    wait_for_checkpoint,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch):
        yield


class UnorderedSink(AuditSink):
    is_ordered = False


def entry(workspace_id: UUID, sequence: str) -> dict[str, str]:
    """Build the fields of a forged entry."""
    return {
        "id": str(uuid4()),
        "type": "job.cancelled",
        "source": names.EVENT_SOURCE,
        "specversion": "1.0",
        "time": "2026-11-30T10:00:00.000000Z",
        "subject": "job/x",
        "workspaceid": str(workspace_id),
        "sequence": sequence,
        "datacontenttype": "application/json",
        "data": "{}",
    }


async def audited_ids(pool: Pool) -> list[UUID]:
    return [row["event_id"] for row in await pool.fetch("SELECT event_id FROM audit_events ORDER BY bus_seq")]


@pytest.mark.parametrize("sink", [AuditSink(), UnorderedSink()], ids=["ordered", "unordered"])
@pytest.mark.parametrize("number", ["4", "7", "1000000000000", "99999999999999999999"])
@pytest.mark.embedded_redis
async def test_forged_sequence_number_does_not_move_the_checkpoint(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, sink: AuditSink, number: str
) -> None:
    """A lane that trusted the number would count the gap as lost and then skip real events."""
    events = [cancelled(workspace_id) for _ in range(6)]
    await publish(pool, settings, events[:3])
    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 3)
        await redis.xadd(names.EVENT_STREAM, entry(workspace_id, number))  # type: ignore[arg-type]
        await until(lambda: _has_unroutable(redis))
        async with running(relay(settings)):
            await produce(pool, events[3:])
            await wait_for_checkpoint(pool, 6)

    assert await audited(pool) == [1, 2, 3, 4, 5, 6]
    assert await audited_ids(pool) == [event.id for event in events]
    (row,) = await pool.fetch("SELECT last_seq, read_seq, lost FROM lane_checkpoints WHERE lane = 'audit'")
    assert tuple(row) == (6, 6, 0)


async def _has_unroutable(redis: Redis) -> bool:
    return bool(await redis.exists(names.DLQ_PREFIX + "_unroutable"))


@pytest.mark.parametrize("number", ["0x10", "1e3", "inf", " 7", "9" * 5_000, "3"])
async def test_invalid_sequence_number_does_not_block_publishing(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, number: str
) -> None:
    events = [cancelled(workspace_id) for _ in range(6)]
    await publish(pool, settings, events[:3])
    await redis.xadd(names.EVENT_STREAM, entry(workspace_id, number))  # type: ignore[arg-type]

    async with running(relay(settings)), running(lane(settings)):
        await produce(pool, events[3:])
        await wait_for_checkpoint(pool, 6)

    assert await audited_ids(pool) == [event.id for event in events]


@pytest.mark.parametrize("sink", [AuditSink(), UnorderedSink()], ids=["ordered", "unordered"])
@pytest.mark.parametrize(
    "change",
    [
        {b"subject": b"job/\0"},
        {b"actorid": b"\0"},
        {b"time": b"0001-01-01T00:00:00+23:59"},
        {b"time": b"9999-12-31T23:59:59-23:59"},
        {b"data": b'{"reason": "\\u0000"}'},
        {b"subject": b"x" * 100_000},
    ],
)
@pytest.mark.embedded_redis
async def test_unstorable_entry_does_not_block_the_lane(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    sink: AuditSink,
    change: dict[bytes, bytes],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("lanes.consumer.unordered.RETRY_DELAY", timedelta(milliseconds=20))
    monkeypatch.setattr("lanes.consumer.unordered.RETRY_POLL_INTERVAL", timedelta(0))
    await publish(pool, settings, [cancelled(workspace_id) for _ in range(5)])
    stream_entries = await entries(redis)
    stream_entries[2] |= change
    await redis.delete(names.EVENT_STREAM)
    for fields in stream_entries:
        await redis.xadd(names.EVENT_STREAM, fields)  # type: ignore[arg-type]  # The stubs reject bytes.

    async with running(lane(settings, sink)):
        await wait_for_checkpoint(pool, 5)

    assert {1, 2, 4, 5} <= set(await audited(pool))
