"""The commands and the console pages for checking a deployment and for moving a run."""

import sys
from dataclasses import replace
from typing import Any

import pytest

from tests.support.api_harness import assert_problem
from tests.support.cli import Terminal
from tests.support.console.client import links_of, select, signed_in, text_of
from tests.support.registry.deployments import Shop, change

pytestmark = pytest.mark.integration

ORDER = """
order = Workflow("order")
review = order.approval("review")

@order.step(needs=[review])
def ship() -> None:
    note("ship")
"""
RENAMED = change(ORDER, ("def ship", "def deliver"))


async def test_check_needs_only_a_key_that_reads_and_fails_for_stranded_runs(
    shop: Shop, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.serve("1", ORDER)
    run_id = await shop.start(until_step="review")
    command = ("workflow", "check", "--app", "shop", "--python", sys.executable, "--app-dir")
    api = shop.runs.api

    async with api.caller_in(shop.runs.caller.workspace_id, ["runs:read", "work_items:read"], "ci") as reader:
        ci = replace(terminal, key=reader.key)
        misnamed = await ci.run(*command, str(shop.write("2", ORDER)))
        monkeypatch.setenv("RUNLANE_WORK_APP_NAME", "shop")
        passed = await ci.run(*command, str(shop.write("2", ORDER)))
        failed = await ci.run(*command, str(shop.write("3", RENAMED)))

    assert "RUNLANE_WORK_APP_NAME=shop" in misnamed.err
    assert (misnamed.code, passed.code, failed.code) == (5, 0, 10)
    assert "1 open runs" in passed.out
    assert run_id in failed.out
    assert "order.ship does not exist" in failed.out
    assert await shop.pool.fetchval("SELECT array_agg(DISTINCT name) FROM workspace_releases") == ["shop@1"]


async def test_check_sees_only_its_workspace_and_refuses_a_broken_description(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    await shop.start(until_step="review")
    code: dict[str, Any] = {"application": "shop", "modules": ["shop"], "workflows": [], "tasks": {}}
    broken = {"tasks": {"order.ship": {"signature": "x", "parameters": {"anyOf": [1]}}}}

    async with shop.runs.api.caller("theirs") as other:
        theirs = (await other.http.post("/v1/releases/check", json=code)).json()
    partial = await shop.runs.post("releases/check", **code | {"modules": ["billing"]})

    assert (theirs["runs"], theirs["stranded"]) == (0, [])
    assert (await shop.runs.post("releases/check", **code))["total"] == 1
    assert (partial["total"], partial["unchecked"]) == (0, ["order"])
    undecided = await shop.runs.post("releases/check", **code | broken)
    assert "cannot compare" in undecided["stranded"][0]["reason"]
    nameless: dict[str, object] = code | {"workflows": [{"definition": {}}]}
    assert_problem(await shop.runs.caller.http.post("/v1/releases/check", json=nameless), 422, "release.code")


async def test_console_moves_a_run_and_shows_an_attempt_of_another_release(
    shop: Shop, terminal: Terminal
) -> None:
    await shop.serve("1", ORDER)
    stays, moves = [await shop.start(until_step="review") for _ in range(2)]
    await shop.serve("2", ORDER)
    assert "shop@1 are no longer needed" in (await terminal.run("workflow", "releases")).err

    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id) as console:
        (link,) = links_of(await console.open(f"/runs/{moves}"), "a[href*=rerun-current]")
        moved = (await console.submit(link)).url.path.rpartition("/")[2]
        assert not links_of(await console.open(f"/runs/{moved}"), "a[href*=rerun-current]")
        for run_id in (stays, moved):
            await shop.approve(run_id)
            assert await shop.finish(run_id) == "completed"

        assert "with release shop@2" in text_of(await console.open(f"/runs/{stays}/steps/ship"))
        assert "with release" not in text_of(await console.open(f"/runs/{moved}/steps/ship"))


async def test_rollback_shows_its_plan_and_changes_nothing(shop: Shop, terminal: Terminal) -> None:
    await shop.serve("1", RENAMED)
    await shop.replace("2", ORDER)
    await shop.start(until_step="review")

    dry = await terminal.run("workflow", "rollback", "shop", "--dry-run")

    assert "will use shop@1" in dry.out
    assert "Cannot run on this release: order/ship" in dry.out
    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id, "admins") as console:
        dialog = await console.open("/workflows/rollback?application=shop&to=shop@1")
    assert "Cannot run on this release order/ship" in text_of(dialog, ".plan")
    assert not select(dialog, "[name=application]:not([type=hidden]), [name=to]:not([type=hidden])")
    current = "SELECT name FROM workspace_releases WHERE current_since IS NOT NULL"
    assert await shop.pool.fetchval(current) == "shop@2"
    async with shop.runs.api.caller("theirs") as other:
        theirs = await other.http.post("/v1/releases/rollback/preview", json={"application": "shop"})
    assert_problem(theirs, 404, "release.not_found")


UNSURE_CHARGE = """
from pydantic import HttpUrl

class Order(BaseModel):
    callback: HttpUrl | None = None

order = Workflow("order", Order)

@order.step
def reserve() -> str:
    return "seat"

@order.undo(reserve)
def release(result: str) -> None:
    note("release")

@order.step(needs=[reserve], max_attempts=1)
def charge() -> str:
    raise RuntimeError("The bank hung up.")

@order.undo(charge)
def refund(result: str) -> None:
    note("refund")
"""


async def test_undo_that_needs_a_missing_result_is_offered_only_once_it_accepts_none(shop: Shop) -> None:
    await shop.serve("1", UNSURE_CHARGE)
    run_id = await shop.start()
    await shop.finish(run_id)
    step = f"/runs/{run_id}/steps/refund"

    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id, "admins") as console:
        page = await console.open(step)
        refused = await shop.runs.caller.http.post(f"/v1/runs/{run_id}/rerun", json={"from_step": "refund"})
        await shop.replace("2", change(UNSURE_CHARGE, ("refund(result: str)", "refund(result: str | None)")))
        assert f"{step}/undo" in links_of(await console.open(step))
        rerun = await console.submit(f"{step}/undo")

    assert (f"{step}/undo" in links_of(page), f"{step}/settle" in links_of(page)) == (False, True)
    assert "settle 'refund', or deploy a version whose parameter 'result' accepts None" in text_of(page)
    assert "rerun this step" not in text_of(page)
    assert_problem(refused, 409, "step.needs_result")
    await shop.finish(rerun.url.path.rpartition("/")[2])
    assert shop.effects == [["1", "release"], ["2", "refund"]]


async def test_undo_that_takes_no_result_can_be_forced(shop: Shop) -> None:
    await shop.serve("1", change(UNSURE_CHARGE, ("refund(result: str)", "refund()")))
    run_id = await shop.start()
    await shop.finish(run_id)

    await shop.finish((await shop.runs.post(f"runs/{run_id}/rerun", from_step="refund"))["run_id"])

    assert shop.effects == [["1", "release"], ["1", "refund"]]


async def test_form_refuses_a_url_with_another_scheme(shop: Shop) -> None:
    await shop.serve("1", UNSURE_CHARGE)
    run_id = await shop.start(callback="HTTPS://shop.test/paid")
    await shop.finish(run_id)

    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id, "admins") as console:
        refused = await console.submit(f"/runs/{run_id}/edit", {"input_callback": "ftp://x"})

    assert refused.status_code == 422
    assert "schemes: ['http', 'https']" in text_of(refused, ".error")
