"""Webhooks receive every event of a burst, without delaying other workspaces."""

import asyncio
from collections.abc import Sequence
from uuid import UUID, uuid4

import orjson
import pytest

from lanes.sinks.integrations import IntegrationsSink
from lanes.tasks.backlogs import fan_out_events
from runlane.bus import outbox
from runlane.bus.audit import AuditContext
from runlane.core import names
from runlane.db.connection import Pool, open_pool
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.work import WorkItemDone, WorkItemEmitted
from runlane.integrations import fan_out
from runlane.integrations.replay import BackfillFilter, backfill
from runlane.settings import Settings
from tests.support.bus.delivery_harness import (
    UNREACHABLE_URL,
    DeliveryHarness,
    cancelled,
    detected,
    open_delivery_harness,
    respond_with,
)
from tests.support.bus.inboxes import sequence_events
from tests.support.bus.receivers import receiver
from tests.support.factories import insert_workspace
from tests.support.waiting import until

pytestmark = pytest.mark.integration

CHUNK_SIZE = 30


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fan_out, "CHUNK_SIZE", CHUNK_SIZE)


def emitted(workspace_id: UUID, number: int) -> Envelope:
    payload = WorkItemEmitted(
        item_id=uuid4(), kind="bill", attempt=1, name="invoice.created", data={"n": number}
    )
    subject = names.work_item_subject(payload.item_id)
    return envelope(EVENT_CATALOG.work_item.emitted, payload, workspace_id=workspace_id, subject=subject)


def burst(workspace_id: UUID, size: int) -> list[Envelope]:
    return [emitted(workspace_id, number) for number in range(size)]


async def consume(pool: Pool, events: Sequence[Envelope]) -> None:
    """Write events to the outbox and pass them to the integrations sink as one batch."""
    await sequence_events(pool)
    before = await pool.fetchval("SELECT last_seq FROM bus_state")
    await sequence_events(pool, events)
    async with pool.acquire() as conn, conn.transaction():
        batch, sink = (
            await outbox.read(conn, before + 1, before + len(events), len(events)),
            IntegrationsSink(),
        )
        await sink.handle(conn, [event for event in batch if sink.accepts(event.envelope.type)])


async def drain(pool: Pool) -> None:
    while await fan_out_events(pool):
        pass


async def test_webhook_receives_every_event_of_a_burst(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url, events=["work_item.emitted"])
        chat = await delivery_harness.add_chat(UNREACHABLE_URL)
        await consume(pool, burst(delivery_harness.workspace_id, 230))
        await drain(pool)
        while await delivery_harness.deliver(hook):
            pass

    numbers = [orjson.loads(request.body)["payload"]["data"]["n"] for request in server.received]
    assert sorted(numbers) == list(range(230))
    rows = await pool.fetch("SELECT events FROM deliveries WHERE integration_id = $1 ORDER BY sequence", chat)
    assert [row["events"] for row in rows] == [1] * 20 + [210]


async def test_webhook_receives_each_finding_of_a_run_and_each_event_of_a_bulk_action(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook, run_id = await delivery_harness.add_webhook(UNREACHABLE_URL), uuid4()

    await consume(pool, [detected(delivery_harness.workspace_id, run_id) for _ in range(25)])
    await consume(pool, [cancelled(delivery_harness.workspace_id, run_id, "run") for _ in range(25)])

    assert len(await delivery_harness.states(hook)) == 50


async def test_burst_does_not_hold_up_other_workspaces(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    loud = delivery_harness.workspace_id
    busy, quiet = await insert_workspace(pool, "busy"), await insert_workspace(pool, "quiet")
    for workspace_id in (*[loud] * 10, busy, quiet):
        await delivery_harness.add_webhook(UNREACHABLE_URL, workspace_id=workspace_id)

    async def count_deliveries() -> dict[UUID, int]:
        rows = await pool.fetch("SELECT workspace_id, count(*) FROM deliveries GROUP BY 1")
        return {row[0]: row[1] for row in rows}

    await consume(pool, [*burst(loud, 20), *burst(busy, 40), *burst(quiet, 1)])
    assert await count_deliveries() == {quiet: 1}
    await fan_out_events(pool)
    assert await count_deliveries() == {quiet: 1, loud: CHUNK_SIZE, busy: CHUNK_SIZE}
    await drain(pool)
    assert await count_deliveries() == {quiet: 1, loud: 200, busy: 40}


async def test_senders_of_one_workspace_cannot_take_all_connections(
    settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    quiet = await insert_workspace(pool, "quiet")
    async with (
        await open_pool(settings.database_system_url, size=2, name="senders") as small,
        open_delivery_harness(settings, small, workspace_id) as harness,
        receiver(respond_with(200)) as server,
    ):
        hooks = [await harness.add_webhook(server.url) for _ in range(4)]
        other = await harness.add_webhook(server.url, workspace_id=quiet)
        await harness.enqueue(cancelled(quiet))

        async with asyncio.TaskGroup() as senders, pool.acquire() as conn, conn.transaction():
            await conn.execute("SELECT FROM integrations WHERE workspace_id = $1 FOR UPDATE", workspace_id)
            for hook in hooks:
                senders.create_task(harness.deliver(hook))
            neighbor = senders.create_task(harness.deliver(other, owner=quiet))
            await until(neighbor.done)

    assert len(server.received) == 1


async def test_later_event_does_not_overtake_a_burst(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    events = burst(delivery_harness.workspace_id, CHUNK_SIZE + 2)
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url, is_ordered=True)
        await consume(pool, events[:-1])
        await consume(pool, events[-1:])
        while await delivery_harness.deliver(hook) or await fan_out_events(pool):
            pass

    assert [request.headers["webhook-id"] for request in server.received] == [str(e.id) for e in events]


async def test_new_webhook_gets_no_events_of_an_earlier_burst(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    await delivery_harness.add_webhook(UNREACHABLE_URL)
    await consume(pool, burst(delivery_harness.workspace_id, CHUNK_SIZE + 1))
    late = await delivery_harness.add_webhook(UNREACHABLE_URL)

    await drain(pool)

    assert await delivery_harness.states(late) == []


async def test_failing_chunk_is_kept_and_blocks_no_other(
    delivery_harness: DeliveryHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    await consume(pool, burst(delivery_harness.workspace_id, CHUNK_SIZE + 1))
    with monkeypatch.context() as patch:
        patch.setattr(fan_out, "enqueue_deliveries", lambda conn, _: conn.execute("SELECT 1 / 0"))
        assert not await fan_out_events(pool)

    await fan_out_events(pool)
    assert len(await delivery_harness.states(hook)) == 1
    await drain(pool)
    assert len(await delivery_harness.states(hook)) == CHUNK_SIZE + 1


async def test_routine_event_is_delivered_and_backfilled_only_on_request(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    payload = WorkItemDone(item_id=uuid4(), kind="bill", attempt=1, is_late=False)
    leaf, subject = EVENT_CATALOG.work_item.done, names.work_item_subject(payload.item_id)
    unfiltered = await delivery_harness.add_webhook(UNREACHABLE_URL)
    named = await delivery_harness.add_webhook(UNREACHABLE_URL, events=[leaf.name])
    await consume(
        pool, [envelope(leaf, payload, workspace_id=delivery_harness.workspace_id, subject=subject)]
    )
    late = await delivery_harness.add_webhook(UNREACHABLE_URL, events=[leaf.name])
    past = BackfillFilter(await pool.fetchval("SELECT now() - interval '1 hour'"))
    async with pool.acquire() as conn, conn.transaction():
        await backfill(conn, delivery_harness.ref(late), past, AuditContext())

    assert [len(await delivery_harness.states(hook)) for hook in (unfiltered, named, late)] == [0, 1, 1]
