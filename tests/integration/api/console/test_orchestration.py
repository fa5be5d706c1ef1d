"""What the Workflows, Events and Workers pages, routes and commands show, and to whom."""

import asyncio
import json
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from lanes.tasks.triggers import start_triggered
from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core import names
from runlane.work import application_events
from runlane.work.applications import mark_stopped, register_kinds
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.cli import Terminal
from tests.support.console.client import ConsoleClient, links_of, signed_in, text_of
from tests.support.console.orders import PASSWORD, WORKER, Orders, place_order, seed_orders
from tests.support.console.seed import run_lanes
from tests.support.factories import INSERT_DEAD_LETTERS
from tests.support.registry.task_steps import KINDS, echo
from tests.support.registry.triggers import end_runs, save

pytestmark = pytest.mark.integration


@pytest_asyncio.fixture
async def orders(api: ApiHarness, caller: Caller) -> Orders:
    return await seed_orders(api, caller)


async def start_debounced(api: ApiHarness) -> None:
    await api.pool.execute("UPDATE pending_triggers SET queued_at = queued_at - interval '31 s'")
    await start_triggered(api.pool)


def list_reactions(*events: Any) -> list[tuple[str, str, str]]:
    return [(each["kind"], each["name"], each["status"]) for event in events for each in event["reactions"]]


async def test_run_lists_its_own_events_from_its_start_to_its_webhook(
    orders: Orders, console: ConsoleClient
) -> None:
    *own, first = (await orders.get(f"events?run={orders.run_id}"))["items"]

    assert first["event_id"] == orders.event_id
    assert [each["id"] for each in first["reactions"]] == [orders.run_id]
    everything = (await orders.get("events"))["items"]
    assert own == [each for each in everything if each["data"].get("run_id") == orders.run_id]
    assert list_reactions(*own) == [("delivery", "Warehouse", "delivered")]
    links = {f"/events/{orders.event_id}", f"/events?run={orders.run_id}", f"/runs/{orders.run_id}/workers"}
    assert links <= set(links_of(await console.open(f"/runs/{orders.run_id}")))
    assert '"specversion": "1.0"' in text_of(await console.open(f"/events/{orders.event_id}"))


async def test_event_is_found_by_its_whole_id(orders: Orders) -> None:
    (found,) = (await orders.get(f"events?type=application.*&search={orders.event_id.upper()}"))["items"]

    assert found["event_id"] == orders.event_id
    assert not (await orders.get(f"events?type=application.*&search={orders.event_id[-12:]}"))["items"]


async def test_run_lists_the_events_that_its_tasks_emit(api: ApiHarness, orders: Orders) -> None:
    started = await orders.caller.http.post(
        "/v1/runs", json={"definition": {"name": "t", "jobs": {"a": echo()}}}
    )
    item_id = uuid4()
    async with api.pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE jobs SET work_item_id = $1", item_id)
        for emitter, name in ((item_id, "own"), (uuid4(), "other")):
            payloads = [ApplicationEmitted(name=name, data={})]
            await application_events.publish(
                conn, orders.caller.workspace_id, names.work_item_subject(emitter), payloads
            )
    await run_lanes(api)

    found = await orders.get(f"events?run={started.json()['run_id']}&type=application.*")

    assert [each["data"]["name"] for each in found["items"]] == ["own"]
    await end_runs(api)


async def test_event_shows_that_its_run_waits_or_could_not_start(api: ApiHarness, orders: Orders) -> None:
    event_id = (await orders.caller.http.post("/v1/events", json={"name": "order.placed"})).json()["id"]
    await run_lanes(api)
    assert list_reactions(await orders.get(f"events/{event_id}")) == [("workflow", "checkout", "waiting")]

    await start_triggered(api.pool)

    assert list_reactions(await orders.get(f"events/{event_id}")) == [("run", "checkout", "failed")]
    workflow = (await orders.get("workflows"))["items"][0]
    assert workflow["statistics"].items() >= {"runs": 4, "open": 0, "failed": 1, "failure_rate": 0.25}.items()


async def test_shared_scan_belongs_to_each_event_in_its_scope_and_its_end_to_the_next_run(
    api: ApiHarness, caller: Caller
) -> None:
    await api.add_target(caller, "in.test")
    await save(caller, "first", on={"types": "target.created", "scope": {"hosts": ["*.in.test"]}})
    await save(caller, "second", on="workflow.run.completed")
    for name in ("outside.test", "a.in.test", "b.in.test"):
        await api.add_target(caller, name)
    await start_debounced(api)
    await end_runs(api)
    await start_debounced(api)
    await run_lanes(api)

    events = (await caller.http.get("/v1/events")).json()["items"]

    caused = [
        (event["data"].get("value", event["type"]), each["name"])
        for event in events
        for each in event["reactions"]
    ]
    assert caused == [("workflow.run.completed", "second"), ("b.in.test", "first"), ("a.in.test", "first")]


async def test_search_finds_words_but_no_masked_secret(orders: Orders, console: ConsoleClient) -> None:
    found = await orders.get('events?search=ORDER": "1007')
    assert [each["event_id"] for each in found["items"]] == [orders.event_id]
    for text in (PASSWORD, PASSWORD[:6], "laced", ".*(", "\\"):
        assert (await orders.get(f"events?search={text}"))["items"] == [], text
    for path in ("events", f"events/{orders.event_id}"):
        assert PASSWORD not in json.dumps(await orders.get(path)) + (await console.open(f"/{path}")).text


async def test_reactions_and_runs_need_their_own_permissions(
    api: ApiHarness, orders: Orders, console: ConsoleClient
) -> None:
    permissions = ["events:read", "workers:read"]
    await api.pool.execute("UPDATE permission_groups SET permissions = $1", permissions)
    async with api.caller_in(orders.caller.workspace_id, permissions, "reader") as reader:
        events = (await reader.http.get("/v1/events")).json()["items"]
        for path in (f"/events?run={orders.run_id}", "/workflows"):
            assert_problem(await reader.http.get(f"/v1{path}"), 403, "key.permission")
            assert (await console.http.get(path)).status_code == 403
    assert (await console.http.get(f"/runs/{orders.run_id}/workers")).status_code == 403

    assert not list_reactions(*events)
    assert events[0]["hidden_reactions"] == ["run", "workflow", "work_item", "delivery"]
    page = await console.open(f"/events/{orders.event_id}")
    assert "Nothing that you may read" in text_of(page)
    assert orders.run_id not in page.text
    assert "checkout/1007" not in (await console.open("/events")).text


async def test_other_workspace_sees_only_its_own_events_lag_and_dead_letters(
    api: ApiHarness, orders: Orders
) -> None:
    await api.pool.execute(INSERT_DEAD_LETTERS, orders.caller.workspace_id, "audit", "job.failed", 2)
    await api.pool.execute(
        "INSERT INTO lane_reports (lane, last_error, last_error_at) VALUES ('audit', 'Bad checkout', now())"
    )
    async with api.caller("theirs") as other, signed_in(api, other.workspace_id, "admins", "eve") as eve:
        for path in (f"events/{orders.event_id}", f"runs/{orders.run_id}/workers"):
            assert (await other.http.get(f"/v1/{path}")).status_code == 404
        for query in (f"run={orders.run_id}", "search=checkout", "actor=test", "audited=true"):
            assert (await other.http.get(f"/v1/events?{query}")).json()["items"] == []
        for path in ("/lanes", "/workflows", "/events"):
            assert "checkout" not in (await eve.open(path)).text + (await other.http.get(f"/v1{path}")).text
        theirs = (await other.http.get("/v1/lanes")).json()["items"]

    count = "SELECT count(*) FROM outbox WHERE workspace_id = $1"
    unpublished = await api.pool.fetchval(count, other.workspace_id)
    assert [(each["lag_events"], each["dead_letters"]) for each in theirs] == [(unpublished, 0)] * 2
    audit, projection = (await orders.get("lanes"))["items"]
    assert (audit["health"], audit["lag_events"], audit["dead_letters"]) == ("failing", 0, 2)
    assert projection["lag_events"] == await api.pool.fetchval(count, orders.caller.workspace_id)


async def test_only_an_online_worker_of_the_tasks_queue_can_run_a_step(
    api: ApiHarness, orders: Orders
) -> None:
    (step,) = (await orders.get(f"runs/{orders.run_id}/workers"))["items"]
    assert (step["step_id"], step["workers"], step["remedy"]) == ("ship", [WORKER], None)

    async with api.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "loader", ["shop"])
        await mark_stopped(conn, "loader")
        await mark_stopped(conn, WORKER)

    (step,) = (await orders.get(f"runs/{orders.run_id}/workers"))["items"]
    assert not step["workers"]
    assert "runlane worker queue" in step["remedy"]
    workers = (await orders.get("queue-workers"))["items"]
    assert [(each["status"], bool(each["tasks"])) for each in workers] == [
        ("online", False),
        ("offline", True),
    ]


async def test_only_a_worker_with_the_steps_version_can_run_it(api: ApiHarness, caller: Caller) -> None:
    async with api.pool.acquire() as conn, conn.transaction():
        for version in ("old", "new"):
            kinds = [each.spec.model_copy(update={"signature": version}) for each in KINDS]
            await register_kinds(conn, kinds, f"shop.{version}", ["shop"])
    steps = {"any": echo(), "old": echo() | {"signature": "old"}, "gone": echo() | {"signature": "gone"}}
    run = await caller.http.post("/v1/runs", json={"definition": {"name": "versions", "jobs": steps}})

    found = (await caller.http.get(f"/v1/runs/{run.json()['run_id']}/workers")).json()["items"]

    workers = {step["step_id"]: step["workers"] for step in found}
    assert workers == {"any": ["shop.new", "shop.old"], "old": ["shop.old"], "gone": []}
    (remedy,) = filter(None, (step["remedy"] for step in found))
    assert "the version of the code" in remedy


async def test_workflow_shows_its_graph_triggers_runs_and_changes(
    orders: Orders, console: ConsoleClient, terminal: Terminal
) -> None:
    await save(orders.caller, "checkout", on="emitted:order.paid", jobs={"sign": {"run": "approval"}})
    schedule = {"name": "daily", "cron": "0 2 * * *", "definition": "checkout"}
    (await orders.caller.http.post("/v1/schedules", json=schedule)).raise_for_status()
    path = f"/workflows/{orders.definition_id}"

    page = await console.open(path)

    assert "Runs 3 Last 7 days Open 0 Failure rate 0%" in text_of(page, ".stats")
    assert "sign" in text_of(page, ".graph")
    assert "Event emitted:order.paid Schedule daily" in text_of(page)
    assert {f"/runs/{orders.run_id}", f"{path}/start", f"{path}/versions/1"} <= set(links_of(page))
    assert "+- emitted:order.paid" in text_of(await console.open(f"{path}/versions/2"))
    shown = (await terminal.run("workflow", "show", "checkout")).out
    assert all(
        text in shown for text in ("emitted:order.paid, schedule daily", "sign\tapproval", orders.run_id)
    )


async def test_following_prints_each_matching_event_once_and_in_order(
    api: ApiHarness, orders: Orders, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    rounds = [[1, 2, 3], [], [4]]

    async def publish(numbers: list[int]) -> None:
        for number in numbers:
            await place_order(orders.caller, number)
        await run_lanes(api)

    def between_polls(_seconds: float) -> None:
        if not rounds:
            raise KeyboardInterrupt
        asyncio.run_coroutine_threadsafe(publish(rounds.pop(0)), loop).result()

    monkeypatch.setattr("runlane.cli.commands.events.sleep", between_polls)

    result = await terminal.run("events", "--type", "emitted:order.placed", "--limit", "1", "-f", "--json")

    printed = [json.loads(line)["data"]["data"]["order"] for line in result.out.splitlines()]
    assert printed == ["1008", "1", "2", "3", "4"]


async def test_emitted_event_is_shown_by_its_id(api: ApiHarness, terminal: Terminal) -> None:
    emitted = await terminal.run("event", "emit", "order.paid", '{"order": 7}')
    await run_lanes(api)

    assert '"order": 7' in (await terminal.run("event", "show", emitted.out.strip())).out
    assert "not JSON" in (await terminal.run("event", "emit", "order.paid", "order=7")).err
