"""Children with a key, unread values and the ways to start a run. Most tests also run in the fixture."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise
from random import Random
from typing import Any
from uuid import UUID

import pytest

from runlane.local.doctor.definitions import check_definitions
from runlane.registry.runs import concurrency, task_functions
from runlane.settings import Settings
from runlane.work.chains import MAX_EVENT_HOPS
from runlane.work.functions import CallContext
from tests.support.registry.account_cases import AccountCase
from tests.support.registry.manual_runs import Flow
from tests.support.registry.seeds import list_seeds
from tests.support.registry.shop_cases import ShopCase
from tests.support.registry.shops import CART, PAYMENT, ServerShop, Shop, call, undo
from tests.support.registry.task_steps import CLAIM, Runs, echo, fake_queue_worker, lanes
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items

pytestmark = pytest.mark.integration

ADA = {"customer": "ada"}
GATE = {"run": "approval"}
TWO_LOOPS: list[object] = [{}, None, {}, None]
"""What a repeating step returns in two loops of two iterations."""
_HAVE_ALL_ENDED = "SELECT every(closed_at IS NOT NULL) FROM job_histories"
_TIMES = "SELECT id::text, started_at, closed_at FROM job_histories"
SEEDS = [
    pytest.param(seed, marks=() if seed < 2 else pytest.mark.slow) for seed in list_seeds("SHOP_CASES", 30)
]


async def _list_ids(shop: Shop, name: str) -> list[UUID]:
    await shop.claim()
    return [run.id for run in await shop.list_runs() if run.name == name]


async def _read_arguments(shop: Shop, step_id: str) -> list[Any]:
    return sorted([await shop.engine.read_argument(task.id) for task in await shop.find(step_id)])


async def _list_alerts(server: ServerShop) -> list[str]:
    rows = await server.pool.fetch("SELECT data ->> 'reason' FROM outbox WHERE type = 'workflow.run.held'")
    return [row[0] for row in rows]


@pytest.mark.parametrize("seed", SEEDS)
async def test_orders_and_carts_keep_the_ledger(server: ServerShop, seed: int) -> None:
    await ShopCase(Random(seed), server).play()


@pytest.mark.parametrize("seed", SEEDS)
async def test_accounts_keep_their_balances(shop: Shop, seed: int) -> None:
    await AccountCase(Random(seed), shop).play()


async def test_outcome_of_a_child_is_recorded_where_it_ran(shop: Shop) -> None:
    await shop.save("parcel", {"jobs": {"ship": echo() | {"pivot": True}, "notify": echo("ship")}})
    jobs = {"charge": echo(), "refund": undo("charge"), "sent": call("parcel", "charge")}
    await shop.save("sale", {"jobs": jobs})
    sale = await shop.start("sale")
    await shop.do("charge")
    child = (await shop.do("ship", "crash")).run_id

    shown = await shop.get(sale)
    assert (shown["unknown_pivots"], str(shown["unsettled_child_id"])) == ([], str(child))
    refusal = await shop.post(sale, "steps/sent/settle", reason="Scanned", took_effect=True)
    assert (refusal["code"], str(child) in refusal["detail"]) == ("step.is_child", True)
    await shop.post(child, "steps/ship/settle", reason="Scanned", took_effect=True)
    assert (await shop.get(sale))["unsettled_child_id"] is None

    rerun = await shop.rerun(sale, failed=True)
    assert [task.step_id for task in await shop.claim()] == ["notify"]
    await shop.do("notify")
    assert await shop.read_statuses(rerun) == ["completed"]


async def test_parent_is_no_longer_past_a_pivot_that_had_no_effect(shop: Shop) -> None:
    await shop.save("parcel", {"jobs": {"ship": echo() | {"pivot": True}}})
    jobs = {"charge": echo(), "refund": undo("charge"), "sent": call("parcel", "charge")}
    await shop.save("sale", {"jobs": jobs})
    sale = await shop.start("sale")
    await shop.do("charge")
    child = (await shop.do("ship", "crash")).run_id
    await shop.claim()
    await shop.post(child, "steps/ship/settle", reason="On the shelf", took_effect=False)

    rerun = await shop.rerun(sale, failed=True)
    await shop.do("ship", "fail")
    await shop.do("refund")

    assert (await shop.get(rerun))["owed_undos"] == []


async def test_pivot_without_an_effect_frees_every_ancestor_and_stays_so(server: ServerShop) -> None:
    await server.save("parcel", {"jobs": {"ship": echo() | {"pivot": True}}})
    await server.save("box", {"jobs": {"inner": call("parcel")}})
    await server.save(
        "sale", {"jobs": {"charge": echo(), "refund": undo("charge"), "sent": call("box", "charge")}}
    )
    sale = await server.start("sale")
    await server.do("charge")
    child = (await server.do("ship", "crash")).run_id
    await server.claim()

    await server.post(child, "steps/ship/settle", reason="On the shelf", took_effect=False)

    assert (await server.get(sale))["held_undos"] == ["refund"]
    revoked = await server.post(child, "steps/ship/settle", reason="Gone", took_effect=True)
    assert revoked["code"] == "step.outcome_known"
    rerun = await server.rerun(sale, failed=True)
    await server.do("ship", "fail")
    await server.do("refund")
    assert (await server.get(rerun))["owed_undos"] == []


async def test_recorded_result_of_a_fan_out_is_corrected_by_its_job(server: ServerShop) -> None:
    async def record(result: str, job_id: object = None) -> Any:
        body = {"took_effect": True, "result": result, "job": job_id}
        return (await server.post(run, "steps/ship/settle", reason="Asked", **body)).get("code")

    ship = echo("items") | {"pivot": True, "for_each": "items"}
    notify = echo("ship") | {"arguments": {"value": "ship"}}
    await server.save("parcels", {"jobs": {"items": echo(), "ship": ship, "notify": notify}})
    run = await server.start("parcels")
    await server.do("items", result=[1, 2])
    for task in await server.find("ship"):
        await server.engine.finish(task.id, "crash", None)
    await server.claim()
    first, second = await server.pool.fetchval(
        "SELECT array_agg(id::text ORDER BY subject_id) FROM jobs WHERE step_id = 'ship'"
    )

    assert await record("A", first) is None
    assert await record("B") is None, "Only one outcome is still unknown."
    assert await record("C") == "step.outcome"
    assert await record("D", second) is None

    await server.rerun(run, failed=True)
    assert await _read_arguments(server, "notify") == [["A", "D"]]


async def test_child_that_was_compensated_past_its_pivot_runs_again_only_if_its_step_is_named(
    shop: Shop,
) -> None:
    ship = echo("charge") | {"pivot": True}
    jobs = {"charge": echo(), "refund": undo("charge"), "ship": ship, "mail": echo("ship")}
    await shop.save("parcel", {"jobs": jobs})
    await shop.save("box", {"jobs": {"inner": call("parcel")}})
    await shop.save("sale", {"jobs": {"sent": call("box")}})
    sale = await shop.start("sale")
    for step_id in ("charge", "ship"):
        await shop.do(step_id)
    await shop.rerun((await shop.do("mail", "fail")).run_id, from_step="refund")
    await shop.do("refund")

    refused = await shop.rerun(sale, failed=True)
    assert await shop.read_statuses(refused) == ["failed"]
    named = await shop.rerun(refused, failed=True, pivots=["sent"])
    for step_id in ("charge", "ship", "mail"):
        await shop.do(step_id)

    assert await shop.read_statuses(named) == ["completed"]


async def test_recorded_result_can_be_corrected_until_a_rerun_has_it(shop: Shop) -> None:
    notify = echo("ship") | {"arguments": {"value": "ship"}}
    await shop.save("parcel", {"jobs": {"ship": echo() | {"pivot": True}, "notify": notify}})
    run = await shop.start("parcel")
    await shop.do("ship", "crash")
    await shop.claim()

    async def record(run_id: UUID, result: str) -> Any:
        answer = await shop.post(run_id, "steps/ship/settle", reason="Asked", took_effect=True, result=result)
        return answer.get("code")

    assert [await record(run, each) for each in ("Parcel 1", "Parcel 7")] == [None, None]
    rerun = await shop.rerun(run, failed=True)
    assert await _read_arguments(shop, "notify") == ["Parcel 7"]
    await shop.do("notify", "fail")
    await shop.claim()
    assert [await record(each, "Parcel 8") for each in (run, rerun)] == [
        "run.has_successor",
        "step.outcome_known",
    ]


@pytest.mark.parametrize(
    ("step", "others", "is_refused"),
    [
        ({}, {"later": echo("paid")}, True),
        ({}, {"beside": echo()}, True),
        ({}, {}, False),
        ({"pivot": True}, {"later": echo("paid")}, False),
        (call("payment", keep_completed=True), {"later": echo("paid")}, False),
    ],
)
async def test_caller_of_a_saga_needs_a_plan(
    server: ServerShop, step: dict[str, Any], others: dict[str, Any], is_refused: bool
) -> None:
    definition = {
        "name": "trip",
        "inputs": PAYMENT["inputs"],
        "jobs": {"paid": call("payment") | step, **others},
    }

    response = await server.flow.runs.caller.http.put("/v1/definitions", json={"definition": definition})

    assert response.is_success != is_refused, response.text
    assert all(choice in response.text for choice in ("undo", "pivot", "keep_completed")) or not is_refused


async def test_saved_caller_still_starts_when_its_child_becomes_a_saga(
    server: ServerShop, settings: Settings
) -> None:
    trip = {"jobs": {"booked": call("hotel"), "later": echo("booked")}}
    await server.save("hotel", {"jobs": {"book": echo()}})
    await server.save("trip", trip)
    await server.save("hotel", {"jobs": {"book": echo(), "release": undo("book")}})

    saved = await server.flow.runs.caller.http.put(
        "/v1/definitions", json={"definition": {"name": "trip", **trip}}
    )

    assert "keep_completed" in saved.json()["warnings"][0]
    assert "keep_completed" in str(await check_definitions(settings))
    assert await server.read_statuses(await server.start("trip")) == ["running"]


async def test_child_waits_for_its_key_and_reuses_the_result(shop: Shop) -> None:
    first = await shop.order()
    await shop.claim()
    second = await shop.order()
    await shop.pay("ch_1")

    assert {task.run_id for task in await shop.find("pack")} == {first, second}
    steps = (await shop.get(second))["steps"]
    assert [step["result"] for step in steps if step["step_id"] == "paid"] == ["ch_1"]
    await shop.do("pack", "fail", run_id=second)
    assert [task.step_id for task in await shop.claim()] == ["pack"], "Only the first parent compensates."
    assert (await shop.get(second))["owed_undos"] == []


async def test_child_neither_reuses_nor_yields_to_the_run_of_another_workspace(server: ServerShop) -> None:
    order = await server.order()
    ours = await server.do("charge", "fail")
    async with server.in_other_workspace():
        await server.save("payment", PAYMENT)
        await server.start("payment", order="7", shop="a")
        theirs = await server.pay("ch_theirs")

    rerun = await server.rerun(order, failed=True)
    resumed = await server.pay("ch_ours")

    assert resumed.key == ours.key != theirs.key
    steps = (await server.get(rerun))["steps"]
    assert [step["result"] for step in steps if step["step_id"] == "paid"] == ["ch_ours"]


async def test_waiting_child_names_the_run_in_its_way_and_can_be_cancelled(server: ServerShop) -> None:
    holder = await server.start("payment", order="7", shop="a")
    order = await server.order()

    assert str(holder) in (await server.get(order))["status_text"]
    await server.post(order, "cancel")
    assert await server.read_statuses(order, holder) == ["cancelled", "running"]


async def test_child_without_reuse_runs_after_the_holder_of_its_key(shop: Shop) -> None:
    await shop.save("payment", PAYMENT, reuse=False)
    await shop.order()
    await shop.order()

    keys = {(await shop.pay()).key for _ in range(2)}

    assert (len(keys), len(await shop.find("pack"))) == (2, 2)


@pytest.mark.parametrize("is_rerun", [True, False])
async def test_refunded_child_starts_again_with_new_keys(shop: Shop, is_rerun: bool) -> None:
    order = await shop.order()
    first = await shop.pay()
    await shop.do("pack", "fail")
    await shop.do("refund")

    again = await (shop.rerun(order, failed=True) if is_rerun else shop.order())
    second = await shop.pay("ch_2")
    await shop.do("pack")
    await shop.do("ship")

    assert first.key != second.key
    assert await shop.read_statuses(again) == ["completed"]


async def test_child_waits_for_a_refund_and_fails_if_that_is_owed(shop: Shop) -> None:
    await shop.order()
    await shop.pay()
    await shop.do("pack", "fail")
    await shop.claim()
    second = await shop.order()
    assert [task.step_id for task in await shop.claim()] == ["refund"]

    await shop.do("refund", "crash")

    assert (await shop.read_statuses(second), await shop.claim()) == (["failed"], [])


async def test_person_decides_about_a_result_that_another_run_has_reused(shop: Shop) -> None:
    first = await shop.order()
    await shop.pay()
    await shop.claim()
    await shop.order()
    await shop.do("pack", "fail", run_id=first)

    assert ((await shop.get(first))["owed_undos"], await shop.find("refund")) == (["refund"], [])
    await shop.rerun(first, from_step="refund")
    await shop.do("refund")
    await shop.order()
    assert len(await shop.find("charge")) == 1


async def test_direct_start_does_not_reuse_a_refunded_child(shop: Shop) -> None:
    async def start_payment() -> Any:
        return await shop.request("runs", definition="payment", input={"order": "7", "shop": "a"})

    await shop.order()
    first = await shop.pay()
    await shop.claim()
    assert str((await start_payment())["run_id"]) == str(first.run_id)
    await shop.do("pack", "fail")
    await shop.claim()
    assert (await start_payment())["code"] == "run.key_taken"
    await shop.do("refund")
    await shop.claim()

    await start_payment()

    assert (await shop.pay()).key != first.key


async def test_child_is_refused_while_the_latest_run_with_its_key_owes_an_undo(shop: Shop) -> None:
    await shop.start("payment", order="7", shop="a")
    await shop.do("charge")
    await shop.do("verify", "fail")
    await shop.do("void", "fail")

    assert (await shop.read_statuses(await shop.order()), await shop.claim()) == (["failed"], [])


@pytest.mark.parametrize(("places", "status"), [(1, "failed"), (2, "running")])
async def test_queued_child_is_refused_only_if_every_place_waits_for_its_parent(
    shop: Shop, places: int, status: str
) -> None:
    await shop.save("locked", {"key": "lock", "jobs": {"work": echo()}})
    await shop.save("limited", {"concurrency": places, "jobs": {"go": echo(), "a": call("locked", "go")}})
    await shop.save("parent", {"key": "lock", "jobs": {"first": echo(), "b": call("limited", "first")}})
    parent = await shop.start("parent")
    blocked, *_ = [await shop.start("limited") for _ in range(places)]
    await shop.do("go", run_id=blocked)
    await shop.claim()

    await shop.do("first")

    assert await shop.read_statuses(parent) == [status]


async def test_child_with_another_input_is_refused(shop: Shop) -> None:
    await shop.order(shop="a")
    await shop.pay()

    assert await shop.read_statuses(await shop.order(shop="b")) == ["failed"]


async def test_wait_that_could_never_end_is_refused(shop: Shop) -> None:
    await shop.save("inner", {"key": "lock", "jobs": {"work": echo()}})
    await shop.save("outer", {"key": "lock", "jobs": {"inner": call("inner")}})

    assert await shop.read_statuses(await shop.start("outer")) == ["failed"]


async def test_parents_that_would_wait_for_each_other_both_end(shop: Shop) -> None:
    for own, other in ("ab", "ba"):
        await shop.save(f"use-{other}", {"key": other, "jobs": {"work": echo()}})
        await shop.save(own, {"key": own, "jobs": {"first": echo(), "used": call(f"use-{other}", "first")}})
    runs = [await shop.start(name) for name in "ab"]
    for run_id in runs:
        await shop.do("first", run_id=run_id)
        await shop.claim()

    await shop.do("work")

    assert await shop.read_statuses(*runs) == ["completed", "failed"]


async def test_children_and_iterations_keep_their_keys_after_a_restore(server: ServerShop) -> None:
    await server.save("loop", {"repeat": "work", "jobs": {"work": echo()}})
    await server.save(
        "parent", {"jobs": {"first": echo(), "a": call("loop", "first"), "b": call("loop", "a")}}
    )
    await server.start("parent")
    await server.claim()
    await server.back_up()

    async def finish() -> list[Any]:
        await server.do("first")
        return [await server.do("work", result=result) for result in TWO_LOOPS]

    before = await finish()
    await server.restore()
    after = await finish()

    assert [task.key for task in before] == [task.key for task in after]
    assert len({task.key for task in before}) == 4
    assert not {task.run_id for task in before} & {task.run_id for task in after}


async def test_child_with_reuse_keeps_its_key_if_another_parent_starts_it_after_a_restore(
    server: ServerShop,
) -> None:
    await server.back_up()
    await server.order()
    before = await server.pay()
    await server.restore()

    await server.order()

    assert (await server.pay()).key == before.key


@pytest.mark.parametrize("cause", ["signal", "follow-up", "schedule", "event"])
async def test_run_that_the_server_starts_keeps_its_keys_after_a_restore(
    server: ServerShop, cause: str
) -> None:
    path = await _create_schedule(server)
    await server.save("report", {"on": "emitted:due", "jobs": {"add": echo()}})
    if cause == "signal":
        for value in "abc":
            await server.click(value)
    elif cause == "follow-up":
        for number in range(3):
            await server.follow_up("report", origin=f"step/{number}")
    elif cause == "schedule":
        await server.request(f"{path}/backfill", start="2026-02-01", end="2026-02-03")
    else:
        for _ in range(3):
            await server.request("events", name="due")
    await server.back_up()

    async def finish() -> list[str]:
        keys = []
        while tasks := await server.claim():
            keys.append(tasks[0].key)
            await server.engine.finish(tasks[0].id, "complete", None)
        return sorted(keys)

    before = await finish()
    await server.restore()

    assert (await finish(), len(set(before))) == (before, 3)


async def test_one_event_or_origin_gives_each_workflow_and_workspace_its_own_keys(server: ServerShop) -> None:
    definition = {"on": "emitted:due", "jobs": {"add": echo()}}
    async with server.in_other_workspace():
        await server.save("report", definition)
        await server.follow_up("report", origin="step/1")
    for name in ("report", "invoice"):
        await server.save(name, definition)
        await server.follow_up(name, origin="step/1")

    await server.request("events", name="due")

    assert len({task.key for task in await server.claim()}) == 5


async def _start_cart(shop: Shop, *values: str) -> UUID:
    """Start a cart that is processing the first of these values."""
    cart = await shop.start("cart", **ADA)
    for value in values:
        await shop.post(cart, "steps/click/send", value=value, key=value)
    await shop.claim()
    return cart


async def test_loop_that_completes_compensates_its_unread_values(shop: Shop) -> None:
    cart = await _start_cart(shop, "a", "b", "c")
    await shop.do("add")

    assert await _read_arguments(shop, "give_back") == ["b", "c"]
    assert len({task.key for task in await shop.claim()}) == 2
    assert (await shop.post(cart, "steps/click/send", value="d", key="d"))["code"] == "step.closed"
    for task in await shop.claim():
        await shop.engine.finish(task.id, "complete", None)
    assert (await shop.read_statuses(cart), await shop.engine.list_unread(cart)) == (["completed"], [])
    if isinstance(shop, ServerShop):
        assert await _list_alerts(shop) == [
            "Unread signals for step click were passed to its compensation give_back: 2."
        ]


async def test_loop_that_has_read_everything_raises_no_alert(server: ServerShop) -> None:
    cart = await _start_cart(server, "a")
    await server.do("add")

    assert (await server.read_statuses(cart), await _list_alerts(server)) == (["completed"], [])


async def test_rerun_of_a_cancelled_loop_does_not_read_compensated_values(shop: Shop) -> None:
    await shop.save(
        "cart", CART, jobs=CART["jobs"] | {"add": echo("gate"), "gate": GATE | {"needs": ["click"]}}
    )
    cart = await _start_cart(shop, "a")
    await shop.click("b")
    await shop.post(cart, "cancel")

    assert await _read_arguments(shop, "give_back") == ["a", "b"]
    for task in await shop.claim():
        await shop.engine.finish(task.id, "complete", None)
    assert await _list_ids(shop, "cart") == [cart]
    steps = (await shop.get(await shop.rerun(cart, failed=True)))["steps"]
    assert [step["status"] for step in steps if step["step_id"] == "click"] == ["running"]


@pytest.mark.parametrize("choice", ["read", "compensate", "discard"])
async def test_failed_loop_keeps_its_values_for_a_person(shop: Shop, choice: str) -> None:
    cart = await _start_cart(shop, "a", "b")
    await shop.do("add", "fail")
    await shop.do("give_back")
    assert (await shop.get(cart))["unread_values"] == {"click": 1}
    if isinstance(shop, ServerShop):
        assert [run["id"] for run in await shop.flow.list_runs(has_unread="true")] == [str(cart)]
        assert (len(await _list_alerts(shop)), await shop.flow.count_expiring_jobs()) == (1, 0)

    if choice == "read":
        await shop.rerun(cart, failed=True)
    elif choice == "compensate":
        await shop.rerun(cart, from_step="give_back")
    else:
        assert "code" not in await shop.post(cart, "steps/click/settle", reason="A duplicate")

    found = {step_id: await _read_arguments(shop, step_id) for step_id in ("add", "give_back")}
    assert found == {"add": ["b"] * (choice == "read"), "give_back": ["b"] * (choice == "compensate")}
    assert await shop.engine.list_unread(cart) == []
    if isinstance(shop, ServerShop):
        assert await shop.flow.list_runs(has_unread="true") == []


@pytest.mark.checks_route_event("POST /v1/runs/signal-with-start")
async def test_signal_with_start_is_audited_once(server: ServerShop) -> None:
    for _ in range(2):
        await server.click("a")

    assert (
        await server.pool.fetchval("SELECT count(*) FROM outbox WHERE data ->> 'action' = 'step.send'") == 1
    )


async def test_signal_starts_a_loop_and_outlives_one_that_completes(shop: Shop) -> None:
    first, second = [await shop.click(value) for value in "ab"]
    assert (first["is_started"], second["is_started"], second["run_id"]) == (True, False, first["run_id"])

    await shop.do("add")

    assert (await _read_arguments(shop, "add"), await shop.find("give_back")) == (["b"], [])
    assert [(await shop.click(value))["changed"] for value in "ab"] == [False, False]
    assert (await shop.click("other", key="a"))["code"] == "step.received"
    assert (await shop.click("a", customer="ben"))["is_started"]
    assert len(await _list_ids(shop, "cart")) == 3


async def test_no_sender_of_the_signals_that_start_a_new_loop_can_approve_it(server: ServerShop) -> None:
    gate = GATE | {"needs": ["click"], "config": {"prevent_self_approval": True}}
    await server.save("cart", CART, jobs={"click": {"run": "receive"}, "gate": gate, "add": echo("gate")})
    api, workspace_id = server.flow.runs.api, server.flow.runs.caller.workspace_id

    async def post(name: str, path: str, **body: object) -> Any:
        async with api.caller_in(workspace_id, name=name) as caller:
            return (await caller.http.post(f"/v1/runs/{path}", json=body)).json().get("code")

    async def approve(name: str) -> Any:
        return await post(name, f"{(await _list_ids(server, 'cart'))[-1]}/steps/gate/approve")

    for name in ("ana", "ben", "cy"):
        signal = {"step_id": "click", "value": name, "key": name}
        assert not await post(
            name, "signal-with-start", start={"definition": "cart", "input": ADA}, signal=signal
        )
    assert not await approve("dee")

    await server.do("add")

    assert [await approve(name) for name in ("ben", "cy", "dee")] == ["step.own_run", "step.own_run", None]


async def test_alert_says_why_a_signal_could_not_start_a_new_loop(server: ServerShop) -> None:
    first, _ = [await server.click(value) for value in "ab"]
    await server.save("cart", CART, repeat=None)

    await server.do("add")

    assert (await server.get(first["run_id"]))["unread_values"] == {"click": 1}
    assert "no longer repeats" in (await _list_alerts(server))[0]


async def test_signal_does_not_start_a_key_with_reuse_again(shop: Shop) -> None:
    await shop.save("cart", CART, reuse=True)
    await shop.click("a")
    await shop.click("b")
    await shop.do("add")
    await shop.do("give_back")
    await shop.claim()

    assert (await shop.click("c"))["code"] == "step.closed"
    assert len(await _list_ids(shop, "cart")) == 1


async def test_refused_signal_starts_no_run(shop: Shop) -> None:
    click = {"run": "receive", "config": {"schema": {"type": "integer"}}}
    await shop.save("cart", CART, jobs=CART["jobs"] | {"click": click})
    assert (await shop.click("a"))["code"] == "step.value"
    await shop.save("cart", CART, key=None)
    assert (await shop.click("a"))["code"] == "run.key"

    assert await shop.list_runs() == []


async def test_signal_is_refused_if_another_workflow_has_the_key(shop: Shop) -> None:
    await shop.save("cart", CART, key="shared")
    await shop.save("other", {"key": "shared", "jobs": {"work": echo()}})
    await shop.start("other")

    assert (await shop.click("a"))["code"] == "run.key_taken"


@pytest.mark.parametrize("count", [20, pytest.param(200, marks=pytest.mark.slow)])
async def test_clicks_that_race_a_checkout_each_reach_one_cart(server: ServerShop, count: int) -> None:
    rng = Random(0)
    added: list[str] = []

    async def click(numbers: range) -> None:
        for number in numbers:
            await asyncio.sleep(rng.uniform(0, 0.6))
            assert (await server.click(f"v{number}"))["changed"]

    async def add_clicks() -> bool:
        async with server.pool.acquire() as conn, conn.transaction():
            items = await claim_items(conn, CLAIM)
        for item in items:
            added.append((await server.flow.arguments(item))["value"])
            await server.flow.queue.complete(item.ref, result=rng.choice([None, ADA]))
        return len(added) >= count

    harness = server.flow.runs.harness
    async with harness.workers(), lanes(harness):
        clicks = (click(range(first, count, 3)) for first in range(3))
        await asyncio.gather(until(add_clicks, limit_s=300, poll_s=0.01), *clicks)

    assert sorted(added) == sorted(f"v{number}" for number in range(count))
    assert await _list_alerts(server) == []


async def test_runs_begin_in_order_within_their_limit(shop: Shop) -> None:
    await shop.save("review", {"concurrency": 1, "jobs": {"gate": GATE}})
    await shop.start("review")  # Its workflow has another `per`.
    await shop.save("export", {"concurrency": 2, "per": "customer", "jobs": {"work": echo()}})
    runs = [await shop.start("export", **ADA) for _ in range(5)]
    other = await shop.start("export", customer="ben")
    assert await shop.read_statuses(*runs, other) == [*["running"] * 2, *["accepted"] * 3, "running"]
    if isinstance(shop, ServerShop):
        assert "concurrency=2, per=customer" in (await shop.get(runs[2]))["status_text"]

    await shop.post(runs[2], "cancel")
    await shop.do("work", "fail", run_id=runs[0])
    rerun = await shop.rerun(runs[0], failed=True)

    assert await shop.read_statuses(*runs[2:], rerun) == ["cancelled", "running", "accepted", "accepted"]


async def test_each_workspace_has_its_own_places(flow: Flow) -> None:
    async with flow.runs.api.caller("theirs") as other:
        theirs = Flow(replace(flow.runs, caller=other))
        for each in (theirs, flow):
            await each.save("export", {"gate": GATE}, concurrency=1)
            await each.start_saved("export")
            await each.start_saved("export")

        for each in (flow, theirs):
            assert [run["status"] for run in await each.list_runs()] == ["running", "accepted"]

        await flow.save("export", {"gate": GATE}, concurrency=2)

        assert [run["status"] for run in await flow.list_runs()] == ["running", "running"]
        assert [run["status"] for run in await theirs.list_runs()] == ["running", "accepted"]


async def test_only_the_oldest_queued_run_is_woken_and_only_for_a_free_place(flow: Flow) -> None:
    await flow.save("export", {"gate": GATE}, concurrency=1)
    for _ in range(3):
        await flow.start_saved("export")
    first, second, _ = (UUID(run["id"]) for run in await flow.list_runs())
    nudged = "SELECT array_agg(id) FROM job_histories WHERE nudged_at IS NOT NULL"

    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await concurrency.nudge_due_runs(conn)
        assert await conn.fetchval(nudged) is None

        await conn.execute("UPDATE job_histories SET concurrency_key = NULL WHERE id = $1", first)
        await concurrency.nudge_due_runs(conn)
        assert await conn.fetchval(nudged) == [second]


async def test_run_that_is_cancelled_in_the_queue_runs_no_clean_up(shop: Shop) -> None:
    await shop.save(
        "export", {"concurrency": 1, "jobs": {"work": echo(), "tidy": echo("work", when="always")}}
    )
    _, queued = [await shop.start("export") for _ in range(2)]
    await shop.claim()

    await shop.post(queued, "cancel")

    assert (await shop.read_statuses(queued), await shop.find("tidy")) == (["cancelled"], [])


async def test_loop_keeps_its_place_and_a_parent_does_not_block_its_children(shop: Shop) -> None:
    await shop.save("loop", {"concurrency": 1, "repeat": "work", "jobs": {"work": echo()}})
    await shop.save("parent", {"concurrency": 1, "jobs": {"a": call("loop"), "b": call("loop")}})
    parent = await shop.start("parent")

    for result in TWO_LOOPS:
        await shop.do("work", result=result)

    assert await shop.read_statuses(parent) == ["completed"]
    chains = [run.chain_id for run in await shop.list_runs() if run.chain_id]
    assert chains[0] == chains[2] != chains[1] == chains[3]


async def test_follow_up_waits_for_its_key_and_obeys_reuse(shop: Shop) -> None:
    await shop.save("export", {"key": "export", "jobs": {"work": echo()}})
    await shop.start("export")
    await shop.follow_up("export", n=2)
    for _ in range(2):
        await shop.follow_up("payment", order="7", shop="a")
    assert [len(await _list_ids(shop, name)) for name in ("export", "payment")] == [1, 1]

    await shop.do("work")
    await shop.pay()

    assert [len(await _list_ids(shop, name)) for name in ("export", "payment")] == [2, 1]


async def test_endless_follow_ups_are_stopped(server: ServerShop) -> None:
    await server.follow_up("payment", order="7", shop="a")
    await server.pool.execute("UPDATE pending_triggers SET hops = $1", MAX_EVENT_HOPS + 1)

    assert await server.claim() == []
    assert await server.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'workflow.trigger.stopped'")


async def _create_schedule(server: ServerShop, **fields: object) -> str:
    await server.save("report", {"jobs": {"sum": echo()}})
    created = await server.request("schedules", name="daily", definition="report", cron="0 0 * * *", **fields)
    return f"schedules/{created['id']}"


async def test_backfill_runs_each_missing_time_once_and_in_order(server: ServerShop) -> None:
    path = await _create_schedule(server, time_zone="Asia/Tokyo")
    times = [datetime(2026, 2, day, 15, tzinfo=UTC) for day in range(1, 6)]
    await server.request("runs", definition="report", scheduled_at=times[1].isoformat())
    await server.do("sum")
    await server.request(
        "runs", definition={"name": "other", "jobs": {"gate": GATE}}, scheduled_at=times[2].isoformat()
    )
    async with server.in_other_workspace():
        await server.request(
            "runs", definition={"name": "report", "jobs": {"gate": GATE}}, scheduled_at=times[3].isoformat()
        )

    first = await server.request(f"{path}/backfill", start="2026-02-02", end="2026-02-05")
    second = await server.request(f"{path}/backfill", start="2026-02-04", end="2026-02-06")
    started = [(await server.get((await server.do("sum")).run_id))["scheduled_at"] for _ in range(4)]

    assert [len(answer[name]) for answer in (first, second) for name in ("queued", "existing")] == [
        3,
        1,
        1,
        2,
    ]
    assert list(map(datetime.fromisoformat, started)) == [times[0], *times[2:]]
    assert await server.claim() == []


async def test_backfill_can_be_cancelled_and_requested_again(server: ServerShop) -> None:
    path = await _create_schedule(server)
    days = {"start": "2026-02-01", "end": "2026-02-03"}
    await server.request(f"{path}/backfill", **days)
    await server.claim()

    cancelled = await server.flow.runs.caller.http.delete(f"/v1/{path}/backfill")
    await server.do("sum")

    assert (cancelled.json(), await server.claim()) == ({"skipped": 2}, [])
    assert len((await server.request(f"{path}/backfill", **days))["queued"]) == 2


async def test_two_schedules_of_one_workflow_have_their_own_backfills(server: ServerShop) -> None:
    first = await _create_schedule(server)
    second = await server.request("schedules", name="early", definition="report", cron="0 0 1-9 * *")
    for path in (first, f"schedules/{second['id']}"):
        await server.request(f"{path}/backfill", start="2026-02-01", end="2026-02-02")
    tasks = await server.claim()
    assert len(tasks) == 2

    cancelled = await server.flow.runs.caller.http.delete(f"/v1/{first}/backfill")
    for task in tasks:
        await server.engine.finish(task.id, "complete", None)

    assert cancelled.json() == {"skipped": 1}
    assert (await server.get((await server.do("sum")).run_id))["schedule_id"] == second["id"]


@pytest.mark.parametrize(
    ("start", "end", "problem"),
    [
        ("2020-01-01", "2026-01-01", "more than 1,000"),
        ("2026-02-02", "2026-02-01", "no past time"),
        ("2999-01-01", "9999-12-31", "no past time"),
        ("2026-02-01T00:00:00", "2026-02-02", "without a zone"),
    ],
)
async def test_bad_backfill_says_what_to_change(
    server: ServerShop, start: str, end: str, problem: str
) -> None:
    answer = await server.request(f"{await _create_schedule(server)}/backfill", start=start, end=end)

    assert (answer["code"], problem in answer["detail"]) == ("schedule.range", True)


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_thousand_runs_behind_a_limit_begin_in_order_and_hold_up_no_other(runs: Runs) -> None:
    async def start(name: str, **fields: object) -> str:
        definition = {"name": name, "jobs": {"work": echo()}, **fields}
        return str((await runs.post("runs", definition=definition))["run_id"])

    limited = [await start("limited", concurrency=2) for _ in range(1000)]
    other = await start("other")
    async with runs.harness.workers(), lanes(runs.harness), fake_queue_worker(runs.harness):
        await until(lambda: runs.api.pool.fetchval(_HAVE_ALL_ENDED), limit_s=800, poll_s=1)

    times = {row["id"]: (row["started_at"], row["closed_at"]) for row in await runs.api.pool.fetch(_TIMES)}
    spans = [times[run_id] for run_id in limited]
    assert all(earlier[0] < later[0] for earlier, later in pairwise(spans))
    assert max(sum(began <= now < ended for began, ended in spans) for now, _ in spans) == 2
    assert times[other][1] < spans[500][0]


async def test_steps_and_children_see_the_scheduled_time_in_its_zone(server: ServerShop) -> None:
    await server.save("kid", {"jobs": {"work": echo()}})
    path = await _create_schedule(server, time_zone="Asia/Tokyo")
    await server.save("report", {"jobs": {"sum": echo(), "kid": call("kid")}})
    await server.request(f"{path}/backfill", start="2026-01-05", end="2026-01-05")

    contexts = [CallContext(server.pool, server.flow.queue.workspace_id, t.id) for t in await server.claim()]
    times = [str((await task_functions._get_step(each, each.item_id)).scheduled_at) for each in contexts]

    assert times == ["2026-01-05 00:00:00+09:00"] * 2


async def test_child_that_skips_its_result_is_a_skipped_element(shop: Shop) -> None:
    await shop.save("kid", {"jobs": {"work": echo()}})
    kids = {"run": "child", "for_each": "$input.all", "config": {"workflow": "kid", "result": "work"}}
    await shop.save("parent", {"jobs": {"kids": kids, "each": echo("kids") | {"for_each": "kids"}}})
    parent = await shop.start("parent", all=[{"n": 1}, {"n": 2}])
    skipped, empty = await shop.find("work")

    await shop.engine.finish(skipped.id, "skip", None)
    await shop.engine.finish(empty.id, "complete", None)

    await shop.do("each")
    assert await shop.read_statuses(parent) == ["completed"]


async def test_error_shows_a_key_that_looks_like_a_token(server: ServerShop) -> None:
    key = "9f86d081884c7d659a2feaa0c55ad015"
    await server.start("cart", customer=key)

    assert key in (await server.request("runs", definition="cart", input={"customer": key}))["detail"]
