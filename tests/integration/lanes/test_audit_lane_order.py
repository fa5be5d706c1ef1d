"""The audit lane writes one row per persisted event, in order, even if Redis loses data."""

from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from redis.asyncio import Redis

from lanes.consumer import base
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.payloads import inventory
from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    are_published,
    audited,
    cancelled,
    created,
    entry_ids,
    lane,
    produce,
    relay,
    running,
    wait_for_checkpoint,
)
from tests.support.bus.outbox_edits import on_event_rows
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=100))


async def publish(pool: Pool, settings: Settings, workspace_id: UUID, count: int) -> None:
    """Publish `count` events, of which every second one is audited."""
    events = [(created, cancelled)[number % 2](workspace_id) for number in range(count)]
    await produce(pool, events)
    async with running(relay(settings)):
        await until(lambda: are_published(pool))


async def pending(redis: Redis) -> int:
    return int((await redis.xpending(names.EVENT_STREAM, "audit"))["pending"])


async def test_only_persisted_events_are_audited(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 250)

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 250)

    assert await audited(pool) == list(range(2, 251, 2))
    assert await pool.fetchval("SELECT count(*) FROM lane_inbox") == 0  # Ordered lanes use no inbox.
    assert await pending(redis) == 0


async def test_audit_row_records_the_actor_and_the_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    target = uuid4()
    event = envelope(
        EVENT_CATALOG.target.created,
        inventory.TargetCreated(target_id=target, kind="domain", value="lab.test", network_id=None),
        workspace_id=workspace_id,
        subject=f"target/{target}",
        actor=Actor("key-1", "api_key", issuers="member-1"),
    )
    await produce(pool, [event])

    async with running(relay(settings)), running(lane(settings)):
        await wait_for_checkpoint(pool, 1)

    row = await pool.fetchrow("SELECT * FROM audit_events")
    assert row is not None
    outbox_time = await pool.fetchval("SELECT occurred_at FROM outbox")
    kept = {name: value for name, value in row.items() if name not in {"audit_id", "recorded_at"}}
    assert kept == {
        "workspace_id": workspace_id,
        "event_id": event.id,
        "bus_seq": 1,
        "type": "target.created",
        "subject": f"target/{target}",
        "actor_id": "key-1",
        "actor_type": "api_key",
        "actor_issuers": "member-1",
        "outcome": None,
        "severity": "info",
        "data": {"target_id": str(target), "kind": "domain", "value": "lab.test", "network_id": None},
        "occurred_at": outbox_time,
    }


async def test_destroyed_group_is_recreated_without_duplicates(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    async with running(lane(settings)):
        await publish(pool, settings, workspace_id, 100)
        await wait_for_checkpoint(pool, 100)
        await redis.xgroup_destroy(names.EVENT_STREAM, "audit")
        await publish(pool, settings, workspace_id, 100)
        await wait_for_checkpoint(pool, 200)

    assert await audited(pool) == list(range(2, 201, 2))


@pytest.mark.parametrize("loss", ["flush", "delete"])
async def test_lost_stream_causes_no_missing_or_duplicate_rows(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, loss: str
) -> None:
    await publish(pool, settings, workspace_id, 300)
    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 100)
        await (redis.flushdb() if loss == "flush" else redis.delete(names.EVENT_STREAM))
        await publish(pool, settings, workspace_id, 100)
        await wait_for_checkpoint(pool, 400)

    assert await audited(pool) == list(range(2, 401, 2))


async def test_redelivered_entries_are_only_acknowledged(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 100)
    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 100)
    await redis.xgroup_setid(names.EVENT_STREAM, "audit", "0")
    await publish(pool, settings, workspace_id, 2)

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 102)

    assert await audited(pool) == list(range(2, 103, 2))
    assert await pending(redis) == 0


async def test_a_gap_in_the_stream_is_filled_from_the_outbox_in_order(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 1500)
    ids = await entry_ids(redis)
    await redis.xdel(names.EVENT_STREAM, *ids[:20], *ids[50:1450])

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 1500)

    assert await audited(pool) == list(range(2, 1501, 2))
    assert await pool.fetchval("SELECT lost FROM lane_checkpoints") == 0


@pytest.mark.breaks_invariants
async def test_events_missing_from_stream_and_outbox_are_counted_as_lost(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    async with running(lane(settings)):
        await publish(pool, settings, workspace_id, 10)
        await wait_for_checkpoint(pool, 10)
    await publish(pool, settings, workspace_id, 90)
    await redis.xdel(names.EVENT_STREAM, *(await entry_ids(redis))[20:60])
    await pool.execute(
        on_event_rows("DELETE FROM outbox WHERE bus_seq BETWEEN 31 AND 40 OR bus_seq BETWEEN 51 AND 55")
    )

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 100)

    lost = {*range(31, 41), *range(51, 56)}
    assert await audited(pool) == [number for number in range(2, 101, 2) if number not in lost]
    assert await pool.fetchval("SELECT lost FROM lane_checkpoints") == 15


async def test_new_lane_starts_at_the_oldest_retained_event(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 100)
    await pool.execute(on_event_rows("DELETE FROM outbox WHERE bus_seq <= 60"))
    await redis.xtrim(names.EVENT_STREAM, maxlen=40, approximate=False)

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 100)

    assert await audited(pool) == list(range(62, 101, 2))
    assert await pool.fetchval("SELECT lost FROM lane_checkpoints") == 0


async def test_two_instances_write_each_row_once_and_in_order(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    async with running(relay(settings)), running(lane(settings)) as first, running(lane(settings)):
        for _ in range(10):
            await produce(pool, [cancelled(workspace_id) for _ in range(100)])
        await wait_for_checkpoint(pool, 500)
        await first.kill()
        await wait_for_checkpoint(pool, 1000)

    assert await audited(pool) == list(range(1, 1001))


async def test_idle_lane_writes_heartbeats(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    await publish(pool, settings, workspace_id, 1)

    async with running(lane(settings)):
        await wait_for_checkpoint(pool, 1)
        seen = await pool.fetchval("SELECT heartbeat_at FROM lane_checkpoints")

        async def has_new_heartbeat() -> bool:
            return bool(await pool.fetchval("SELECT heartbeat_at > $1 FROM lane_checkpoints", seen))

        await until(has_new_heartbeat)
