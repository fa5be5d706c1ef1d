"""Steps that receive a value or wait until a time, results as arguments, and runs that are found by key."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from runlane.registry.runs import task_functions
from runlane.work.functions import CallContext
from runlane.work.states import SKIPPED
from tests.support.api_harness import assert_problem
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

PAID = {"run": "receive", "needs": ["invoice"], "config": {"schema": {"type": ["integer", "null"]}}}
SHIP = echo("paid") | {"arguments": {"value": "paid"}}


@pytest.mark.checks_route_event("POST /v1/runs/{run_id}/steps/{step_id}/send")
@pytest.mark.parametrize(("is_early", "value"), [(True, 5), (False, None)])
@pytest.mark.core
async def test_value_is_received_once(flow: Flow, is_early: bool, value: object) -> None:
    await flow.start(invoice=echo(), paid=PAID, ship=SHIP)
    if not is_early:
        await flow.complete()
        await flow.advance()

    answers = await asyncio.gather(*(flow.post("steps/paid/send", value=value) for _ in range(3)))

    assert sorted(each.json()["changed"] for each in answers) == [False, False, True]
    if is_early:
        await flow.complete()
    assert await flow.arguments(*await flow.complete()) == {"value": value}
    assert await flow.state() == ("completed", [])
    assert (await flow.post("steps/paid/send", value=value)).is_success
    assert_problem(await flow.post("steps/paid/send", value=6), 409, "step.received")
    assert (
        await flow.runs.harness.value("SELECT count(*) FROM outbox WHERE data ->> 'action' = 'step.send'")
        == 1
    )


async def test_invalid_or_late_value_is_refused(flow: Flow) -> None:
    await flow.start(invoice=echo(), paid=PAID, review={"run": "approval", "needs": ["paid"]})
    await flow.complete()
    await flow.advance()

    for value in ("five", "\0", "a" * 300_000):
        assert_problem(await flow.post("steps/paid/send", value=value), 422, "step.value")
    assert_problem(await flow.post("steps/review/send", value=5), 409, "step.not_receive")
    assert_problem(await flow.post("steps/paid/approve"), 409, "step.not_approval")
    await flow.runs.api.pool.execute("UPDATE jobs SET due_at = now()")
    assert_problem(await flow.post("steps/paid/send", value=5), 409, "step.closed")
    assert await flow.state() == ("failed", [])


@pytest.mark.parametrize("is_undone", [False, True])
async def test_rerun_keeps_a_value_unless_a_step_above_was_undone(flow: Flow, is_undone: bool) -> None:
    undo = {"refund": echo() | {"undoes": "invoice", "handles_unknown": True}} if is_undone else {}
    await flow.start(None, invoice=echo(), paid=PAID, **undo)
    await flow.post("steps/paid/send", value=5)
    await flow.crash()
    await flow.complete()

    await flow.rerun(failed=True)
    await flow.complete()

    assert await flow.statuses("paid") == ["running" if is_undone else "completed"]


@pytest.mark.parametrize(
    ("days", "status"), [(-1, "completed"), (1, "running"), (400, "failed"), (None, "failed")]
)
async def test_wait_lasts_until_a_time_from_the_input_or_a_result(
    flow: Flow, days: int | None, status: str
) -> None:
    time = (datetime.now(UTC) + timedelta(days=days)).isoformat() if days else "2030-01-01T00:00:00"
    waits = {
        name: {"run": "wait", "needs": ["plan"], "config": {"until": source}}
        for name, source in {"a": "plan", "b": "$input.at"}.items()
    }
    flow.id = await flow.runs.start({"plan": echo(), **waits}, input={"at": time})

    await flow.complete(result=time)

    assert await flow.statuses("a", "b") == [status, status]


async def test_results_of_a_fan_out_arrive_whole_although_no_payload_could_hold_them(flow: Flow) -> None:
    total = echo("each") | {"arguments": {"value": "each"}}
    await flow.start(list(range(120)), each=echo() | {"for_each": "list"}, total=total)
    while (items := await flow.claim())[1:]:
        for item in items:
            await flow.queue.complete(item.ref, result=f"{item.payload['value']:3000}")

    arguments = await flow.arguments(*items)

    assert [int(each) for each in arguments["value"]] == list(range(120))
    page = await flow.runs.caller.http.get(f"/v1/runs/{flow.id}/steps/each/results?sort=position&limit=2")
    assert [int(each["value"]) for each in page.json()["items"]] == [0, 1]


@pytest.mark.parametrize(
    ("steps", "remedy"),
    [
        ({"a": echo(), "b": echo() | {"arguments": {"value": "a"}}}, "Add that step to `needs`"),
        ({"a": echo(), "b": echo("a") | {"arguments": {"valu": "a"}}}, "has no such parameter"),
        ({"a": echo() | {"arguments": {"value": "$element"}}}, "use one of: $input"),
        ({"a": {"run": "receive", "config": {"schema": {"type": "int"}}}}, "not a valid JSON Schema"),
    ],
)
async def test_wrong_source_or_schema_is_refused(flow: Flow, steps: dict[str, Any], remedy: str) -> None:
    response = await flow.runs.caller.http.post(
        "/v1/runs", json={"definition": {"name": "t", "steps": steps}}
    )

    assert remedy in response.text


@pytest.mark.parametrize("verb", ["approve", "refuse"])
@pytest.mark.core
async def test_redaction_changes_nothing_that_a_step_receives(flow: Flow, verb: str) -> None:
    reason = "Bank authorization: 884213, transfer it"
    value = {"authorization_amount": 1250, "sku": "sk-1042-blue", "note": reason}
    steps: dict[str, Any] = {
        "list": echo(),
        "paid": {"run": "receive"},
        "review": {"run": "approval", "needs": ["list", "paid"]},
    }
    for number, source in enumerate(("$input", "list", "paid")):
        steps[f"use_{number}"] = echo("list", "paid") | {"arguments": {"value": source}}
    steps["each"] = echo() | {"for_each": "list"}
    flow.id = await flow.runs.start(steps | {"last": echo("review", when="always")}, input=value)
    await flow.post("steps/paid/send", value=value)
    await flow.complete([value])

    received = [(await flow.arguments(item))["value"] for item in await flow.complete()]
    await flow.post(f"steps/review/{verb}", reason=reason)

    assert sorted(received, key=str) == [[value], value, value, value]
    (last,) = await flow.claim()
    context = CallContext(flow.runs.api.pool, last.workspace_id, last.id)
    (decision,) = await task_functions._get_results(context, ("review", None))
    assert decision.value["reason"] == reason
    assert not any(reason in step["status_text"] for step in (await flow.runs.get(flow.id))["steps"])
    event = await context.pool.fetchval(
        "SELECT data FROM outbox WHERE data ->> 'action' = $1", f"step.{verb}"
    )
    assert (event["reason"], event["metadata"]) == ("Bank authorization: ***", {"redactedFields": ["reason"]})


async def test_starting_again_can_return_the_run_with_the_same_key(flow: Flow) -> None:
    async def start(number: int) -> str:
        definition = {"name": "order", "key": {"input": "n"}, "jobs": {"a": echo()}}
        return str(
            (await flow.runs.post("runs?reuse=true", definition=definition, input={"n": number}))["run_id"]
        )

    (flow.id,) = set(await asyncio.gather(start(1), start(1), start(1)))
    await flow.complete()
    assert await flow.state() == ("completed", [])

    assert await start(1) == flow.id
    assert await start(2) != flow.id
    found = (await flow.runs.caller.http.get("/v1/runs?key=order/1")).json()["items"]
    assert [run["id"] for run in found] == [flow.id]


async def test_run_goes_on_without_an_optional_value(flow: Flow) -> None:
    await flow.start(paid={"run": "receive", "config": {"optional": True}}, ship=SHIP)
    assert not await flow.claim()

    await flow.runs.api.pool.execute("UPDATE jobs SET due_at = now()")

    assert await flow.arguments(*await flow.complete()) == {"value": None}


PAYMENT = {"run": "receive", "needs": ["review"]}


async def test_early_value_is_shown_and_undone_and_then_satisfies_no_rerun(flow: Flow) -> None:
    refund = echo() | {"undoes": "payment", "arguments": {"value": "$result"}}
    await flow.start(review={"run": "approval"}, payment=PAYMENT, refund=refund, ship=echo("payment"))
    await flow.post("steps/payment/send", value="ch_1")
    assert not await flow.claim()

    await flow.post("steps/review/refuse")

    assert await flow.arguments(*await flow.complete()) == {"value": "ch_1"}
    assert await flow.state() == ("failed", [])
    assert (await flow.runs.results(flow.id))["payment"] == "ch_1"
    results = await flow.runs.caller.http.get(f"/v1/runs/{flow.id}/steps/payment/results")
    assert [each["value"] for each in results.json()["items"]] == ["ch_1"]
    await flow.rerun(failed=True)
    await flow.post("steps/review/approve")
    assert_problem(await flow.post("steps/payment/send", value="ch_1"), 409, "step.undone")
    assert not await flow.claim()
    await flow.post("steps/payment/send", value="ch_2")
    await flow.complete()
    assert await flow.state() == ("completed", [])


@pytest.mark.parametrize("has_undo", [True, False])
async def test_value_for_a_branch_that_is_not_taken_reaches_only_its_undo(flow: Flow, has_undo: bool) -> None:
    join = echo("other", "payment", when="any") | {"arguments": {"value": "payment"}}
    undo = {"refund": echo() | {"undoes": "payment"}} if has_undo else {}
    await flow.start(None, other=echo(), review=echo("other"), payment=PAYMENT, join=join, **undo)
    await flow.post("steps/payment/send", value="ch_1")
    await flow.complete()
    await flow.queue.fail((await flow.claim())[0].ref, reason=SKIPPED)

    assert await flow.arguments(*await flow.complete()) == {"value": None}
    assert len(await flow.complete()) == has_undo
    assert await flow.state() == ("completed", [])


async def test_approver_sees_the_values_of_guarded_steps_and_cannot_send_them(flow: Flow) -> None:
    review = {"run": "approval", "config": {"prevent_self_approval": True}}
    receiving = {name: {"run": "receive"} for name in ("account", "amount", "aside")}
    await flow.start(
        None,
        review=review,
        audit=review,
        payment=PAYMENT,
        pay=echo("payment", "account", "amount", "audit"),
        **receiving,
    )
    async with (
        flow.runs.api.caller_in(flow.runs.caller.workspace_id, name="ana") as ana,
        flow.runs.api.caller_in(flow.runs.caller.workspace_id, name="bo") as bo,
        flow.runs.api.caller_in(flow.runs.caller.workspace_id, name="cy") as cy,
    ):
        await flow.post("steps/account/send", bo, value="DE89")

        approval = (await ana.http.get(f"/v1/runs/{flow.id}/steps/review/approval")).json()
        assert {each["label"]: each["result"] for each in approval["results"]} == {
            "account": "DE89",
            "amount (yet to arrive)": None,
            "payment (yet to arrive)": None,
        }
        assert_problem(await flow.post("steps/review/approve", bo), 403, "step.own_run")
        assert (await flow.post("steps/review/approve", ana)).is_success
        assert (await flow.post("steps/audit/approve", cy)).is_success
        assert_problem(await flow.post("steps/amount/send", cy, value=1), 403, "step.own_run")
        for step_id in ("amount", "payment"):
            assert_problem(await flow.post(f"steps/{step_id}/send", ana, value=1), 403, "step.own_run")
            assert (await flow.post(f"steps/{step_id}/send", bo, value=1)).is_success
        assert (await flow.post("steps/aside/send", ana, value=1)).is_success
