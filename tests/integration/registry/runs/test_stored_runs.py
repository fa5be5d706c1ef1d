"""What the check of a release learns about the work that a run still has to do."""

from uuid import UUID

import pytest

from runlane.registry.compatibility.step_fit import RunData
from runlane.registry.compatibility.stored_runs import CodeLoader
from tests.support.registry.shops import CART, ServerShop, call, undo
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration


async def load(server: ServerShop, run_id: UUID) -> RunData:
    await server.claim()
    async with server.pool.acquire() as conn:
        loader = CodeLoader(conn, server.flow.runs.caller.workspace_id)
        return (await loader.load_runs([run_id]))[run_id]


async def test_loop_has_its_own_unread_signals_and_repeats_until_it_is_cancelled(server: ServerShop) -> None:
    await server.save("cart", CART, jobs=CART["jobs"] | {"add": CART["jobs"]["add"] | {"pivot": True}})
    first = UUID((await server.click("a"))["run_id"])
    for value, customer in (("b", "ada"), ("c", "ada"), ("d", "ada"), ("x", "bob"), ("y", "bob")):
        await server.click(value, customer)
    await server.do("add", result={"customer": "ada"}, run_id=first)
    await server.claim()
    second = (await server.list_runs())[-1].id

    run = await load(server, second)
    assert (run.is_looping, (await load(server, first)).is_looping) == (True, False)
    assert [[each.value for each in values["click"]] for values in (run.results, run.unread)] == [
        ["b"],
        ["c", "d"],
    ]

    await server.post(second, "cancel")
    run = await load(server, second)
    assert (run.is_looping, "add" in run.remaining) == (False, True)


async def test_child_is_left_to_its_own_check_once_it_has_started(server: ServerShop) -> None:
    jobs = {"first": call("cart", keep_completed=True), "second": call("cart", "first")}
    await server.save("visit", {"inputs": CART["inputs"], "jobs": jobs})
    parent = await server.start("visit", customer="ada")

    run = await load(server, parent)
    child = await load(server, (await server.list_runs())[-1].id)

    assert (sorted(run.remaining), run.started, run.is_looping) == (["first", "second"], ["first"], False)
    assert child.parent
    assert (child.parent[0].definition, child.parent[1], child.is_looping) == (run.definition, "first", False)


async def test_ended_run_has_only_its_owed_undos_left_and_a_rerun_has_the_copied_results(
    server: ServerShop,
) -> None:
    jobs = {"quote": echo(), "charge": echo("quote"), "refund": undo("charge"), "pack": echo("charge")}
    await server.save("sale", {"jobs": jobs})
    sale = await server.start("sale")
    await server.do("quote", result=5)
    for step_id, outcome in (("charge", "complete"), ("pack", "fail"), ("refund", "fail")):
        await server.do(step_id, outcome)

    ended = await load(server, sale)
    rerun = await load(server, await server.rerun(sale, failed=True))

    assert ended.remaining == ["refund"]
    assert [each.is_completed for each in ended.results["pack"]] == [False]
    assert [[(each.value, each.is_copied) for each in run.results["quote"]] for run in (ended, rerun)] == [
        [(5, False)],
        [(5, True)],
    ]
