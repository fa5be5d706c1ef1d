"""What an approval shows, and who counts as having asked for it."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from lanes.tasks.triggers import start_triggered
from runlane.alerts.messages.model import EventSummary
from runlane.alerts.messages.service import describe_events
from runlane.registry.runs import start
from runlane.registry.runs.approvals import MAX_VALUES
from tests.support.api_harness import assert_problem
from tests.support.console.client import signed_in, text_of
from tests.support.databases import Database
from tests.support.old_rows import convert_old_rows
from tests.support.registry.run_changes import close_step
from tests.support.registry.task_steps import Runs, echo
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

GUARDED = {"gate": {"run": "approval", "config": {"prevent_self_approval": True}}, "pay": echo("gate")}


@pytest_asyncio.fixture
async def ana(runs: Runs) -> AsyncIterator[Runs]:
    await save(runs.caller, "pay", on="emitted:due", jobs=GUARDED)
    async with runs.api.caller_in(runs.caller.workspace_id, name="ana") as caller:
        yield replace(runs, caller=caller)


async def is_barred(runs: Runs, run_id: str) -> bool:
    response = await runs.caller.http.post(f"/v1/runs/{run_id}/steps/gate/approve")
    if response.is_error:
        assert_problem(response, 403, "step.own_run")
    return response.is_error


async def emit(runs: Runs, **fields: object) -> str:
    """Emit the event that `pay` subscribes to, and return the id of its run."""
    await runs.post("events", name="due", **fields)
    await start_triggered(runs.api.pool)
    return str(await runs.harness.value("SELECT id FROM job_histories WHERE name = 'pay'"))


async def proceed(runs: Runs, run_id: str, ended: str, following: str) -> None:
    await runs.claim()
    async with runs.api.pool.acquire() as conn, conn.transaction():
        await close_step(conn, UUID(run_id), ended)
        await start.open_steps(conn, UUID(run_id), {following: None})


async def test_api_console_and_message_show_overrides_and_results(runs: Runs) -> None:
    steps = {
        "lines": echo(),
        "price": echo() | {"for_each": "lines", "tolerance": 1},
        "gate": {"run": "approval", "needs": ["price"]},
        "pay": echo("gate", value="staging"),
        "aside": echo("lines"),
    }
    run_id = await runs.start(steps, config={"pay": {"value": "production"}})
    lines = list(range(MAX_VALUES + 3))
    await runs.queue.complete((await runs.claim())[0].ref, result=lines)
    await proceed(runs, run_id, "lines", "price")
    failing, *others = [each.ref for each in await runs.claim()]
    await runs.queue.fail(failing)
    await runs.queue.complete(*others, result={"cents": 9, "password": "hunter2"})
    await proceed(runs, run_id, "price", "gate")
    label = "price (1 not completed, 2 more not shown)"

    approval = await runs.get(f"{run_id}/steps/gate/approval")
    assert approval["overrides"] == (await runs.get(run_id))["overrides"] == {"pay": {"value": "production"}}
    assert [each["label"] for each in approval["results"]] == [label, "lines"]
    assert approval["results"][1]["result"] == lines
    assert approval["next_steps"] == [
        {"step_id": "pay", "run": "task:steps.echo", "config": {"value": "production"}}
    ]

    async with signed_in(runs.api, runs.caller.workspace_id, "admins", "bo") as console:
        assert "production" in text_of(await console.open(f"/runs/{run_id}"))
        form = text_of(await console.open(f"/runs/{run_id}/steps/gate/approve"))
    for expected in ('Override pay.value "production"', f"Result of {label}", '"cents": 9'):
        assert expected in form

    data = {"run_id": run_id, "step_id": "gate"}
    event = EventSummary(runs.caller.workspace_id, "workflow.approval.requested", f"run/{run_id}", data)
    async with runs.api.pool.acquire() as conn:
        (message,) = await describe_events(conn, [event])
    assert "production" in dict(message.facts)["Overrides"]
    assert dict(message.facts)["Results"].startswith(f"{label}: [{{'cents': 9")
    assert "hunter2" not in str(message)


@pytest.mark.parametrize(
    ("edit", "later_edit", "expected"),
    [
        ({"input": {"n": 2}}, {"input": {"n": 2, "m": 1}}, True),
        ({"input": {"n": 2}}, {"input": {"n": 3}}, False),
        ({"input": {"n": [2]}}, {"input": {"n": [2, 3]}}, True),
        ({"input": {}}, {"name": "other"}, True),
        ({"config": {"pay": {"value": 1}}}, {"input": {"n": 3}}, True),
        ({"config": {"pay": {"value": 1}}}, {"config": {}}, False),
        ({"cron": "0 7 * * *", "input": {"n": 1}}, {"name": "other"}, False),
    ],
)
async def test_editor_of_a_schedule_is_barred_while_a_choice_stands(
    runs: Runs, ana: Runs, edit: dict[str, Any], later_edit: dict[str, Any], expected: bool
) -> None:
    schedule = await runs.post("schedules", name="daily", definition="pay", cron="0 6 * * *", input={"n": 1})
    path = f"/v1/schedules/{schedule['id']}"
    for http, body in ((ana.caller.http, edit), (runs.caller.http, later_edit)):
        headers = {"If-Match": (await http.get(path)).headers["ETag"]}
        (await http.patch(path, json=body, headers=headers)).raise_for_status()

    run_id = (await runs.post(f"schedules/{schedule['id']}/run"))["run_id"]

    assert await is_barred(ana, run_id) == expected


async def test_creator_and_overrides_of_a_schedule_reach_its_runs_and_their_reruns(
    runs: Runs, ana: Runs
) -> None:
    overrides = {"pay": {"value": 1}}
    schedule = await ana.post("schedules", name="daily", definition="pay", cron="0 6 * * *", config=overrides)
    run_id = (await runs.post(f"schedules/{schedule['id']}/run"))["run_id"]
    await runs.post(f"runs/{run_id}/cancel")

    rerun = await runs.get((await runs.post(f"runs/{run_id}/rerun"))["run_id"])

    assert (rerun["overrides"], rerun["supplied_by"]) == (overrides, ["ana", "test"])


async def test_sender_of_an_event_is_barred_and_the_definitions_author_is_not(runs: Runs, ana: Runs) -> None:
    run_id = await emit(ana)

    assert await is_barred(ana, run_id)
    assert not await is_barred(runs, run_id)


@pytest.mark.parametrize("way", ["step", "item", "debounce"])
async def test_whoever_caused_the_emitting_task_is_barred(runs: Runs, ana: Runs, way: str) -> None:
    item: dict[str, object] = {"kind": "steps.echo", "payload": {}}
    if way == "debounce":
        item |= {"key": "k", "debounce_s": 60}
        await runs.post("work-items", items=[item])
    if way == "step":
        await ana.start({"first": echo()})
    else:
        await ana.post("work-items", items=[item])
    await runs.queue.make_due()
    (emitter,) = await runs.claim()

    assert await is_barred(ana, await emit(runs, caused_by=str(emitter.id)))


async def test_starters_of_runs_without_recorded_suppliers_stay_barred(
    runs: Runs, ana: Runs, database: Database
) -> None:
    original = await ana.start(GUARDED)
    await runs.post(f"runs/{original}/cancel")
    rerun = (await runs.post(f"runs/{original}/rerun"))["run_id"]
    await runs.api.pool.execute("UPDATE job_histories SET supplied_by = DEFAULT")
    await convert_old_rows(database)

    assert await is_barred(ana, rerun)
    assert await is_barred(runs, rerun)


async def test_override_cannot_allow_self_approval(ana: Runs) -> None:
    body = {"definition": "pay", "config": {"gate": {"prevent_self_approval": False}}}

    assert_problem(await ana.caller.http.post("/v1/runs", json=body), 422, "definition.invalid")
    await ana.post("runs", definition="pay", config={"gate": {"timeout": "1h"}})
