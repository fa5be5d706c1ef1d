"""A start can wait for its key, or replace the run that holds it."""

from uuid import UUID

import pytest

from tests.support.registry.shops import CART, PAYMENT, call, undo
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

BUILD = {
    "key": {"input": "branch"},
    "inputs": {"branch": "string", "commit": "string"},
    "jobs": {
        "reserve": echo(),
        "release": undo("reserve"),
        "compile": {"run": "receive", "needs": ["reserve"]},
        "publish": echo("compile") | {"pivot": True},
        "announce": echo("publish"),
    },
}


@pytest.fixture(autouse=True)
async def _build(shop):
    await shop.save("build", BUILD)


async def request(shop, if_running, workflow="build", /, **values):
    return await shop.request(f"runs?if_running={if_running}", definition=workflow, input=values)


async def push(shop, commit, if_running="replace", branch="main"):
    return UUID(str((await request(shop, if_running, branch=branch, commit=commit))["run_id"]))


async def finish(shop, run_id):
    await shop.do("reserve", run_id=run_id)
    await shop.post(run_id, "steps/compile/send", value=True)
    await shop.do("publish", run_id=run_id)
    await shop.do("announce", run_id=run_id)


async def test_last_replacing_start_begins_after_the_compensations(shop):
    first = await push(shop, "a")
    await shop.do("reserve")
    other = await push(shop, "x", branch="dev")
    second, third = await push(shop, "b"), await push(shop, "c")

    assert {(task.run_id, task.step_id) for task in await shop.claim()} == {
        (first, "release"),
        (other, "reserve"),
    }
    await shop.do("release")
    await finish(shop, third)

    assert await shop.read_statuses(first, second, third, other) == [
        "cancelled",
        "cancelled",
        "completed",
        "running",
    ]


async def test_replaced_waiter_runs_no_clean_up(shop):
    await shop.save("build", BUILD, jobs={"compile": echo(), "sweep": echo("compile") | {"if": "always"}})
    first = await push(shop, "a")
    await shop.claim()
    second, third = await push(shop, "b"), await push(shop, "c")

    assert (await shop.do("sweep")).run_id == first
    assert [(task.run_id, task.step_id) for task in await shop.claim()] == [(third, "compile")]
    assert await shop.read_statuses(second) == ["cancelled"]


async def test_waiting_starts_keep_their_order_and_their_places(shop):
    first = await push(shop, "a", "wait")
    await shop.claim()
    second, third, fourth = [await push(shop, commit, "wait") for commit in "bcd"]
    await shop.post(third, "cancel")
    plain = await shop.request("runs", definition="build", input={"branch": "main", "commit": "e"})
    assert plain["code"] == "run.key_taken"

    for run_id in (first, second, fourth):
        assert [task.run_id for task in await shop.claim()] == [run_id]
        await finish(shop, run_id)

    assert await shop.read_statuses(second, third, fourth) == ["completed", "cancelled", "completed"]


async def test_replacing_start_waits_if_it_is_too_late_to_cancel(shop):
    first = await push(shop, "a")
    await shop.do("reserve")
    await shop.post(first, "steps/compile/send", value=True)
    await shop.do("publish")

    second = await push(shop, "b")

    assert await shop.read_statuses(first, second) == ["running", "accepted"]
    await shop.do("announce")
    assert await shop.read_statuses(first, second) == ["completed", "running"]


@pytest.mark.parametrize("remedy", ["settle", "rerun"])
async def test_replacing_start_waits_for_a_pending_compensation(shop, remedy):
    first = await push(shop, "a")
    await shop.do("reserve")
    second = await push(shop, "b")
    await shop.do("release", "fail")

    assert (await shop.claim(), await shop.read_statuses(second)) == ([], ["accepted"])
    if hasattr(shop, "pool"):
        assert str(first) in (await shop.get(second))["blocked_reason"]
        assert await shop.pool.fetchval("SELECT count(*) FROM outbox WHERE type LIKE '%run.held'") == 1
    if remedy == "settle":
        await shop.post(first, "steps/release/settle", reason="Released by hand")
    else:
        await shop.rerun(first, from_step="release")
        assert not await shop.find("reserve")
        await shop.do("release")

    assert [task.run_id for task in await shop.claim()] == [second]


async def test_replacing_start_waits_for_the_compensation_of_a_child(shop):
    await shop.save("release", {"key": "site", "inputs": BUILD["inputs"], "jobs": {"built": call("build")}})
    await shop.start("release", branch="main", commit="a")
    child = (await shop.do("reserve")).run_id
    second = (await request(shop, "replace", "release", branch="dev", commit="b"))["run_id"]
    await shop.do("release", "fail")

    assert (await shop.claim(), await shop.read_statuses(second)) == ([], ["accepted"])
    await shop.post(child, "steps/release/settle", reason="Released by hand")
    assert await shop.read_statuses(second) == ["running"]


@pytest.mark.parametrize("shop", ["server"], indirect=True)
async def test_debts_waiters_and_holders_count_only_for_their_own_workspace_and_key(shop):
    async with shop.in_other_workspace():
        await shop.save("build", BUILD)
        debtor = await push(shop, "a")
        await shop.do("reserve")
        waiter = await push(shop, "b")
        await shop.do("release", "fail")
        await shop.claim()
        await shop.do("reserve", run_id=await push(shop, "x", branch="dev"))

    await shop.do("reserve", run_id=await push(shop, "a"))
    holder = await push(shop, "b")
    await shop.do("release")
    assert [task.run_id for task in await shop.claim()] == [holder]

    async with shop.in_other_workspace():
        await shop.post(debtor, "steps/release/settle", reason="Released by hand")
    assert {task.run_id for task in await shop.claim()} == {holder, waiter}


async def test_pending_compensation_does_not_hold_up_a_start_that_only_waits(shop):
    first = await push(shop, "a")
    await shop.do("reserve")
    second = await push(shop, "b", "wait")
    await shop.post(first, "cancel")
    await shop.do("release", "fail")

    assert [task.run_id for task in await shop.claim()] == [second]


async def test_key_stands_for_its_holder_until_that_is_cancelled(shop):
    async def find():
        query = {"key": "build/main", "without_waiting": True, "limit": 1}
        if hasattr(shop, "pool"):
            page = (await shop.flow.runs.caller.http.get("/v1/runs", params=query)).json()
        else:
            page = shop.engine.held.api.read("/v1/runs", query)
        return UUID(str(page["items"][0]["id"]))

    first = await push(shop, "a")
    await shop.do("reserve")
    waiter = await push(shop, "b", "wait")
    assert await find() == first
    await shop.post(waiter, "cancel")
    assert await find() == first

    newest = await push(shop, "c")

    assert await find() == newest


async def test_child_another_workflow_and_a_reused_run_are_never_replaced(shop):
    await shop.save("deploy", {"key": "lock", "jobs": {"apply": echo()}})
    await shop.save("migrate", {"key": "lock", "jobs": {"apply": echo()}})
    await shop.save("release", {"inputs": BUILD["inputs"], "jobs": {"built": call("build")}})
    holders = [
        await shop.start("deploy"),
        await shop.start("release", branch="main", commit="a"),
        await shop.start("payment", order="7", shop="a"),
    ]
    await shop.claim()

    assert (await request(shop, "replace", "migrate"))["code"] == "run.key_taken"
    assert (await request(shop, "replace", branch="main", commit="b"))["code"] == "run.key_taken"
    assert (await request(shop, "replace", "payment", order="7", shop="a"))["code"] == "run.key"
    await shop.save("payment", PAYMENT, reuse=False)
    assert (await request(shop, "replace", "payment", order="7", shop="a"))["code"] == "run.key_taken"
    assert await shop.read_statuses(*holders) == ["running"] * 3
    assert (await request(shop, "replace", "order", order="7", shop="a"))["code"] == "run.key"


async def test_start_waits_for_a_whole_loop_and_replaces_its_current_iteration(shop):
    await shop.save("cart", CART)
    await shop.click("a")
    waiter = UUID(str((await request(shop, "wait", "cart", customer="ada"))["run_id"]))
    await shop.do("add", result={"customer": "ada"})
    assert await shop.read_statuses(waiter) == ["accepted"]

    (iteration,) = [run.id for run in await shop.list_runs() if run.status == "running"]
    newest = UUID(str((await request(shop, "replace", "cart", customer="ada"))["run_id"]))

    assert await shop.read_statuses(iteration, waiter, newest) == ["cancelled", "running", "accepted"]


async def test_run_that_waits_for_its_key_holds_up_no_other_key(shop):
    await shop.save("build", BUILD, concurrency=2)
    await push(shop, "a", "wait")
    await shop.claim()
    waiter, other = await push(shop, "b", "wait"), await push(shop, "x", "wait", branch="dev")

    assert await shop.read_statuses(waiter, other) == ["accepted", "running"]


async def test_run_that_takes_its_key_still_waits_for_its_turn(shop):
    await shop.save("build", BUILD, concurrency=1)
    first = await push(shop, "a", "wait")
    await shop.claim()
    waiter, other = await push(shop, "b", "wait"), await push(shop, "x", "wait", branch="dev")

    await finish(shop, first)

    assert sorted(await shop.read_statuses(waiter, other)) == ["accepted", "running"]


@pytest.mark.parametrize("shop", ["server"], indirect=True)
async def test_retried_request_and_another_workspace_replace_nothing(shop):
    runs = shop.flow.runs

    async def post(caller, commit, definition="build"):
        body = {"definition": definition, "input": {"branch": "main", "commit": commit}}
        headers = {"Idempotency-Key": commit}
        response = await caller.http.post("/v1/runs?if_running=replace", json=body, headers=headers)
        return UUID(response.json()["run_id"])

    first, second = await post(runs.caller, "a"), await post(runs.caller, "b")

    assert await post(runs.caller, "a") == first
    assert await shop.read_statuses(first, second) == ["cancelled", "running"]
    async with runs.api.caller("other") as stranger:
        await post(stranger, "c", BUILD | {"name": "build"})
    assert (await runs.get(str(second)))["status"] == "running"
