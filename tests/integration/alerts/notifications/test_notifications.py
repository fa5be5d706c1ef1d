"""The notifications lane: routing, digests, batch limits and deduplication."""

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import UUID, uuid4

import pytest
import structlog.testing
from redis.asyncio import Redis

from lanes.consumer import base
from lanes.sinks.notifications import NotificationSink
from runlane.alerts.notifications import rules
from runlane.alerts.notifications import service as notification_service
from runlane.alerts.notifications.model import MAX_DIGEST_IDS, Mute, RoutingRule, count_within_row_limit
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import BusEvent
from runlane.bridge.events.digests import DIGEST_THRESHOLD
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.db.connection import Connection, Pool
from runlane.db.pagination import PageRequest
from runlane.inventory.scopes import Scope
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.settings import Settings
from runlane.workspaces import api_keys
from runlane_sdk import EventFilter
from tests.support.bus.delivery_harness import detected
from tests.support.bus.event_bus import are_published, lane, produce, quick_lanes, relay, running
from tests.support.bus.inboxes import add_key, cancelled, notify, read_inbox, scan_failed
from tests.support.factories import insert_target, insert_workspace
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.mark.each_redis
async def test_each_recipient_is_notified_once_despite_lane_restarts(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=50))
    await add_key(pool, settings, workspace_id, "ann")
    await add_key(pool, settings, workspace_id, "ben", ["jobs:read", "notifications:read"])
    await add_key(pool, settings, workspace_id, "host", ["worker:join"])
    events = [scan_failed(workspace_id) for _ in range(120)]

    async def has_notifications(count: int) -> bool:
        return len(await read_inbox(pool, "ann")) >= count

    with structlog.testing.capture_logs():
        async with running(relay(settings)), running(lane(settings, NotificationSink())) as consumer:
            await until(lambda: pool.fetchval("SELECT 1 FROM lane_checkpoints WHERE lane = 'notifications'"))
            for start in range(0, 120, 40):
                await produce(pool, events[start : start + 40])
                await until(lambda start=start: has_notifications(start + 10))  # type: ignore[misc]  # bound now
                await consumer.restart()
            await until(lambda: has_notifications(120))
            await until(lambda: are_published(pool))

    rows = await read_inbox(pool, "ann")
    assert [row["event_ids"] for row in rows] == [[event.id] for event in events]
    assert len(await read_inbox(pool, "ben")) == 120
    assert await read_inbox(pool, "host") == []
    assert rows[0]["severity"] == "medium"
    created = await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'notification.created'")
    assert created == 240


async def test_minor_events_are_relevant_only_from_the_first_rule_on(pool: Pool, workspace_id: UUID) -> None:
    other_id = await insert_workspace(pool, "other")
    async with pool.acquire() as conn:
        created_at = await conn.fetchval(
            """INSERT INTO notification_rules (workspace_id, name) VALUES ($1, 'all')
               RETURNING created_at""",
            workspace_id,
        )
        earlier = created_at - timedelta(seconds=1)
        relevant = [
            BusEvent(scan_failed(workspace_id), 1, earlier),
            BusEvent(scan_failed(other_id), 2, created_at),
            BusEvent(cancelled(workspace_id, uuid4()), 3, created_at),
        ]
        ignored = [
            BusEvent(cancelled(workspace_id, uuid4()), 4, earlier),
            BusEvent(cancelled(other_id, uuid4()), 5, created_at),
        ]

        assert await NotificationSink().select_relevant(conn, [*relevant, *ignored]) == relevant


@pytest.mark.slow
async def test_cancelling_a_large_run_creates_one_digest_per_recipient(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    for name in ("ann", "ben"):
        await add_key(pool, settings, workspace_id, name)
    await save_rule(pool, workspace_id, EventFilter())
    run_id = uuid4()

    for _ in range(100):
        await notify(pool, [cancelled(workspace_id, run_id) for _ in range(100)])

    for name in ("ann", "ben"):
        (digest,) = await read_inbox(pool, name)
        assert (digest["is_digest"], digest["events"], digest["run_id"]) == (True, 10_000, run_id)
        assert len(digest["event_ids"]) == MAX_DIGEST_IDS


@pytest.mark.core
async def test_large_audience_is_notified_once_across_chunks(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notification_service, "MAX_ROWS_PER_BATCH", 100)
    other = await insert_workspace(pool, "other")
    await pool.execute(
        "INSERT INTO api_keys (workspace_id, name, prefix, digest, permissions)"
        " SELECT w, 'n' || n, left(md5(w || '/' || n), 20), sha256((w || '/' || n)::bytea), '{*}'"
        " FROM unnest($1::uuid[]) w, generate_series(1, 250) n",
        [workspace_id, other],
    )
    run_id = uuid4()

    await notify(pool, [*(scan_failed(workspace_id, run_id) for _ in range(7)), scan_failed(other)])
    await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(30)])

    rows = await pool.fetch(
        "SELECT workspace_id, sum(events)::int AS events, count(*) FILTER (WHERE is_digest) AS digests"
        " FROM notifications GROUP BY workspace_id, recipient"
    )
    found = [(row["workspace_id"], row["events"], row["digests"]) for row in rows]
    assert sorted(found) == sorted([*[(workspace_id, 37, 1)] * 250, *[(other, 1, 0)] * 250])


class CountingSink(NotificationSink):
    """A sink that counts the events in each transaction."""

    def __init__(self) -> None:
        self.events = Counter[int]()

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.events[await conn.fetchval("SELECT txid_current()")] += len(events)
        await super().handle(conn, events)


@pytest.mark.parametrize("is_healing", [False, True])
@pytest.mark.slow
async def test_lane_transaction_respects_the_row_limit(
    pool: Pool,
    redis: Redis,
    settings: Settings,
    workspace_id: UUID,
    monkeypatch: pytest.MonkeyPatch,
    is_healing: bool,
) -> None:
    monkeypatch.setattr(notification_service, "MAX_ROWS_PER_BATCH", 50)
    await pool.execute("INSERT INTO lane_checkpoints (lane) VALUES ('notifications')")
    await pool.execute(
        "INSERT INTO api_keys (workspace_id, name, prefix, digest, permissions)"
        " SELECT $1, 'n' || n, left(md5(n::text), 20), sha256(n::text::bytea), '{*}'"
        " FROM generate_series(1, 10) n",
        workspace_id,
    )
    await produce(pool, [scan_failed(workspace_id) for _ in range(150)])
    async with running(relay(settings)):
        await until(lambda: are_published(pool))
    if is_healing:
        await redis.xtrim(names.EVENT_STREAM, maxlen=1, approximate=False)
    sink = CountingSink()

    async def all_are_notified() -> bool:
        return bool(await pool.fetchval("SELECT count(*) = 1500 FROM notifications"))

    with quick_lanes(monkeypatch):
        async with running(lane(settings, sink)):
            await until(all_are_notified)

    assert max(sink.events.values()) <= 50 / 10
    assert sink.events.total() == 150
    distinct = "SELECT count(DISTINCT (recipient, event_ids)) FROM notifications"
    assert await pool.fetchval(distinct) == 1_500


def test_bulk_events_count_as_one_row_per_recipient(workspace_id: UUID) -> None:
    run_id, sizes = uuid4(), {workspace_id: 100}
    bulk = [BusEvent(cancelled(workspace_id, run_id), n, datetime.now(UTC)) for n in range(500)]
    individual = [BusEvent(scan_failed(workspace_id), n, datetime.now(UTC)) for n in range(500)]

    assert count_within_row_limit(bulk, sizes, 100) == 500
    assert count_within_row_limit(individual, sizes, 1_000) == 10
    assert count_within_row_limit(individual, sizes, 1) == 1


async def test_key_beyond_the_recipient_limit_is_rejected(
    pool: Pool, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_keys, "MAX_RECIPIENTS", 2)
    for name in ("ann", "ben", "ann"):
        await add_key(pool, settings, workspace_id, name)
    await add_key(pool, settings, workspace_id, "host", ["worker:join"])

    with pytest.raises(Conflict) as refused:
        await add_key(pool, settings, workspace_id, "cat")

    assert refused.value.code == "key.too_many_recipients"


async def test_each_run_has_its_own_digest_with_its_highest_severity(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    await save_rule(pool, workspace_id, EventFilter(types=("vulnerability.*",), min_severity="low"))
    runs = (uuid4(), uuid4())
    for run_id in runs:
        await notify(pool, [detected(workspace_id, run_id, "low") for _ in range(DIGEST_THRESHOLD + 5)])
    await notify(pool, [detected(workspace_id, runs[0], "high"), detected(workspace_id, runs[1], "medium")])

    digests = [row for row in await read_inbox(pool, "ann") if row["is_digest"]]
    assert [(row["run_id"], row["events"], row["severity"]) for row in digests] == [
        (runs[0], 6, "high"),
        (runs[1], 6, "medium"),
    ]


async def test_digest_lists_its_findings_and_leaves_critical_ones_alone(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    run_id = uuid4()
    await notify(pool, [detected(workspace_id, run_id, "medium") for _ in range(2 * DIGEST_THRESHOLD)])
    high = detected(workspace_id, run_id, "high")
    await notify(pool, [*(detected(workspace_id, run_id, "critical") for _ in range(30)), high])

    rows = await read_inbox(pool, "ann")
    assert [row["events"] for row in rows if row["severity"] == "critical"] == [1] * 30
    [digest] = [row for row in rows if row["is_digest"]]
    assert [entry["severity"] for entry in digest["entries"]] == ["high", *["medium"] * 14]
    assert (digest["events"], digest["entries"][0]["subject"]) == (DIGEST_THRESHOLD + 1, high.subject)


async def test_digest_becomes_unread_when_it_grows(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    run_id = uuid4()

    await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(15)])
    await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(15)])
    await pool.execute("UPDATE notifications SET read_at = clock_timestamp()")
    before = (await read_inbox(pool, "ann"))[-1]["seq"]
    await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(70)])
    await notify(pool, [scan_failed(workspace_id, uuid4())])

    rows = await read_inbox(pool, "ann")
    assert [row["events"] for row in rows] == [1] * DIGEST_THRESHOLD + [80, 1]
    assert [row["read_at"] is None for row in rows[-3:]] == [False, True, True]
    assert rows[DIGEST_THRESHOLD]["seq"] > before


async def test_digest_closes_after_an_idle_minute(pool: Pool, settings: Settings, workspace_id: UUID) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    run_id = uuid4()
    await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(30)])
    await pool.execute(
        "UPDATE notifications SET created_at = created_at - interval '2 minutes',"
        " updated_at = updated_at - interval '2 minutes'"
    )

    await notify(pool, [scan_failed(workspace_id, run_id)])

    assert [row["events"] for row in await read_inbox(pool, "ann")][-2:] == [10, 1]


async def test_mute_suppresses_notifications_until_it_expires(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    async with pool.acquire() as conn, conn.transaction():
        mute = Mute(filter=EventFilter(types=("target.*",)))
        await rules.create_mute(conn, workspace_id, mute, timedelta(hours=1), AuditContext())

    await notify(pool, [scan_failed(workspace_id)])
    assert await read_inbox(pool, "ann") == []
    await pool.execute("UPDATE notification_mutes SET until = clock_timestamp()")
    await notify(pool, [scan_failed(workspace_id)])

    assert len(await read_inbox(pool, "ann")) == 1


async def test_event_of_a_deleted_workspace_creates_no_notification(pool: Pool, workspace_id: UUID) -> None:
    await notify(pool, [scan_failed(uuid4()), scan_failed(workspace_id)])

    assert await pool.fetchval("SELECT count(*) FROM notifications") == 0


async def test_retention_prunes_old_notifications_and_expired_mutes(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    await notify(pool, [scan_failed(workspace_id), scan_failed(workspace_id)])
    await pool.execute(
        "UPDATE notifications SET updated_at = updated_at - interval '31 days'"
        " WHERE id = (SELECT id FROM notifications ORDER BY id LIMIT 1)"
    )
    await pool.execute(
        "INSERT INTO notification_mutes (workspace_id, rule, until)"
        " VALUES ($1, 'default', now() - interval '2 days'), ($1, 'default', now())",
        workspace_id,
    )

    async with pool.acquire() as conn:
        selected = [
            rule for rule in retention.build_prune_rules(Retention()) if rule.table.startswith("notification")
        ]
        pruned = {rule.table: await retention.prune_rows(conn, rule, 100) for rule in selected}

    assert pruned == {"notifications": 1, "notification_mutes": 1}


async def test_digest_lookup_uses_its_index(pool: Pool, settings: Settings, workspace_id: UUID) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    await pool.execute(
        "INSERT INTO notifications (workspace_id, recipient, type, severity, subject, data, digest_key,"
        " is_digest, events, event_ids, occurred_at)"
        " SELECT $1, 'ann', 'job.failed', 'medium', 'job/1', '{}', 'k' || n, false, 1, '{}', now()"
        " FROM generate_series(1, 5000) n",
        workspace_id,
    )
    await pool.execute("ANALYZE notifications")

    rows = await pool.fetch(
        f"EXPLAIN (COSTS OFF) {notification_service._DIGEST_STATE}",
        [workspace_id], ["ann"], ["k1"], [timedelta(minutes=1)], timedelta(minutes=1), 20, timedelta(hours=1),
    )  # fmt: skip

    plan = "\n".join(row[0] for row in rows)
    assert "notifications_by_digest_key" in plan
    assert "Seq Scan on notifications" not in plan


async def test_scope_and_unread_count_cover_the_whole_inbox(pool: Pool, workspace_id: UUID) -> None:
    target_id = await insert_target(pool, workspace_id, "domain", "shop.test")
    await pool.execute(
        """INSERT INTO notifications (workspace_id, recipient, type, severity, subject, data, digest_key,
                                      is_digest, events, event_ids, occurred_at)
           SELECT $1, 'ann', 'target.scan.failed', 'medium', 'target/' || n,
                  CASE WHEN n IN (1, 2, 9000) THEN $2::jsonb ELSE '{}' END, '', false, 1, '{}', now()
           FROM generate_series(1, 10001) n""",
        workspace_id,
        {"target_id": str(target_id)},
    )

    async with pool.acquire() as conn, conn.transaction():
        inbox = (conn, workspace_id, "ann")
        read = partial(
            notification_service.list_inbox, *inbox, Scope(targets=["shop.test"]), only_unread=False
        )
        first = await read(PageRequest(2))
        last = await read(PageRequest(2, first.next))
        assert await notification_service.count_unread(*inbox) == 10_001

    assert [each.subject for each in first.items + last.items] == ["target/9000", "target/2", "target/1"]
    assert last.next is None


async def save_rule(pool: Pool, workspace_id: UUID, event_filter: EventFilter) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await rules.save_rule(conn, workspace_id, RoutingRule("all", event_filter), AuditContext())
