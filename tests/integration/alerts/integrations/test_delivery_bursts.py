"""Webhooks receive every event of a burst, at a bounded cost to other workspaces."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from uuid import UUID, uuid4

import orjson
import pytest

from lanes.sinks.integrations import IntegrationsSink
from runlane.alerts.integrations.replay import BackfillFilter, backfill
from runlane.alerts.integrations.service import QUOTA
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.work import ApplicationEmitted, WorkItemDone
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.db.connection import Pool, open_pool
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

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def emitted(workspace_id: UUID, number: int, text: str = "") -> Envelope:
    payload = ApplicationEmitted(name="invoice.created", data={"n": number, "text": text})
    subject = names.application_subject(uuid4())
    return envelope(EVENT_CATALOG.application.emitted, payload, workspace_id=workspace_id, subject=subject)


def burst(workspace_id: UUID, size: int) -> list[Envelope]:
    return [emitted(workspace_id, number) for number in range(size)]


async def consume(pool: Pool, events: Sequence[Envelope]) -> list[int]:
    """Write events to the outbox and pass them to the integrations sink. Return the sizes of its batches."""
    await sequence_events(pool)
    before = await pool.fetchval("SELECT last_seq FROM bus_state")
    await sequence_events(pool, events)
    sink, sizes = IntegrationsSink(), []
    async with pool.acquire() as conn, conn.transaction():
        read = await outbox.read(conn, before + 1, before + len(events), len(events))
        remaining = [event for event in read if sink.accepts(event.envelope.type)]
        while remaining:
            size = await sink.get_batch_limit(conn, remaining)
            await sink.handle(conn, remaining[:size])
            del remaining[:size]
            sizes.append(size)
    return sizes


async def test_webhook_receives_every_event_of_a_burst(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url, events=["application.emitted"], is_ordered=True)
        chat = await delivery_harness.add_chat(UNREACHABLE_URL)
        await consume(pool, burst(delivery_harness.workspace_id, 230))
        while await delivery_harness.deliver(hook):
            pass

    numbers = [orjson.loads(request.body)["payload"]["data"]["n"] for request in server.received]
    assert numbers == list(range(230))
    rows = await pool.fetch("SELECT events FROM deliveries WHERE integration_id = $1 ORDER BY sequence", chat)
    assert [row["events"] for row in rows] == [1] * 20 + [210]


async def test_webhook_receives_each_finding_of_a_run_and_each_event_of_a_bulk_action(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook, run_id = await delivery_harness.add_webhook(UNREACHABLE_URL), uuid4()

    await consume(pool, [detected(delivery_harness.workspace_id, run_id) for _ in range(25)])
    await consume(pool, [cancelled(delivery_harness.workspace_id, run_id, "run") for _ in range(25)])

    assert len(await delivery_harness.states(hook)) == 50


async def test_quota_and_batch_size_bound_the_rows_of_a_burst(
    delivery_harness: DeliveryHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.alerts.integrations.service.QUOTA", replace(QUOTA, maximum=10))
    disabled, *active = [await delivery_harness.add_webhook(UNREACHABLE_URL) for _ in range(10)]
    await pool.execute(
        "UPDATE integrations SET status = 'disabled', disabled_reason = 'manual' WHERE id = $1", disabled
    )
    with pytest.raises(Conflict, match=r"integration quota of 10\."):
        await delivery_harness.add_webhook(UNREACHABLE_URL)

    assert await consume(pool, burst(delivery_harness.workspace_id, 230)) == [200, 30]
    assert await consume(pool, burst(await insert_workspace(pool, "without integrations"), 230)) == [230]

    assert await delivery_harness.states(disabled) == ["skipped/0/-"] * 230
    for hook in active:
        assert await delivery_harness.states(hook) == ["pending/0/-"] * 230


async def test_large_events_make_small_batches(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    events = [emitted(delivery_harness.workspace_id, number, "word " * 12_000) for number in range(35)]

    assert await consume(pool, events) == [33, 2]
    assert len(await delivery_harness.states(hook)) == 35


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
