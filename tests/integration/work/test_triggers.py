"""Tasks that run on a schedule or for events."""

import json
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest

from lanes.sinks.integrations import IntegrationsSink
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.filters import EventFacts
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.work import triggers
from runlane.work.applications import mark_stopped, register_kinds
from runlane.work.registry import load_kinds
from runlane_sdk import (
    Payload,
    WorkKind,
    task,
)
from runlane_sdk.events import VulnerabilityDetected, WorkItemFailed
from tests.support.bus.event_bus import lane, produce, relay, running
from tests.support.waiting import until
from tests.support.work.work_queue_harness import (
    KIND,
    QueueHarness,
    another_workspace,
)

pytestmark = pytest.mark.integration


@task(on="vulnerability.detected")
def notify(event: VulnerabilityDetected) -> None: ...


@task(on="work_item.failed", workspace="other")
def escalate(event: WorkItemFailed) -> None: ...


async def deploy(pool: Pool, worker: str, name: str = "report", **options: Any) -> None:
    async with pool.acquire() as conn:
        await register_kinds(conn, [WorkKind(name=name, **options, payload=Payload)], worker)
        await mark_stopped(conn, worker)


async def tick(pool: Pool, now: str) -> int:
    async with pool.acquire() as conn, conn.transaction():
        return await triggers.enqueue_scheduled(conn, datetime.fromisoformat(f"2020-01-{now}Z"))


async def test_schedule_fires_once_per_time_without_overlap_or_backlog(
    pool: Pool, workspace_id: UUID
) -> None:
    await another_workspace(pool)
    queue = QueueHarness(pool, workspace_id)
    await deploy(pool, "w1", cron="0 6 * * *", time_zone="Europe/Berlin")
    await pool.execute("UPDATE work_kinds SET triggered_since = '2020-01-01Z'")
    await deploy(pool, "w2", cron="0 6 * * *", time_zone="Europe/Berlin")

    assert [await tick(pool, now) for now in ("01T04:59", "01T05:00", "02T05:00")] == [0, 1, 0]
    await queue.cancel(await pool.fetchval("SELECT id FROM work_items"))
    assert [await tick(pool, now) for now in ("01T05:01", "09T12:00")] == [0, 1]

    keys = await pool.fetchval("SELECT array_agg(key ORDER BY id) FROM work_items")
    assert keys == ["cron/report/2020-01-01T05:00Z", "cron/report/2020-01-09T05:00Z"]
    latest = await pool.fetchval("SELECT provenance FROM work_item_details ORDER BY item_id DESC LIMIT 1")
    assert latest == {"scheduled_at": "2020-01-09T06:00:00+01:00"}


async def test_latest_item_of_each_workspace_overruns_once_a_second_time_has_passed(
    pool: Pool, workspace_id: UUID
) -> None:
    async def find_after(hours: int) -> set[UUID]:
        await pool.execute("UPDATE work_items SET created_at = now() - $1::interval", timedelta(hours=hours))
        async with pool.acquire() as conn:
            return set(await triggers.find_overrunning(conn))

    other = await another_workspace(pool)
    await deploy(pool, "w1", cron="@hourly", workspace="*")
    await pool.execute("UPDATE work_kinds SET triggered_since = '2020-01-01Z'")
    await tick(pool, "01T05:00")
    items = dict(map(tuple, await pool.fetch("SELECT workspace_id, id FROM work_items")))

    assert await find_after(1) == set()
    assert await find_after(2) == {items[workspace_id], items[other.workspace_id]}
    await QueueHarness(pool, workspace_id).cancel(items.pop(workspace_id))
    assert await find_after(2) == set(items.values())
    assert await tick(pool, "01T09:00") == 1
    assert len(await find_after(2)) == 2


@pytest.mark.parametrize(
    ("change", "count"), [({}, 0), ({"name": "renamed"}, 0), ({"cron": "@daily", "workspace": "*"}, 2)]
)
async def test_schedule_follows_the_latest_code(
    pool: Pool, workspace_id: UUID, change: dict[str, str], count: int
) -> None:
    await another_workspace(pool)
    await deploy(pool, "w1", cron="@daily")
    await pool.execute("UPDATE work_kinds SET triggered_since = '2020-01-01Z'")

    await deploy(pool, "w2", **change)

    assert await tick(pool, "03T00:00") == count


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"cron": "61 * * * *"}, "Invalid minute"),
        ({"cron": "@daily", "time_zone": "Mars"}, "Unknown time zone"),
        ({"on": ("finding.detected",)}, "Did you mean 'vulnerability.detected'"),
        ({"on": ("work_item.done",)}, "A task cannot receive"),
        ({"on": ("paid",)}, "emitted:NAME"),
        ({"on": ("emitted:Paid!",)}, "emitted:NAME"),
    ],
)
def test_impossible_trigger_is_refused(change: dict[str, object], message: str) -> None:
    with pytest.raises(Invalid, match=message):
        triggers.validate_trigger(notify.kind.spec.model_copy(update=change))


def detected(workspace_id: UUID) -> Envelope:
    leaf = EVENT_CATALOG.vulnerability.detected
    payload = leaf.payload(
        vulnerability_id=uuid4(), asset_id=uuid4(), check_id="git", severity="high", url=None
    )
    return envelope(leaf, payload, workspace_id=workspace_id, subject=f"vulnerability/{uuid4()}", ordinal=0)


def failed(workspace_id: UUID, kind: str) -> Envelope:
    leaf = EVENT_CATALOG.work_item.failed
    payload = leaf.payload(
        item_id=uuid4(),
        kind=kind,
        attempt=1,
        reason="",
        error_type=None,
        error_code=None,
        failures=0,
        epoch=0,
    )
    return envelope(leaf, payload, workspace_id=workspace_id, subject=f"work_item/{uuid4()}", ordinal=0)


@pytest.mark.breaks_invariants  # An event is published twice.
async def test_each_matching_event_becomes_one_item_in_its_workspace(
    settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    other = (await another_workspace(pool)).workspace_id
    wanted = [detected(workspace_id), detected(other), failed(other, KIND)]
    async with running(relay(settings)), running(lane(settings, IntegrationsSink())):
        await until(
            lambda: pool.fetchval("SELECT heartbeat_at FROM lane_checkpoints WHERE lane = 'integrations'")
        )
        await produce(pool, [detected(workspace_id)])
        async with pool.acquire() as conn:
            await register_kinds(conn, [notify.kind, escalate.kind])
        await produce(pool, [wanted[0], failed(workspace_id, KIND), failed(other, escalate.kind.name)])
        await produce(pool, wanted)
        await until(
            lambda: pool.fetchval("SELECT true FROM work_items WHERE label = $1", f"event/{wanted[2].id}")
        )

    rows = await pool.fetch(
        "SELECT workspace_id, payload FROM work_item_details ORDER BY 1, payload #> '{event,event_type}'"
    )
    assert [(row[0], UUID(row[1]["event"]["event_id"])) for row in rows] == [
        (each.workspace_id, each.id) for each in wanted
    ]
    event = vars(notify.kind.parse(json.dumps(rows[0]["payload"])))["arg_event"]
    assert (type(event), type(event.asset_id), event.severity) == (VulnerabilityDetected, UUID, "high")


async def start(pool: Pool, worker: str, **changes: object) -> None:
    """Register a live worker with a version of `notify`."""
    async with pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, [notify.kind.spec.model_copy(update=changes)], worker)


async def stop(pool: Pool, worker: str, ago: timedelta = timedelta(0)) -> None:
    await pool.execute(
        "UPDATE work_kinds SET live_until = now() - $2::interval WHERE worker = $1", worker, ago
    )


async def publish(pool: Pool, *envelopes: Envelope) -> int:
    """Hand events to the tasks, and return the number of items that have not been cancelled."""
    time = datetime.now(UTC) + timedelta(hours=1)
    async with pool.acquire() as conn, conn.transaction():
        await triggers.enqueue_for_events(
            conn, [triggers.TaskEvent(e, time, EventFacts.of(e)) for e in envelopes]
        )
    return int(await pool.fetchval("SELECT count(*) FROM work_items WHERE status <> 'cancelled'"))


BOTH = ("vulnerability.detected", "work_item.failed")


async def test_failure_of_a_task_starts_no_handler_only_where_that_task_handles_failures(
    pool: Pool, workspace_id: UUID
) -> None:
    other = (await another_workspace(pool)).workspace_id
    everywhere = escalate.kind.spec.model_copy(update={"name": "page", "workspace": "*"})
    async with pool.acquire() as conn:
        await register_kinds(conn, [notify.kind, escalate.kind, everywhere])

    assert await publish(pool, failed(other, escalate.kind.name), failed(other, "page")) == 0
    assert await publish(pool, failed(workspace_id, escalate.kind.name)) == 1
    assert await publish(pool, failed(other, notify.kind.name)) == 3


@pytest.mark.parametrize("stopped", [(), ("new",), ("new", "old", "restarted")])
async def test_events_of_all_versions_start_one_item_each(
    pool: Pool, workspace_id: UUID, stopped: tuple[str, ...]
) -> None:
    await start(pool, "old")
    await start(pool, "new", on=BOTH)
    await start(pool, "restarted")
    for worker in stopped:
        await stop(pool, worker)

    assert await publish(pool, detected(workspace_id), failed(workspace_id, KIND)) == 2


async def test_rollback_ends_a_subscription_and_cancels_the_items_kept_for_its_return(
    pool: Pool, workspace_id: UUID
) -> None:
    await start(pool, "new", on=BOTH)
    await publish(pool, failed(workspace_id, KIND))
    await pool.execute("UPDATE work_items SET created_at = now() - interval '1 hour'")
    await stop(pool, "new", timedelta(minutes=11))
    assert await publish(pool, detected(workspace_id), failed(workspace_id, KIND)) == 3

    await start(pool, "old")

    assert await publish(pool, failed(workspace_id, KIND)) == 2


async def test_every_chunk_of_events_is_enqueued_and_cancelled_by_a_rollback(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.triggers.MAX_ITEMS", 2)
    monkeypatch.setattr("runlane.work.applications.CHUNK_SIZE", 2)
    await start(pool, "new", on=BOTH)
    await stop(pool, "new", timedelta(minutes=11))
    assert await publish(pool, *(failed(workspace_id, KIND) for _ in range(5))) == 5

    await start(pool, "old")

    assert await publish(pool, failed(workspace_id, KIND)) == 0


async def test_schedules_of_all_live_versions_apply(pool: Pool, workspace_id: UUID) -> None:
    for worker, cron in (("old", None), ("new", "0 6 * * *"), ("newer", "0 6,7 * * *"), ("restarted", None)):
        await start(pool, worker, cron=cron, on=())
    await pool.execute(
        "UPDATE work_kinds SET triggered_since = '2020-01-01Z' WHERE triggered_since > '2021-01-01Z'"
    )
    counts = []
    for now in ("01T06:00", "01T07:00", "02T06:00", "02T07:00"):
        counts.append(await tick(pool, now))
        await QueueHarness(pool, workspace_id).cancel(
            *await pool.fetchval("SELECT array_agg(id) FROM work_items")
        )
        if now == "01T07:00":
            await stop(pool, "newer")

    assert counts == [1, 1, 1, 0]


async def test_restart_of_an_old_worker_changes_no_option(pool: Pool) -> None:
    old = {"rate": "100/hour", "concurrency": 5}
    await start(pool, "old", **old)
    await start(pool, "new", queue="urgent", priority=9, concurrency=1, rate="1/second", max_attempts=1)
    await stop(pool, "old")
    await start(pool, "restarted", **old)

    async with pool.acquire() as conn:
        kind = (await load_kinds(conn, uuid4()))[notify.kind.name]
    options = kind.queue, kind.priority, kind.concurrency, kind.rate, kind.max_attempts
    assert options == ("urgent", 9, 1, "100/hour", 1)
