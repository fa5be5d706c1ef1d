"""Credentials do not pass through the bus, regardless of who wrote the event."""

from collections.abc import Iterator
from uuid import UUID, uuid4

import orjson
import pytest
from redis.asyncio import Redis

from runlane.core import names
from runlane.core.redaction.event_data import scrub_data
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import (
    audited,
    cancelled,
    entries,
    lane,
    produce,
    quick_lanes,
    relay,
    running,
)
from tests.support.bus.outbox_edits import on_event_rows
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]

LONG_TOKEN = "Q" * 45
HEX = "af09" * 16


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch):
        yield


async def test_external_entry_is_redacted_before_it_is_audited(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    # Assign sequence number 1 so that the lane accepts the forged entry.
    await produce(pool, [cancelled(workspace_id)])
    await pool.execute(on_event_rows("UPDATE outbox SET bus_seq = 1"))
    await pool.execute("UPDATE bus_state SET last_seq = 1")
    await redis.xadd(
        names.EVENT_STREAM,
        {
            "id": str(uuid4()),
            "type": "job.cancelled",
            "specversion": "1.0",
            "time": "2026-11-30T10:00:00Z",
            "subject": "job/x",
            "workspaceid": str(workspace_id),
            "sequence": "1",
            "data": f'{{"password": "hunter2", "note": "{LONG_TOKEN}", "n": 1}}',
        },
    )

    async with running(lane(settings)):
        await until(lambda: is_audited(pool))

    assert await pool.fetchval("SELECT data FROM audit_events") == {
        "note": "***",
        "n": 1,
        "metadata": {"redactedFields": ["note", "password"]},
    }


async def test_password_change_is_recorded_without_its_value(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    web_token = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"
    changes = {
        "password": {"before": "hunter2", "after": web_token},
        "proxy": f"https://me:hunter2@{HEX}.test",
    }
    data = {"changes": changes, "certificate": {"sha256": HEX}, "note": f"sent {web_token}"}
    event = cancelled(workspace_id)._replace(data=dict(scrub_data(data)))
    await produce(pool, [event])

    async with running(relay(settings)), running(lane(settings)):
        await until(lambda: is_audited(pool))

    (entry,) = await entries(redis)
    rows = await pool.fetch("SELECT data FROM outbox UNION ALL SELECT data FROM audit_events")
    assert len(rows) == 2
    for seen in (*(row["data"] for row in rows), orjson.loads(entry[b"data"])):
        assert seen == {
            "changes": {"proxy": f"https://me:***@{HEX}.test"},
            "certificate": {"sha256": HEX},
            "note": "sent ***",
            "metadata": {"redactedFields": ["changes.password", "changes.proxy", "note"]},
        }


async def is_audited(pool: Pool) -> bool:
    return bool(await audited(pool))
