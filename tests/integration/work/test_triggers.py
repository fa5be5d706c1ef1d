"""Tasks that run on a schedule or for events."""

import json
from datetime import datetime
from typing import Any
from uuid import UUID, uuid4

import pytest

from lanes.sinks.integrations import IntegrationsSink
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.settings import Settings
from runlane.work import triggers
from runlane.work.applications import mark_stopped, register_kinds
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


async def deploy(pool: Pool, worker: str, **options: Any) -> None:
    async with pool.acquire() as conn:
        await register_kinds(conn, [WorkKind(**{"name": "report"} | options, payload=Payload)], worker)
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
        ({"on": ("finding.new",)}, "vulnerability.detected"),
        ({"on": ("work_item.done",)}, "Use one of"),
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
            lambda: pool.fetchval("SELECT true FROM work_items WHERE source = $1", f"event/{wanted[2].id}")
        )

    rows = await pool.fetch(
        "SELECT workspace_id, payload FROM work_item_details ORDER BY 1, payload #> '{event,event_type}'"
    )
    assert [(row[0], UUID(row[1]["event"]["event_id"])) for row in rows] == [
        (each.workspace_id, each.id) for each in wanted
    ]
    event = vars(notify.kind.parse(json.dumps(rows[0]["payload"])))["arg_event"]
    assert (type(event), type(event.asset_id), event.severity) == (VulnerabilityDetected, UUID, "high")
