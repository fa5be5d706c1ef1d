"""A parent keeps the signals for its child until that starts."""

import asyncio

import pytest

from tests.support.api_harness import assert_problem
from tests.support.registry.shops import CART, call
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

ADA = {"customer": "ada"}
CHECKOUT = {"inputs": CART["inputs"], "jobs": {"open": echo(), "paid": call("cart", "open")}}
SINGLE = {
    "key": CART["key"],
    "inputs": CART["inputs"],
    "reuse": True,
    "jobs": {"click": {"run": "receive", "config": {"schema": {"type": "string"}}}},
}


async def begin(shop, **changes):
    await shop.save("checkout", CHECKOUT, **changes)
    run_id = await shop.start("checkout", **ADA)
    await shop.claim()
    return run_id


async def send(shop, run_id, value, key=None, child="paid", step_id="click"):
    """Return the code of the refusal, if there is one."""
    body = {"value": value, "key": key or str(value)} | ({"child": child} if child else {})
    return (await shop.post(run_id, f"steps/{step_id}/send", **body)).get("code")


async def find_child(shop):
    await shop.claim()
    return [run for run in await shop.list_runs() if run.name == "cart"][-1].id


async def credit_all(shop):
    credited = []
    while tasks := await shop.find("add"):
        credited.append(await shop.engine.read_argument(tasks[0].id))
        await shop.do("add", result=ADA)
    return credited


async def test_messages_count_once_before_and_after_the_start_and_over_both_routes(shop):
    parent = await begin(shop)
    assert [await send(shop, parent, value) for value in "aab"] == [None] * 3
    await shop.do("open")
    child = await find_child(shop)

    assert [await send(shop, child, value, child=None) for value in "ac"] == [None] * 2
    assert [await send(shop, parent, value) for value in "bcd"] == [None] * 3
    assert await send(shop, parent, "other", key="c") == "step.received"

    assert await credit_all(shop) == list("abcd")
    assert await send(shop, parent, "e") is None
    assert await credit_all(shop) == ["e"]
    assert not (await shop.get(parent))["unread_values"]


async def test_messages_that_race_with_the_start_count_once(server):
    parent = await begin(server)
    await server.do("open")

    async def send_all():
        assert not any(await asyncio.gather(*(send(server, parent, value) for value in "aabc")))

    await server.flow.race(send_all)

    assert sorted(await credit_all(server)) == list("abc")


async def test_signal_for_a_child_that_never_starts_is_unread_and_reaches_the_rerun(shop):
    parent = await begin(shop)
    await send(shop, parent, "a")
    await shop.do("open", "fail")

    assert (await shop.get(parent))["unread_values"] == {"paid.click": 1}
    if hasattr(shop, "pool"):
        assert await shop.pool.fetchval("SELECT count(*) FROM outbox WHERE type LIKE '%run.held'") == 1
    assert await send(shop, parent, "b") == "step.closed"
    rerun = await shop.rerun(parent, failed=True)
    await shop.do("open")

    assert await credit_all(shop) == ["a"]
    assert not (await shop.get(rerun))["unread_values"]


async def test_signal_that_a_reused_child_cannot_take_is_unread_until_it_is_discarded(shop):
    await shop.save("cart", SINGLE)
    await send(shop, await shop.start("cart", **ADA), "a", child=None)
    parent = await begin(shop)
    await send(shop, parent, "b")
    await shop.do("open")
    details = await shop.get(parent)
    assert (details["status"], details["unread_values"]) == ("completed", {"paid.click": 1})

    await shop.post(parent, "steps/paid/settle", reason="Refunded by hand")

    assert not (await shop.get(parent))["unread_values"]


async def test_parent_refuses_what_its_child_would(shop):
    await shop.save("cart", SINGLE)
    parent = await begin(shop)

    assert await send(shop, parent, 7) == "step.value"
    assert await send(shop, parent, "a", step_id="tap") == "step.not_receive"
    assert await send(shop, parent, "a", child="open") == "step.not_child"
    assert [await send(shop, parent, value) for value in "ab"] == [None, "step.received"]
    await shop.do("open")
    assert await shop.read_statuses(parent) == ["completed"]


async def test_kept_value_may_be_repeated_without_a_key_unless_the_child_is_a_loop(shop):
    await shop.save("cart", SINGLE)
    parent = await begin(shop)

    async def send_without_key(run_id):
        return await shop.post(run_id, "steps/click/send", value="a", child="paid")

    assert [(await send_without_key(parent))["changed"] for _ in range(2)] == [True, False]
    await shop.do("open")
    details = await shop.get(parent)
    assert (details["status"], bool(details["unread_values"])) == ("completed", False)

    await shop.save("cart", CART)
    assert "key" in (await send_without_key(await begin(shop)))["detail"]


async def test_sender_of_a_kept_signal_cannot_approve_the_parent(server):
    gate = {"run": "approval", "config": {"prevent_self_approval": True}}
    parent = await begin(server, jobs={"open": gate, "paid": call("cart", "open")})
    runs, path = server.flow.runs, f"/v1/runs/{parent}/steps"

    async with (
        runs.api.caller_in(runs.caller.workspace_id, name="first") as first,
        runs.api.caller_in(runs.caller.workspace_id, name="second") as second,
    ):
        for sender, value in ((first, "a"), (second, "b")):
            await sender.http.post(f"{path}/click/send", json={"value": value, "key": value, "child": "paid"})
        for sender in (first, second):
            assert_problem(await sender.http.post(f"{path}/open/approve", json={}), 403, "step.own_run")
    async with runs.api.caller_in(runs.caller.workspace_id, name="other") as other:
        assert (await other.http.post(f"{path}/open/approve", json={})).is_success


async def test_fan_out_of_children_is_refused(shop):
    await shop.save("cart", SINGLE)
    children = {"run": "child", "for_each": "open", "needs": ["open"], "config": {"workflow": "cart"}}
    parent = await begin(shop, jobs={"open": echo(), "paid": children})

    assert await send(shop, parent, "a") == "step.not_child"


async def test_each_parent_keeps_its_own_signals(shop):
    ada = await begin(shop)
    ben = await shop.start("checkout", customer="ben")
    await send(shop, ada, "a", key="1")
    await send(shop, ben, "b", key="1")

    await shop.do("open", run_id=ben)

    assert await shop.engine.read_argument((await shop.do("add")).id) == "b"


async def test_each_child_of_a_parent_gets_its_own_signal(shop):
    await shop.save("cart", {"inputs": CART["inputs"], "jobs": SINGLE["jobs"]})
    children = {name: call("cart", "open") for name in ("paid", "paid_too")}
    parent = await begin(shop, jobs={"open": echo()} | children)
    assert [await send(shop, parent, name, key="1", child=name) for name in children] == [None] * 2

    await shop.do("open")

    assert await shop.read_statuses(parent) == ["completed"]
    started = [run.id for run in await shop.list_runs() if run.parent_id]
    assert {await shop.engine.read_received(each, "click") for each in started} == set(children)


async def test_message_counts_once_for_the_iterations_of_a_parent_and_again_for_another_parent(shop):
    jobs = {"paid": call("cart", keep_completed=True), "again": echo("paid")}
    parent = await begin(shop, jobs=jobs, repeat="again")

    async def credit_last():
        return await shop.engine.read_argument((await shop.do("add")).id)

    await send(shop, await find_child(shop), "a", child=None)
    assert await credit_last() == "a"
    await shop.do("again", result=ADA)
    await shop.claim()
    assert [await send(shop, parent, value) for value in "ab"] == [None] * 2
    assert await credit_last() == "b"
    await shop.do("again")

    await send(shop, await begin(shop, jobs=jobs, repeat="again"), "a")

    assert await credit_last() == "a"
