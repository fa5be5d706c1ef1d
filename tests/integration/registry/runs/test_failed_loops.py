"""Signals wait behind a loop that has failed. Most tests also run in the fixture."""

import asyncio
from uuid import UUID

import pytest

from tests.support.console.client import signed_in, text_of
from tests.support.registry.manual_runs import expire_runs
from tests.support.registry.shops import CART, call
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

ADA = {"customer": "ada"}
ACCOUNT = {
    "key": {"input": "customer"},
    "inputs": {"customer": "string", "balance": {"type": "integer", "default": 0}},
    "repeat": "add",
    "jobs": {"click": {"run": "receive"}, "add": echo("click") | {"arguments": {"value": "click"}}},
}


async def fail_on_twenty(shop, step_id="add", **jobs):
    """Bring Ada's balance to 500, fail on her next payment, and return the failed run."""
    await shop.save("cart", ACCOUNT, jobs=ACCOUNT["jobs"] | jobs)
    await shop.click("500")
    for result, value in ((ADA | {"balance": 500}, "20"), (None, None)):
        while not await shop.find(step_id):
            await shop.engine.finish((await shop.claim())[0].id, "complete", None)
        task = await shop.do(step_id, "complete" if value else "fail", result)
        if value:
            await shop.click(value)
    await shop.claim()
    return task.run_id


async def read_all(shop):
    """Complete the iterations that have a value, and return each one's balance and value."""
    seen = []
    while tasks := await shop.find("add"):
        run = await shop.get(tasks[0].run_id)
        seen.append((run["input"]["balance"], await shop.engine.read_argument(tasks[0].id)))
        await shop.do("add", result=ADA | {"balance": seen[-1][0] + int(seen[-1][1])})
    return seen


async def list_alerts(server):
    rows = await server.pool.fetch("SELECT data ->> 'reason' FROM outbox WHERE type = 'workflow.run.held'")
    return [row[0] for row in rows]


async def test_signals_wait_in_order_and_a_rerun_reads_each_once(shop):
    failed = await fail_on_twenty(shop)

    answers = [await shop.click(value) for value in ("3", "20", "4", "3")]

    assert [(str(each["run_id"]), each["changed"]) for each in answers[::2]] == [(str(failed), True)] * 2
    assert [each["changed"] for each in answers[1::2]] == [False, False]
    assert (await shop.get(failed))["holds_key"]
    assert (await shop.click("9", "ben"))["is_started"]
    await shop.do("add")
    await shop.rerun(failed, failed=True)
    assert await read_all(shop) == [(500, "20"), (520, "3"), (523, "4")]
    assert not (await shop.get(failed))["holds_key"]


async def test_one_event_for_each_failure_says_that_signals_wait(server):
    failed = await fail_on_twenty(server)
    assert await list_alerts(server) == []

    await asyncio.gather(*map(server.click, "123"))

    (alert,) = await list_alerts(server)
    assert f"runlane run cancel {failed} --give-up" in alert

    again = await server.rerun(failed, failed=True)
    await server.do("add", "fail")
    await server.claim()
    earlier = await list_alerts(server)
    await server.click("4")

    (later,) = set(await list_alerts(server)).difference(earlier)
    assert f"runlane run cancel {again} --give-up" in later


async def test_waiting_start_gives_up_the_loop_of_its_own_workspace_with_what_an_earlier_run_took(server):
    again = await server.rerun(await fail_on_twenty(server), failed=True)
    await server.do("add", "fail")
    async with server.in_other_workspace():
        theirs = await fail_on_twenty(server)

    await server.request("runs?if_running=wait", definition="cart", input=ADA)

    assert not (await server.get(again))["holds_key"]
    assert await server.engine.list_unread(again) == ["20"]
    async with server.in_other_workspace():
        assert (await server.get(theirs))["holds_key"]


async def test_signal_for_another_workflow_with_the_same_key_does_not_wait_behind_the_loop(shop):
    failed = await fail_on_twenty(shop)
    key = (await shop.get(failed))["key"]
    await shop.save("basket", {name: each for name, each in ACCOUNT.items() if name != "key"})
    start = {"definition": "basket", "input": ADA, "key": key}

    answer = await shop.request(
        "runs/signal-with-start", start=start, signal={"step_id": "click", "value": "3", "key": "3"}
    )

    assert answer["is_started"]
    assert not (await shop.get(failed))["holds_key"]
    assert await read_all(shop) == [(0, "3")]


async def test_signal_to_the_run_itself_is_still_refused(shop):
    failed = await fail_on_twenty(shop)

    assert (await shop.post(failed, "steps/click/send", value="3", key="3"))["code"] == "step.closed"


@pytest.mark.parametrize("how", ["give-up", "start"])
async def test_loop_that_is_given_up_frees_its_key_and_lists_what_it_has_not_used(shop, how):
    failed = await fail_on_twenty(shop)
    await shop.click("3")

    if how == "start":
        await shop.start("cart", **ADA)
    else:
        assert [str((await shop.post(failed, "give-up"))["run_id"]) for _ in range(2)] == [str(failed)] * 2

    assert await shop.engine.list_unread(failed) == ["20", "3"]
    assert not (await shop.get(failed))["holds_key"]
    assert (await shop.click("4"))["is_started"] == (how == "give-up")
    assert await read_all(shop) == [(0, "4")]


async def test_start_that_takes_the_key_raises_an_alert(server):
    await fail_on_twenty(server)

    new_id = await server.start("cart", **ADA)

    (alert,) = await list_alerts(server)
    assert f"given up, because the new run {new_id}" in alert
    assert "1 for step click" in alert


@pytest.mark.checks_route_event("POST /v1/runs/{run_id}/give-up")
async def test_loop_is_given_up_in_the_console_and_that_is_audited(server, api, caller):
    failed = await fail_on_twenty(server)

    async with signed_in(api, caller.workspace_id) as console:
        assert "Give up" in text_of(await console.open(f"/runs/{failed}"))
        await console.submit(f"/runs/{failed}/give-up")
        assert "Give up" not in text_of(await console.open(f"/runs/{failed}"))

    assert (
        await server.pool.fetchval("SELECT count(*) FROM outbox WHERE data ->> 'action' = 'run.give_up'") == 1
    )


async def test_loop_is_given_up_from_the_command_line(server, terminal):
    failed = await fail_on_twenty(server)

    done = await terminal.run("run", "cancel", str(failed), "--give-up")

    assert "Its key is free" in done.err
    assert (await server.click("4"))["is_started"]


async def test_value_that_a_completed_step_has_used_is_not_listed(shop):
    failed = await fail_on_twenty(shop, book=echo("click"), add=echo("book"))

    await shop.post(failed, "give-up")

    assert await shop.engine.list_unread(failed) == []


async def test_value_that_was_compensated_is_not_listed(shop):
    failed = await fail_on_twenty(shop, give_back=CART["jobs"]["give_back"])
    await shop.do("give_back")
    await shop.claim()

    await shop.post(failed, "give-up")

    assert (await shop.click("3"))["is_started"]
    assert await shop.engine.list_unread(failed) == []


async def test_rerun_after_giving_up_reads_each_value_once_and_holds_the_key_again(shop):
    failed = await fail_on_twenty(shop)
    await shop.click("3")
    await shop.post(failed, "give-up")

    again = await shop.rerun(failed, failed=True)
    await shop.do("add", "fail")

    assert (await shop.get(again))["holds_key"]
    await shop.rerun(again, failed=True)
    assert await read_all(shop) == [(500, "20"), (520, "3")]


async def test_running_an_owed_undo_does_not_revive_a_loop_that_was_given_up(shop):
    failed = await fail_on_twenty(shop, give_back=CART["jobs"]["give_back"])
    await shop.do("give_back", "fail")
    await shop.claim()
    await shop.post(failed, "give-up")

    await shop.rerun(failed, from_step="give_back")
    await shop.do("give_back")
    await shop.claim()

    assert (await shop.click("3"))["is_started"]


@pytest.mark.parametrize("ending", ["refusal", "child's refusal", "cancellation"])
async def test_loop_that_ends_on_purpose_frees_its_key_even_if_its_clean_up_fails(shop, ending):
    await shop.save("review", {"jobs": {"gate": {"run": "approval"}}})
    gate = call("review", "click") if ending == "child's refusal" else {"run": "approval", "needs": ["click"]}
    jobs = {"gate": gate, "add": echo("gate"), "tidy": echo("add", when="always")}
    await shop.save("cart", ACCOUNT, jobs=ACCOUNT["jobs"] | jobs)
    run_id = UUID(str((await shop.click("20"))["run_id"]))
    await shop.claim()

    await shop.post(
        (await shop.list_runs())[-1].id, "cancel" if ending == "cancellation" else "steps/gate/refuse"
    )
    await shop.do("tidy", "fail")

    assert await shop.read_statuses(run_id) == ["failed"]
    assert (await shop.post(run_id, "give-up"))["code"] == "run.not_failed_loop"
    assert (await shop.click("3"))["is_started"]


async def test_loop_whose_wait_has_expired_frees_its_key(server):
    await server.save("cart", ACCOUNT)
    run_id = await server.start("cart", **ADA)
    await server.claim()

    await server.pool.execute("UPDATE jobs SET due_at = now()")

    assert await server.read_statuses(run_id) == ["failed"]
    assert (await server.click("3"))["is_started"]


async def test_loop_that_times_out_at_work_keeps_its_key(server):
    await server.save("cart", ACCOUNT, timeout="1h")
    run_id = UUID((await server.click("3"))["run_id"])
    await server.claim()

    await server.engine.time_out(run_id)

    await server.claim()
    assert await server.read_statuses(run_id) == ["failed"]
    assert not (await server.click("4"))["is_started"]


async def test_timer_without_a_valid_time_is_a_failure(shop):
    pause = {"run": "wait", "needs": ["click"], "config": {"until": "click"}}
    await shop.save("cart", ACCOUNT, jobs=ACCOUNT["jobs"] | {"pause": pause, "add": echo("pause")})

    run_id = (await shop.click("no time"))["run_id"]

    assert (await shop.get(run_id))["holds_key"]


async def test_failed_child_frees_its_key(shop):
    await shop.save("cart", ACCOUNT)
    await shop.save("visit", {"inputs": {"customer": "string"}, "jobs": {"shop": call("cart")}})
    await shop.start("visit", **ADA)
    await shop.claim()
    await shop.click("20")
    await shop.do("add", "fail")
    await shop.claim()

    assert (await shop.click("3"))["is_started"]


@pytest.mark.parametrize("has_signal", [False, True])
async def test_retention_frees_the_key_only_if_no_signal_waits(server, has_signal):
    await fail_on_twenty(server)
    if has_signal:
        await server.click("3")

    async with server.pool.acquire() as conn, conn.transaction():
        await expire_runs(conn, -1)

    assert (await server.click("4"))["is_started"] != has_signal
