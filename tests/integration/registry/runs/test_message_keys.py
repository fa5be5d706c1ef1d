"""A loop's idempotency keys follow its messages through a restore."""

from itertools import permutations
from uuid import UUID

import pytest

from runlane.registry.definitions.model import parse_definition
from runlane_sdk._engine.message_keys import combine_seeds, list_order_dependent
from tests.support.registry.manual_runs import expire_runs
from tests.support.registry.shops import CART, call
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

ADA = {"customer": "ada"}
RECEIVE = {"run": "receive"}
SUBSCRIPTION = {
    "charge": echo(),
    "click": RECEIVE | {"needs": ["charge"], "config": {"optional": True}},
    "add": echo("click"),
}


async def credit(server, *values):
    """Send payments, and return the keys of the tasks that each one causes."""
    keys = {}
    for value in values:
        await server.click(value)
        while tasks := await server.claim():
            keys.setdefault(value, {})[tasks[0].step_id] = tasks[0].key
            await server.engine.finish(tasks[0].id, "complete", ADA)
    return keys


def list_distinct(keys):
    return {key for steps in keys.values() for key in steps.values()}


@pytest.mark.parametrize("is_open", [True, False], ids=["open loop", "lost loop"])
async def test_effects_keep_their_keys_in_every_order(server, is_open):
    await server.save("receipt", {"jobs": {"mail": echo()}})
    await server.save(
        "cart", CART, jobs={"click": RECEIVE, "send": call("receipt", "click"), "add": echo("send")}
    )
    if is_open:
        await credit(server, "first")
    await server.back_up()
    before = await credit(server, "a", "b")

    for order in list(permutations("abc"))[1::2]:
        await server.restore()
        after = await credit(server, *order)

        assert {value: after[value] for value in before} == before
        assert len(list_distinct(after)) == 6


def test_step_below_several_messages_has_one_seed_in_every_order():
    seeds = [UUID(int=number) for number in range(3)]

    assert {combine_seeds(order) for order in permutations(seeds)} == {combine_seeds(seeds)}
    assert combine_seeds(seeds[:2]) != combine_seeds(seeds[1:])


async def test_equal_message_keys_of_two_accounts_or_workspaces_give_different_keys(server):
    await server.click("a")
    await server.click("a", "ben")
    async with server.in_other_workspace():
        await server.save("cart", CART)
        await server.click("a")

    assert len({task.key for task in await server.find("add")}) == 3


async def bill(server, *signals):
    """Return the key of each month's charge. None stands for a month without a signal."""
    keys = []
    for signal in signals:
        keys.append((await server.do("charge")).key)
        await server.claim()
        if signal:
            await server.click(signal)
        else:
            await server.pool.execute("UPDATE jobs SET due_at = now() WHERE completed_at IS NULL")
        await server.do("add", result=ADA)
    return keys


async def test_step_that_no_message_causes_keeps_its_key(server):
    await server.save("cart", CART, jobs=SUBSCRIPTION)
    await server.start("cart", **ADA)
    await server.claim()
    await server.back_up()
    months = (None, None, "upgrade", None, None)
    before = await bill(server, *months)

    await server.restore()

    assert await bill(server, *months) == before
    assert len(set(before)) == len(months)


async def test_message_key_that_is_accepted_again_gives_new_keys(server):
    first = await credit(server, "a")
    async with server.pool.acquire() as conn, conn.transaction():
        await expire_runs(conn, -1)
    await server.back_up()

    again = await credit(server, "a")
    await server.restore()

    assert again["a"] != first["a"]
    assert await credit(server, "a") == again


async def test_key_stays_in_a_rerun_and_changes_after_a_compensation_or_for_another_message(server):
    jobs = {"click": RECEIVE, "book": echo("click"), "unbook": {"run": "task:steps.echo", "undoes": "book"}}
    await server.save("cart", CART, jobs=jobs | {"add": echo("book")})
    await server.start("cart", **ADA)
    await server.claim()
    await server.back_up()
    booked = []
    for value in "ab":
        await server.restore()
        await server.click(value)
        booked.append((await server.do("book")).key)
        failed = await server.do("add", "fail")
        await server.do("unbook")
        await server.rerun(failed.run_id, failed=True)
        booked.append((await server.do("book")).key)
        assert (await server.do("add")).key == failed.key

    assert len(set(booked)) == 4


async def test_step_that_failed_for_a_compensated_message_gets_another_key_for_the_next(server):
    await server.click("a")
    await server.click("b")
    failed = await server.do("add", "fail")
    await server.do("give_back")

    await server.rerun(failed.run_id, failed=True)

    assert (await server.do("add")).key != failed.key


async def test_step_that_has_begun_without_a_message_keeps_its_key_when_one_arrives(server):
    await server.save("cart", CART, jobs=SUBSCRIPTION)
    await server.start("cart", **ADA)
    await server.do("charge")
    await server.claim()
    await server.pool.execute("UPDATE jobs SET due_at = now() WHERE completed_at IS NULL")
    begun = await server.do("add", "crash")

    await server.rerun(begun.run_id, from_step="click")
    await server.click("a")

    assert (await server.do("add")).key == begun.key


@pytest.mark.parametrize(
    ("jobs", "listed"),
    [
        (CART["jobs"], []),
        (SUBSCRIPTION, ["charge", "add"]),
        ({"click": RECEIVE, "coupon": RECEIVE, "log": echo("coupon"), "add": echo("click", "log")}, ["add"]),
        ({"add": echo()}, []),
    ],
)
def test_review_names_the_steps_whose_keys_depend_on_the_order(jobs, listed):
    assert list_order_dependent(parse_definition(CART | {"name": "cart", "jobs": jobs})) == listed
