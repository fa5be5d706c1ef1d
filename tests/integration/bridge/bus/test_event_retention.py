"""Retention of outbox partitions and inbox rows, and immutability of the audit log."""

from datetime import timedelta
from uuid import UUID

import asyncpg
import pytest

from lanes.relays import outbox as outbox_relay
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import relay, running
from tests.support.databases import Database
from tests.support.waiting import until

pytestmark = pytest.mark.integration

OLD_DAY = """
CREATE TABLE outbox_20200101 PARTITION OF outbox_batches FOR VALUES FROM ('2020-01-01') TO ('2020-01-02')
"""
OLD_EVENT = """
INSERT INTO outbox (created_at, workspace_id, event_id, type, subject, data, bus_seq)
VALUES ('2020-01-01 12:00', gen_random_uuid(), gen_random_uuid(), 'job.created', 'test', '{}', $1)
"""
DROP = "SELECT runlane_drop_outbox_partition('outbox_20200101')"
AUDITED = """
INSERT INTO audit_events (workspace_id, event_id, bus_seq, type, subject, severity, data, occurred_at,
                          recorded_at)
SELECT $1, gen_random_uuid(), n, 'job.cancelled', 'job/' || n, 'info', '{}', clock_timestamp(),
       clock_timestamp() - $2::text::interval
FROM generate_series(1, 3) n RETURNING audit_id
"""


@pytest.fixture
async def old_day(database: Database, pool: Pool) -> str:
    """Create an expired partition that holds event 7, with events up to 9 marked as published."""
    owner = await asyncpg.connect(database.owner)
    await owner.execute(OLD_DAY)
    await owner.close()
    await pool.execute(OLD_EVENT, 7)
    await pool.execute("UPDATE bus_state SET last_seq = 9, published_seq = 9")
    return "outbox_20200101"


async def test_fully_handled_partition_is_dropped(pool: Pool, old_day: str) -> None:
    await pool.execute(
        "INSERT INTO lane_checkpoints (lane, last_seq, heartbeat_at) VALUES ('audit', 7, now())"
    )

    assert await pool.fetchval(DROP)

    assert await pool.fetchval("SELECT to_regclass($1)", old_day) is None
    assert await pool.fetchval("SELECT pruned_seq FROM bus_state") == 7


@pytest.mark.parametrize(
    "reason",
    [
        "INSERT INTO lane_checkpoints (lane, last_seq, heartbeat_at) VALUES ('audit', 6, now())",
        "UPDATE bus_state SET published_seq = 6",
        "UPDATE outbox_batches SET last_seq = NULL",
    ],
    ids=["a live lane is behind", "not published", "not sequenced"],
)
async def test_partition_is_kept_while_it_is_needed(pool: Pool, old_day: str, reason: str) -> None:
    await pool.execute(reason)

    assert not await pool.fetchval(DROP)

    assert await pool.fetchval("SELECT count(*) FROM outbox") == 1


async def test_relay_deletes_all_expired_inbox_rows_batch_by_batch(
    pool: Pool, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_relay, "PRUNE_BATCH_SIZE", 1)
    monkeypatch.setattr(outbox_relay, "POLL_INTERVAL", timedelta(milliseconds=1))
    await pool.execute(
        """INSERT INTO lane_inbox (lane, event_id, received_at)
           SELECT 'projection', gen_random_uuid(), now() - n * interval '1 day' - interval '1 hour'
           FROM generate_series(0, 20) n"""
    )

    async with running(relay(settings)):
        await until(lambda: pool.fetchval("SELECT count(*) <= 8 FROM lane_inbox"))

    assert await pool.fetchval("SELECT count(*) FROM lane_inbox") == 8


async def test_dead_lane_does_not_retain_a_partition(pool: Pool, old_day: str) -> None:
    await pool.execute(
        "INSERT INTO lane_checkpoints (lane, last_seq, heartbeat_at) VALUES "
        "('audit', 1, now() - interval '1 h')"
    )

    assert await pool.fetchval(DROP)


async def test_recent_and_default_partitions_cannot_be_dropped(pool: Pool) -> None:
    today = await pool.fetchval("SELECT 'outbox_' || to_char(current_date, 'YYYYMMDD')")

    assert not await pool.fetchval("SELECT runlane_drop_outbox_partition($1)", today)
    with pytest.raises(asyncpg.PostgresError):
        await pool.fetchval("SELECT runlane_drop_outbox_partition('outbox_default')")


async def test_no_role_can_modify_the_audit_log(database: Database, pool: Pool, workspace_id: UUID) -> None:
    await pool.execute(AUDITED, workspace_id, "100 days")
    refused = []

    for url in (database.system, database.api, database.owner):
        conn = await asyncpg.connect(url)
        for sql in ("DELETE FROM audit_events", "UPDATE audit_events SET type = ''", "TRUNCATE audit_events"):
            with pytest.raises(asyncpg.InsufficientPrivilegeError) as refusal:
                await conn.execute(sql)
            refused.append(refusal.value)
        await conn.close()

    assert len(refused) == 9
    assert await pool.fetchval("SELECT count(*) FROM audit_events") == 3


@pytest.mark.parametrize(
    ("age", "count"), [("100 days", 2), ("10 days", 3)], ids=["not all are archived", "too young"]
)
async def test_audit_events_must_be_old_and_archived_to_be_deleted(
    pool: Pool, workspace_id: UUID, age: str, count: int
) -> None:
    ids = [row[0] for row in await pool.fetch(AUDITED, workspace_id, age)]

    with pytest.raises(asyncpg.PostgresError):
        await pool.execute(
            "SELECT runlane_drop_archived_audit($1, $2, $3, 'key', $4)", ids[0], ids[-1], count, bytes(32)
        )

    assert await pool.fetchval("SELECT count(*) FROM audit_events") == 3
    assert await pool.fetchval("SELECT count(*) FROM audit_archives") == 0
