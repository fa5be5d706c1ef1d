"""Backfills, results, notification rules and webhooks are managed without the command line."""

from datetime import UTC, datetime
from typing import Any

import pytest

from runlane.registry.automation import backfills
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.delivery_harness import cancelled, open_delivery_harness, respond_with
from tests.support.bus.receivers import receiver
from tests.support.console.client import MEMBER, ConsoleClient, links_of, select, signed_in, text_of
from tests.support.registry.triggers import save
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = pytest.mark.integration


async def test_backfill_takes_days_in_the_schedules_zone_and_its_runs_are_listed_with_them(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    await save(caller, "report", jobs={"gate": {"run": "approval"}})
    body = {"name": "Daily", "definition": "report", "cron": "30 0 * * *", "time_zone": "Asia/Tokyo"}
    path = f"/schedules/{(await caller.http.post('/v1/schedules', json=body)).json()['id']}"
    days = {"start": "2020-03-01", "end": "2020-03-03"}

    reversed_days = await console.submit(f"{path}/backfill", days | {"end": "2020-02-01"})
    queued = await console.submit(f"{path}/backfill", days)
    async with api.pool.acquire() as conn:
        await backfills.start_due_runs(conn)

    assert select(reversed_days, "#field-end[aria-invalid]")
    assert "A backfill has 3 runs left to start." in text_of(queued)
    assert await api.pool.fetchval("SELECT scheduled_at FROM job_histories") == datetime(
        2020, 2, 29, 15, 30, tzinfo=UTC
    )
    assert "For 2020-03-01 00:30 JST" in text_of(await console.open("/runs"))
    assert "Queued 0 runs. Skipped 3" in text_of(await console.submit(f"{path}/backfill", days))
    stopped = await console.submit(links_of(queued, "a[href$='/stop-backfill']")[0])
    assert "Skipped 2 runs." in text_of(stopped)
    assert not select(stopped, "a[href$='/stop-backfill']")


async def test_page_of_a_task_shows_even_a_falsy_result(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    queue = QueueHarness(api.pool, caller.workspace_id)
    (item_id,) = await queue.add(item(1))
    assert "Result" not in text_of(await console.open(f"/work-items/{item_id}"))
    (claim,) = await queue.claim(1)
    await queue.complete(claim.ref, result=0)

    assert "Result Copy 0" in text_of(await console.open(f"/work-items/{item_id}"))


async def test_mute_is_announced_only_in_its_workspace_and_while_it_lasts(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    async def list_announced(client: ConsoleClient) -> list[bool]:
        return ["are muted until" in text_of(await client.open(path)) for path in ("/", "/notifications")]

    assert select(await console.submit("/notifications/mutes/new"), "#field-rule[aria-invalid]")
    await console.submit("/notifications/mutes/new", {"hours": "2", "type": "workflow.run.failed"})

    (mute,) = (await caller.http.get("/v1/notifications/mutes")).json()["items"]
    lasts = datetime.fromisoformat(mute["until"]) - datetime.fromisoformat(mute["created_at"])
    assert (mute["types"], round(lasts.total_seconds() / 60)) == (["workflow.run.failed"], 120)
    assert await list_announced(console) == [True, True]
    async with api.caller("theirs") as theirs, signed_in(api, theirs.workspace_id, subject="eve") as other:
        assert await list_announced(other) == [False, False]
    await api.pool.execute("UPDATE notification_mutes SET until = now()")
    assert await list_announced(console) == [False, False]


async def test_rule_survives_its_edit_form_and_is_not_replaced_by_a_new_one(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    target_id = await api.add_target(caller)
    rule = {
        "name": "a&b c",
        "types": ["vulnerability.*"],
        "min_severity": "high",
        "scope": {"targets": [target_id]},
        "recipients": [MEMBER],
    }
    saved = (await caller.http.put("/v1/notifications/rules", json=rule)).raise_for_status().json()

    duplicate = await console.submit("/notifications/rules/new", {"name": "a&b c"})
    (editor,) = links_of(await console.open("/notifications/rules"), "a[href*='name=a']")
    edited = await console.submit(editor)

    assert select(duplicate, "#field-name[aria-invalid]")
    assert "Rule saved." in text_of(edited)
    stored = (await caller.http.get("/v1/notifications/rules")).json()["items"][-1]
    assert stored | {"updated_at": None} == saved | {"updated_at": None}


async def test_secret_headers_are_kept_replaced_or_removed_but_never_shown(
    api: ApiHarness, console: ConsoleClient
) -> None:
    async def edit(**values: str) -> tuple[int, list[Any]]:
        response = await console.submit(f"{path}/edit", values)
        assert "hunter2" not in response.text
        names = "SELECT name FROM integration_secrets WHERE name ^@ 'header.' ORDER BY name"
        return response.status_code, [row[0].removeprefix("header.") for row in await api.pool.fetch(names)]

    new = {"name": "w", "config_url": "https://example.com/", "secrets_headers": "A: hunter2\r\n\r\nB:x:y"}
    (path,) = links_of(await console.submit("/integrations/new/webhook", new), ".notice a")

    assert "Secret headers A, B" in text_of(await console.open(path))
    assert await edit(name="renamed") == (200, ["A", "B"])
    assert await edit(config_url="https://example.com/2") == (422, ["A", "B"])
    for bad in (
        "hunter2",
        "Host: hunter2",
        "C: hunter2\nc: 1",
        "C: hunter2\nC: 1",
        "C: hunter2ü",
        "a hunter2: 1",
    ):
        assert await edit(secrets_headers=bad) == (422, ["A", "B"]), bad
    assert await edit(config_url="https://example.com/2", secrets_headers="C: hunter2") == (200, ["C"])
    assert await edit(config_url="https://example.com/3", remove_headers="true") == (200, [])
    assert await edit(config_url="https://example.com/4") == (200, [])


async def test_retry_now_sends_a_waiting_delivery_but_not_one_in_flight(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    async with (
        receiver(respond_with(503, 204)) as endpoint,
        open_delivery_harness(api.settings, api.pool, caller.workspace_id) as harness,
    ):
        webhook_id = await harness.add_webhook(endpoint.url)
        await harness.enqueue(cancelled(caller.workspace_id))
        delivery_id = await api.pool.fetchval("SELECT id FROM deliveries")
        path = f"/integrations/deliveries/{delivery_id}"
        assert not select(await console.open(path), "a[href$='/retry']")
        await harness.deliver(webhook_id)
        await api.pool.execute("UPDATE deliveries SET due_at = now() + interval '1 hour', claimed_at = now()")
        await api.pool.execute("UPDATE integrations SET paused_until = now() + interval '1 hour'")
        (retry,) = links_of(await console.open(path), "a[href$='/retry']")

        assert "is being sent" in text_of(await console.submit(retry))
        await harness.deliver(webhook_id)
        assert await harness.states(webhook_id) == ["pending/1/503"]

        await api.pool.execute("UPDATE deliveries SET claimed_at = NULL")
        await console.submit(retry)
        await harness.deliver(webhook_id)
        assert await harness.states(webhook_id) == ["delivered/2/204"]


async def test_bulk_redelivery_sends_each_failed_event_once(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    async with (
        receiver(respond_with(200)) as endpoint,
        open_delivery_harness(api.settings, api.pool, caller.workspace_id) as harness,
    ):
        webhook_id = await harness.add_webhook(endpoint.url)
        await harness.enqueue(*(cancelled(caller.workspace_id) for _ in range(3)))
        await harness.deliver(webhook_id)
        await api.pool.execute("UPDATE deliveries SET state = 'failed', status = 500 WHERE sequence < 3")
        form = f"/integrations/{webhook_id}/redeliver"

        assert "This queues 2 events." in text_of(await console.open(form), ".plan")
        other = await console.submit(form, {"state": "delivered", "_preview": "true"})
        assert "This queues 1 event." in text_of(other, ".plan")
        assert "Queued 2 events." in text_of(await console.submit(form))
        await harness.deliver(webhook_id)
        assert "Queued 0 events." in text_of(await console.submit(form))
        assert sorted(await harness.states(webhook_id)) == ["delivered/1/200"] * 3 + ["failed/1/500"] * 2
