"""The notifications lane: rows for those who are told, digests instead of floods, nothing twice."""

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest
import structlog.testing
from redis.asyncio import Redis

from lanes.consumer import base
from lanes.sinks.notifications import NotificationSink
from runlane.bus.audit import AuditContext
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.db.connection import Connection, Pool
from runlane.events import EVENT_CATALOG, BusEvent, Severity, envelope
from runlane.events.digests import DIGEST_THRESHOLD
from runlane.events.payloads import inventory
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.notifications import rules
from runlane.notifications import service as notification_service
from runlane.notifications.model import MAX_DIGEST_IDS, MuteScope, count_within_row_limit
from runlane.notifications.rules import NewMute, NewRule
from runlane.settings import Settings
from runlane.workspaces import api_keys
from tests.support.bus.delivery_harness import detected
from tests.support.bus.event_bus import are_published, lane, produce, quick_lanes, relay, running
from tests.support.bus.inboxes import add_key, cancelled, failed, inbox, tell
from tests.support.factories import insert_workspace
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.mark.each_redis
async def test_events_reach_those_who_may_read_them_once_each_though_the_lane_is_killed(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=50))
    await add_key(pool, settings, workspace_id, "ann")
    await add_key(pool, settings, workspace_id, "ben", ["jobs:read", "notifications:read"])
    await add_key(pool, settings, workspace_id, "host", ["worker:join"])
    events = [failed(workspace_id) for _ in range(120)]

    async def is_told(count: int) -> bool:
        return len(await inbox(pool, "ann")) >= count

    with structlog.testing.capture_logs():
        async with running(relay(settings)), running(lane(settings, NotificationSink())) as driving:
            await until(lambda: pool.fetchval("SELECT 1 FROM lane_checkpoints WHERE lane = 'notifications'"))
            for start in range(0, 120, 40):
                await produce(pool, events[start : start + 40])
                await until(lambda start=start: is_told(start + 10))  # type: ignore[misc]  # bound now
                await driving.restart()
            await until(lambda: is_told(120))
            await until(lambda: are_published(pool))

    rows = await inbox(pool, "ann")
    assert [row["event_ids"] for row in rows] == [[event.id] for event in events]
    assert len(await inbox(pool, "ben")) == 120
    assert await inbox(pool, "host") == []
    assert rows[0]["severity"] == "medium"
    told = await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'notification.created'")
    assert told == 240


@pytest.mark.slow
async def test_cancel_of_a_large_run_makes_one_digest_for_each_recipient(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    for name in ("ann", "ben"):
        await add_key(pool, settings, workspace_id, name)
    await save(pool, NewRule(workspace_id, "all", [], Severity.INFO))
    run_id = uuid4()

    for _ in range(100):
        await tell(pool, [cancelled(workspace_id, run_id) for _ in range(100)])

    for name in ("ann", "ben"):
        (digest,) = await inbox(pool, name)
        assert (digest["is_digest"], digest["events"], digest["run_id"]) == (True, 10_000, run_id)
        assert len(digest["event_ids"]) == MAX_DIGEST_IDS


async def test_all_of_a_large_audience_are_told_once_in_portions(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notification_service, "MAX_ROWS_PER_BATCH", 100)
    other = await insert_workspace(pool, "other")
    await pool.execute(
        "INSERT INTO api_keys (workspace_id, name, prefix, digest, scopes)"
        " SELECT w, 'n' || n, left(md5(w || '/' || n), 20), sha256((w || '/' || n)::bytea), '{*}'"
        " FROM unnest($1::uuid[]) w, generate_series(1, 250) n",
        [workspace_id, other],
    )
    run_id = uuid4()

    await tell(pool, [*(failed(workspace_id, run_id) for _ in range(7)), failed(other)])
    await tell(pool, [failed(workspace_id, run_id) for _ in range(30)])

    rows = await pool.fetch(
        "SELECT workspace_id, sum(events)::int AS events, count(*) FILTER (WHERE is_digest) AS digests"
        " FROM notifications GROUP BY workspace_id, recipient"
    )
    found = [(row["workspace_id"], row["events"], row["digests"]) for row in rows]
    assert sorted(found) == sorted([*[(workspace_id, 37, 1)] * 250, *[(other, 1, 0)] * 250])


class Counting(NotificationSink):
    """Counts the events of each transaction."""

    def __init__(self) -> None:
        self.events = Counter[int]()

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.events[await conn.fetchval("SELECT txid_current()")] += len(events)
        await super().handle(conn, events)


@pytest.mark.parametrize("is_healing", [False, True])
@pytest.mark.slow
async def test_turn_of_the_lane_writes_no_more_than_one_portion_however_many_are_told(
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
        "INSERT INTO api_keys (workspace_id, name, prefix, digest, scopes)"
        " SELECT $1, 'n' || n, left(md5(n::text), 20), sha256(n::text::bytea), '{*}'"
        " FROM generate_series(1, 10) n",
        workspace_id,
    )
    await produce(pool, [failed(workspace_id) for _ in range(150)])
    async with running(relay(settings)):
        await until(lambda: are_published(pool))
    if is_healing:
        await redis.xtrim(names.EVENT_STREAM, maxlen=1, approximate=False)
    sink = Counting()

    async def all_are_told() -> bool:
        return bool(await pool.fetchval("SELECT count(*) = 1500 FROM notifications"))

    with quick_lanes(monkeypatch):
        async with running(lane(settings, sink)):
            await until(all_are_told)

    assert max(sink.events.values()) <= 50 / 10
    assert sink.events.total() == 150
    told = "SELECT count(DISTINCT (recipient, event_ids)) FROM notifications"
    assert await pool.fetchval(told) == 1_500


def test_what_one_act_has_set_off_fits_one_turn_whatever_it_is_told_of(workspace_id: UUID) -> None:
    run_id, sizes = uuid4(), {workspace_id: 100}
    caused = [BusEvent(cancelled(workspace_id, run_id), n, datetime.now(UTC)) for n in range(500)]
    alone = [BusEvent(failed(workspace_id), n, datetime.now(UTC)) for n in range(500)]

    assert count_within_row_limit(caused, sizes, 100) == 500
    assert count_within_row_limit(alone, sizes, 1_000) == 10
    assert count_within_row_limit(alone, sizes, 1) == 1


async def test_key_of_one_more_name_than_may_be_told_of_events_is_refused(
    pool: Pool, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_keys, "MAX_RECIPIENTS", 2)
    for name in ("ann", "ben", "ann"):
        await add_key(pool, settings, workspace_id, name)
    await add_key(pool, settings, workspace_id, "host", ["worker:join"])

    with pytest.raises(Conflict) as refused:
        await add_key(pool, settings, workspace_id, "cat")

    assert refused.value.code == "key.too_many_recipients"


async def test_digests_of_findings_are_of_one_run_each_and_as_loud_as_their_loudest(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    await save(pool, NewRule(workspace_id, "all", ["vulnerability"], Severity.LOW))
    runs = (uuid4(), uuid4())
    for run_id in runs:
        await tell(pool, [detected(workspace_id, run_id, "low") for _ in range(DIGEST_THRESHOLD + 5)])
    await tell(pool, [detected(workspace_id, runs[0], "critical"), detected(workspace_id, runs[1], "medium")])

    digests = [row for row in await inbox(pool, "ann") if row["is_digest"]]
    assert [(row["run_id"], row["events"], row["severity"]) for row in digests] == [
        (runs[0], 6, "critical"),
        (runs[1], 6, "medium"),
    ]


async def test_what_exceeds_twenty_a_minute_goes_into_a_digest_that_is_unread_again_when_it_grows(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    run_id = uuid4()

    await tell(pool, [failed(workspace_id, run_id) for _ in range(15)])
    await tell(pool, [failed(workspace_id, run_id) for _ in range(15)])
    await pool.execute("UPDATE notifications SET read_at = clock_timestamp()")
    before = (await inbox(pool, "ann"))[-1]["seq"]
    await tell(pool, [failed(workspace_id, run_id) for _ in range(70)])
    await tell(pool, [failed(workspace_id, uuid4())])

    rows = await inbox(pool, "ann")
    assert [row["events"] for row in rows] == [1] * DIGEST_THRESHOLD + [80, 1]
    assert [row["read_at"] is None for row in rows[-3:]] == [False, True, True]
    assert rows[DIGEST_THRESHOLD]["seq"] > before


async def test_digest_that_nothing_joined_for_a_minute_takes_in_no_more(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    run_id = uuid4()
    await tell(pool, [failed(workspace_id, run_id) for _ in range(30)])
    await pool.execute(
        "UPDATE notifications SET created_at = created_at - interval '2 minutes',"
        " updated_at = updated_at - interval '2 minutes'"
    )

    await tell(pool, [failed(workspace_id, run_id)])

    assert [row["events"] for row in await inbox(pool, "ann")][-2:] == [10, 1]


async def test_rules_of_targets_and_groups_find_the_target_of_a_job_and_of_an_asset(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    for name in ("ann", "ben"):
        await add_key(pool, settings, workspace_id, name)
    target = await pool.fetchval(
        "INSERT INTO targets (workspace_id, kind, value, tags) VALUES ($1, 'domain', 'a.test', '{shop}')"
        " RETURNING id",
        workspace_id,
    )
    asset = await pool.fetchval(
        "INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)"
        " VALUES ($1, $2, 'a.test', now(), now()) RETURNING id",
        workspace_id,
        target,
    )
    await pool.execute(
        "INSERT INTO target_groups (workspace_id, name, tags) VALUES ($1, 'shops', '{shop}')", workspace_id
    )
    await save(pool, NewRule(workspace_id, "default", [], Severity.MEDIUM, enabled=False))
    of_target = NewRule(workspace_id, "one", ["vulnerability"], Severity.LOW, target, recipients=["ann"])
    await save(pool, of_target)
    of_group = NewRule(workspace_id, "shops", [], Severity.HIGH, group="shops", recipients=["ben"])
    await save(pool, of_group)
    found = inventory.VulnerabilityDetected(
        vulnerability_id=uuid4(), asset_id=asset, check_id="x", severity="high", url=None
    )
    subject = names.vulnerability_subject(found.vulnerability_id)
    event = envelope(EVENT_CATALOG.vulnerability.detected, found, workspace_id=workspace_id, subject=subject)

    await tell(pool, [event, failed(workspace_id)])

    assert [(row["type"], row["target_id"]) for row in await inbox(pool, "ann")] == [
        ("vulnerability.detected", target)
    ]
    assert len(await inbox(pool, "ben")) == 1


async def test_what_is_muted_is_told_to_nobody_until_the_mute_is_over(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    async with pool.acquire() as conn, conn.transaction():
        wanted = NewMute(workspace_id, MuteScope(type="job"), timedelta(hours=1))
        await rules.create_mute(conn, wanted, AuditContext())

    await tell(pool, [failed(workspace_id)])
    assert await inbox(pool, "ann") == []
    await pool.execute("UPDATE notification_mutes SET until = clock_timestamp()")
    await tell(pool, [failed(workspace_id)])

    assert len(await inbox(pool, "ann")) == 1


async def test_event_of_a_workspace_that_is_gone_is_told_to_nobody(pool: Pool, workspace_id: UUID) -> None:
    await tell(pool, [failed(uuid4()), failed(workspace_id)])

    assert await pool.fetchval("SELECT count(*) FROM notifications") == 0


async def test_old_notifications_and_mutes_that_are_over_are_pruned(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await add_key(pool, settings, workspace_id, "ann")
    await tell(pool, [failed(workspace_id), failed(workspace_id)])
    await pool.execute(
        "UPDATE notifications SET updated_at = updated_at - interval '31 days'"
        " WHERE id = (SELECT id FROM notifications ORDER BY id LIMIT 1)"
    )
    await pool.execute(
        "INSERT INTO notification_mutes (workspace_id, event_type, until)"
        " VALUES ($1, 'job', now() - interval '2 days'), ($1, 'job', now())",
        workspace_id,
    )

    async with pool.acquire() as conn:
        mine = [
            rule for rule in retention.build_prune_rules(Retention()) if rule.table.startswith("notification")
        ]
        pruned = {rule.table: await retention.prune_rows(conn, rule, 100) for rule in mine}

    assert pruned == {"notifications": 1, "notification_mutes": 1}


async def test_what_is_alike_is_found_by_its_index_among_many_that_are_not(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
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


async def save(pool: Pool, wanted: NewRule) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await rules.save_rule(conn, wanted, AuditContext())
