"""Searching and filtering the list of runs."""

from datetime import timedelta
from typing import Any, Final
from uuid import UUID

import pytest

from runlane.maintenance.thin_runs import thin_runs
from runlane.registry.inspection.waits import Wait
from runlane.registry.jobs.step_warnings import review_all
from runlane.registry.runs import search
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.manual_runs import Flow
from tests.support.registry.orders import list_runs, place_order
from tests.support.registry.task_steps import echo

pytestmark = [pytest.mark.integration, pytest.mark.ci]

PHRASES: Final = {
    Wait.APPROVAL: "Waiting for approval",
    Wait.VALUE: "Waiting for a signal",
    Wait.TIME: "Sleeping until",
    Wait.RETRY: "Next attempt at",
    Wait.WORKER: "Queued",
    Wait.RESUME: "Paused.",
    Wait.REPAIR: "No running worker",
}


async def find(caller: Caller, **filters: Any) -> list[str]:
    return [run["id"] for run in await list_runs(caller, **filters)]


async def test_search_finds_a_run_by_key_id_or_input(api: ApiHarness, caller: Caller) -> None:
    first = await place_order(caller, 1007, customer={"name": 'Zoë "Z" Ray'}, lines=[{"sku": "50%_off"}])
    second = await place_order(caller, 21007, file="C:\\new", total=99.5, city="KÖLN")
    async with api.caller("theirs") as other:
        foreign = await place_order(other, 1007)
    expected = {
        **dict.fromkeys(["1007", "order #1007", "order_id=1007", "CHECKOUT"], (second, first)),
        **dict.fromkeys(['"1007"', "checkout/1007", "ray zoë", "50%_", "%", '"Z"'], (first,)),
        **dict.fromkeys([first, first.upper(), f"…{first[-8:]}"], (first,)),
        **dict.fromkeys(["C:\\new", "99.5", "köln"], (second,)),
        **dict.fromkeys(["1008", "ray 21007", "1.07", "(", "=", "***:", foreign, first[:5]], ()),
    }
    assert {text: tuple(await find(caller, search=text)) for text in expected} == expected


async def test_search_finds_a_run_whose_jobs_were_deleted(api: ApiHarness, caller: Caller) -> None:
    run_id = await place_order(caller, 7)
    await caller.http.post(f"/v1/runs/{run_id}/cancel")
    await api.pool.execute("UPDATE job_histories SET jobs_pruned_at = now()")

    assert (await find(caller), await find(caller, search="7")) == ([], [run_id])


async def test_credentials_are_neither_listed_nor_matched_even_in_a_rerun(caller: Caller) -> None:
    secrets = {"login": {"password": "hunter2-violet"}, "db": "postgres://ana:kettle99@db.test/shop"}
    run_id = await place_order(caller, 7, lines=[{"sku": "a"}], **secrets)
    await caller.http.post(f"/v1/runs/{run_id}/cancel")
    await caller.http.post(f"/v1/runs/{run_id}/rerun")

    listed = await list_runs(caller, search="db.test")

    assert len(listed) == 2
    assert listed[0]["input_summary"].startswith("order_id: 7, db: postgres://")
    assert listed[0]["input_summary"].endswith("lines: 1 item")
    for secret in ("hunter2", "kettle"):
        assert secret not in str(listed)
        assert await find(caller, search=secret) == []


async def test_kind_and_workflow_select_what_they_name(flow: Flow) -> None:
    api, caller = flow.runs.api, flow.runs.caller
    scan = await api.start_run(caller, await api.add_target(caller))
    order = await place_order(caller, 7)
    inline = await flow.runs.start({"a": echo()}, name="checkout", input={"n": 1})

    assert await find(caller, kind="workflow") == [inline, order]
    assert await find(caller, kind="scan") == [scan]
    assert await find(caller, workflow="checkout") == [order]
    assert await find(caller, workflow="t") == [inline]
    assert await find(caller, workflow="check") == []
    assert await find(caller, waits_for="worker", kind="scan") == [scan]
    labels = [(run["kind"], run["label"]) for run in await list_runs(caller)]
    assert labels == [("workflow", "n: 1"), ("workflow", "checkout/7"), ("scan", None)]


async def read_waits(flow: Flow) -> set[str]:
    """Return the filters that find the run, after checking that its steps' sentences name just those."""
    await flow.advance()
    text = " ".join(step["status_text"] for step in (await flow.runs.get(flow.id))["steps"])
    waits = {wait.value for wait in Wait if await find(flow.runs.caller, waits_for=wait.value)}
    assert waits == {wait for wait in Wait if PHRASES[wait] in text}, text
    return waits


async def test_waits_of_parallel_steps_agree_with_their_sentences(flow: Flow) -> None:
    await flow.start(
        gate={"run": "approval"},
        paid={"run": "receive", "config": {"timeout": "1d"}},
        hold={"run": "wait", "needs": ["gate"], "config": {"duration": "2d"}},
    )
    assert await read_waits(flow) == {"approval", "value"}
    assert await find(flow.runs.caller, waits_for=["retry", "value"]) == [flow.id]
    await flow.post("steps/gate/approve")
    assert await read_waits(flow) == {"time", "value"}
    await flow.post("steps/paid/send", value=1)
    await flow.post("pause")
    assert await read_waits(flow) == {"time", "resume"}
    await flow.post("cancel")
    assert await read_waits(flow) == set()


async def test_waits_of_a_task_agree_with_its_sentence(flow: Flow) -> None:
    await flow.start(reserve={"run": "task:steps.reserve"})
    assert await read_waits(flow) == {"worker"}
    (item,) = await flow.claim()
    assert await read_waits(flow) == set()
    await flow.queue.fail(item.ref, transient=True, delay=timedelta(minutes=20))
    assert await read_waits(flow) == {"retry"}


async def test_task_without_a_worker_waits_for_a_repair(flow: Flow) -> None:
    await flow.start(a=echo())
    await flow.advance()
    async with flow.runs.api.pool.acquire() as conn:
        await conn.execute("UPDATE work_kinds SET live_until = now() - interval '1 hour'")
        await conn.execute("UPDATE run_steps SET opened_at = opened_at - interval '1 min'")
        await review_all(conn)
    assert await read_waits(flow) == {"worker", "repair"}


@pytest.mark.parametrize("max_listed", [1, 100])
async def test_many_and_few_matches_give_the_same_pages(
    caller: Caller, monkeypatch: pytest.MonkeyPatch, max_listed: int
) -> None:
    monkeypatch.setattr(search, "MAX_LISTED_MATCHES", max_listed)
    ids = [await place_order(caller, number) for number in (17, 170, 171, 28)]

    first = (await caller.http.get("/v1/runs", params={"search": "checkout/17", "limit": 2})).json()
    rest = await find(caller, search="checkout/17", after=first["next"])

    assert [run["id"] for run in first["items"]] + rest == ids[2::-1]
    assert await find(caller, search="checkout/17", id=[ids[0], ids[1], ids[3]]) == ids[1::-1]


async def test_retention_removes_an_input_from_the_search(api: ApiHarness, caller: Caller) -> None:
    run_id = await place_order(caller, 7, customer="zoe@example.test")
    await caller.http.post(f"/v1/runs/{run_id}/cancel")
    await api.pool.execute("DELETE FROM jobs; UPDATE job_histories SET jobs_pruned_at = now()")
    assert await find(caller, search="zoe") == [run_id]

    async with api.pool.acquire() as conn, conn.transaction():
        assert await thin_runs(conn, [UUID(run_id)])

    assert await api.pool.fetchval("SELECT text FROM run_search_texts") == '"checkout/7"\n"checkout"\n{}'
    assert await find(caller, search="checkout/7") == [run_id]


async def test_runs_sort_by_their_time_from_creation_to_end(api: ApiHarness, caller: Caller) -> None:
    short, long, still_open = [await place_order(caller, number) for number in (1, 2, 3)]
    age = """UPDATE job_histories SET created_at = coalesce(closed_at, now()) - $2::int * interval '1 hour'
             WHERE id = $1"""
    for run_id in (short, long):
        await caller.http.post(f"/v1/runs/{run_id}/cancel")
    for run_id, hours in ((short, 1), (long, 3), (still_open, 2)):
        await api.pool.execute(age, run_id, hours)

    first = (await caller.http.get("/v1/runs", params={"sort": "-duration", "limit": 1})).json()
    rest = await find(caller, sort="-duration", after=first["next"])

    assert [first["items"][0]["id"], *rest] == [long, still_open, short]


async def test_every_plan_for_many_matches_finds_the_same_runs(
    flow: Flow, monkeypatch: pytest.MonkeyPatch
) -> None:
    api, caller = flow.runs.api, flow.runs.caller
    orders = [await place_order(caller, number, city="Bonn" if number > 2 else "Ulm") for number in range(19)]
    refund = await flow.runs.start({"a": echo()}, input={"of": f"checkout {orders[0]}"})
    await flow.runs.start({"a": echo()})
    async with api.caller("theirs") as other:
        await place_order(other, 1, city="Bonn Ulm")
    monkeypatch.setattr(search, "MAX_LISTED_MATCHES", 1)
    monkeypatch.setattr(search, "PLAN_SAMPLE_PERCENT", 100)
    expected = {
        "CHECK": (search.SearchPlan(names=("checkout",)), [*orders, refund]),
        'checkout "bonn"': (search.SearchPlan(excludes_misses=True), orders[3:]),
        "ulm": (search.SearchPlan(), orders[:3]),
        orders[0]: (search.SearchPlan(), [orders[0], refund]),
    }

    for text, (plan, run_ids) in expected.items():
        async with api.pool.acquire() as conn:
            assert await search.plan_search(conn, caller.workspace_id, text) == plan
        assert await find(caller, search=text) == run_ids[::-1]
