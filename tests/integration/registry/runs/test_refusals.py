"""Refusing an approval runs no handler for work that never started. Most tests also run in the fixture."""

import pytest

from tests.support.registry.shops import call, undo
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

JOBS = {
    "build": echo(),
    "unbuild": undo("build"),
    "gate": {"run": "approval", "needs": ["build"]},
    "deploy": echo("gate"),
    "roll_back": echo("deploy", when="failure"),
    "page": echo("roll_back", when="failure"),
    "tell": echo("deploy", "gate", when="failure"),
    "drop_build": echo("deploy", "build", when="failure"),
    "unlock": echo("deploy", when="always"),
}
AFTER_REFUSAL = {"tell", "drop_build", "unlock", "unbuild"}


async def start_gated(shop, jobs=JOBS):
    await shop.save("release", {"jobs": jobs})
    run_id = await shop.start("release")
    await shop.do("build")
    await shop.claim()
    return run_id


async def complete_all(shop):
    done = set()
    while tasks := await shop.claim():
        done.add(tasks[0].step_id)
        await shop.engine.finish(tasks[0].id, "complete", None)
    return done


async def test_refusal_skips_the_handlers_of_steps_that_never_started(shop):
    await shop.post(await start_gated(shop), "steps/gate/refuse")

    assert await complete_all(shop) == AFTER_REFUSAL


async def test_skipped_handler_does_not_say_that_nothing_failed(server):
    run_id = await start_gated(server)
    await server.post(run_id, "steps/gate/refuse")
    await complete_all(server)

    texts = {step["step_id"]: step["status_text"] for step in (await server.get(run_id))["steps"]}

    assert texts["roll_back"] == "Not needed: the steps that it handles never started."


async def test_expiry_does_the_same_and_the_approver_is_told_beforehand(server):
    path = f"{await start_gated(server)}/steps/gate/approval"
    before = await server.flow.runs.get(path)

    await server.pool.execute("UPDATE jobs SET due_at = now() WHERE completed_at IS NULL")

    assert (
        await complete_all(server) == {each["step_id"] for each in before["refusal_steps"]} == AFTER_REFUSAL
    )
    assert (await server.flow.runs.get(path))["refusal_steps"] == []


async def test_handler_runs_after_an_approved_step_fails(shop):
    await shop.post(await start_gated(shop), "steps/gate/approve")

    await shop.do("deploy", "fail")

    assert await complete_all(shop) == AFTER_REFUSAL | {"roll_back", "page"}


async def test_handler_runs_if_something_else_has_failed_too(shop):
    jobs = {name: JOBS[name] for name in ("build", "gate", "roll_back")}
    run_id = await start_gated(shop, jobs | {"migrate": echo(), "deploy": echo("gate", "migrate")})

    await shop.post(run_id, "steps/gate/refuse")
    await shop.do("migrate", "fail")

    assert await complete_all(shop) == {"roll_back"}


@pytest.mark.parametrize("is_refused", [True, False])
async def test_refusal_in_a_child_counts_as_one_but_its_failure_does_not(shop, is_refused):
    await shop.save("review", {"jobs": {"ask": {"run": "approval"}, "sign": echo("ask")}})
    await start_gated(shop, JOBS | {"gate": call("review", "build")})
    child = (await shop.list_runs())[-1].id

    await shop.post(child, f"steps/ask/{'refuse' if is_refused else 'approve'}")
    if not is_refused:
        await shop.do("sign", "fail")

    assert await complete_all(shop) == AFTER_REFUSAL | (set() if is_refused else {"roll_back", "page"})


async def test_saving_names_the_handlers_that_a_refusal_skips(flow):
    response = await flow.runs.caller.http.put(
        "/v1/definitions", json={"definition": {"name": "r", "jobs": JOBS}}
    )

    assert sorted(each.split("'")[1] for each in response.json()["warnings"]) == ["page", "roll_back"]
