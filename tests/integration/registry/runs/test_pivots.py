"""Pivots, cancellations that may come too late, and what a person can do after either."""

from typing import Any
from uuid import UUID

import pytest

from runlane.registry.automation.timeouts import fail_run
from runlane.work.model import ClaimedItem
from runlane.work.states import SKIPPED
from runlane_sdk import RunHandle
from tests.support.api_harness import assert_problem
from tests.support.console.client import signed_in, text_of
from tests.support.registry.applications import ServerClient
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

CHARGE = {"run": "task:steps.charge", "config": {"cents": 500}}
REFUND = {"run": "task:steps.refund", "undoes": "charge", "handles_unknown": True}
SHIP = echo("charge", value="ship") | {"pivot": True}
MAIL = echo("ship") | {"arguments": {"value": "ship"}}


async def start_shipping(flow: Flow, **steps: Any) -> ClaimedItem:
    """Charge for an order, and return the started item of its shipping."""
    await flow.start(None, **({"charge": CHARGE, "refund": REFUND, "ship": SHIP, "mail": MAIL} | steps))
    await flow.complete()
    (ship,) = await flow.claim()
    return ship


async def stop(flow: Flow, how: str) -> None:
    if how == "cancel":
        assert (await flow.post("cancel")).json()["outcome"] == "pending"
        return
    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await fail_run(conn, {"workspace": str(flow.runs.caller.workspace_id), "run": flow.id})


async def list_kinds(flow: Flow) -> list[str]:
    """Complete every task until the run has ended, and return what each was."""
    executed = []
    while items := await flow.complete():
        executed += [str(item.payload.get("value") or item.kind) for item in items]
    return executed


@pytest.mark.parametrize("how", ["cancel", "time out"])
@pytest.mark.parametrize("is_copied_late", [False, True])
async def test_stopping_is_too_late_if_the_running_pivot_completes(
    flow: Flow, how: str, is_copied_late: bool
) -> None:
    ship = await start_shipping(flow)
    if is_copied_late:
        await flow.queue.complete(ship.ref)
    await stop(flow, how)
    if not is_copied_late:
        await flow.advance()
        assert (await flow.runs.get(flow.id))["cancellation"] == "pending"
        await flow.queue.complete(ship.ref)

    assert await list_kinds(flow) == ["steps.echo"]
    run = await flow.runs.get(flow.id)
    assert (run["status"], run["cancellation"]) == ("completed", "too_late")
    assert "too late" in run["status_text"]


async def test_first_element_of_a_pivot_decides_a_pending_cancellation(flow: Flow) -> None:
    await flow.start([1, 2], ship=echo() | {"for_each": "list", "pivot": True})
    first, _ = await flow.claim()
    await stop(flow, "cancel")
    await flow.advance()

    await flow.queue.complete(first.ref)

    await flow.advance()
    assert (await flow.runs.get(flow.id))["cancellation"] == "too_late"


async def test_task_that_ended_just_before_a_cancellation_is_not_repeated(flow: Flow) -> None:
    await flow.start(None, charge=CHARGE, mail=echo("charge", value="mail"))
    await flow.complete()
    assert (await flow.post("cancel")).json()["outcome"] == "cancelled"

    await flow.rerun(failed=True)

    assert await list_kinds(flow) == ["mail"]


async def test_pivot_in_back_off_keeps_its_retry_through_a_cancellation(flow: Flow) -> None:
    await flow.queue.fail((await start_shipping(flow)).ref, transient=True)

    await stop(flow, "cancel")

    assert await list_kinds(flow) == ["ship", "steps.echo"]


async def test_pending_cancellation_starts_nothing_and_compensates_if_the_pivot_is_declined(
    flow: Flow,
) -> None:
    gate = {"run": "approval"}
    ship = await start_shipping(flow, gate=gate, gift=echo("gate"))
    await stop(flow, "cancel")
    await flow.post("steps/gate/approve")
    assert not await flow.claim()

    await flow.queue.fail(ship.ref, had_no_effect=True)

    assert await list_kinds(flow) == ["steps.refund"]
    assert await flow.state() == ("failed", [])
    audited = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'run.cancel'"
    assert await flow.runs.harness.value(audited) == 1


@pytest.mark.parametrize(
    ("first", "second", "status"), [("cancel", "time out", "cancelled"), ("time out", "cancel", "failed")]
)
async def test_first_of_two_pending_requests_decides_how_the_run_ends(
    flow: Flow, first: str, second: str, status: str
) -> None:
    ship = await start_shipping(flow, gate={"run": "approval"})
    await stop(flow, first)
    await stop(flow, second)

    await flow.queue.fail(ship.ref, reason=SKIPPED)

    assert await list_kinds(flow) == ["steps.refund"]
    assert await flow.state() == (status, [])


@pytest.mark.parametrize(("has_undo", "status"), [(False, "completed"), (True, "cancelled")])
async def test_cancelling_the_last_step_is_too_late_only_if_it_has_no_undo(
    flow: Flow, has_undo: bool, status: str
) -> None:
    undo = {"unbook": echo() | {"undoes": "last"}} if has_undo else {}
    await flow.start(None, charge=CHARGE, refund=REFUND, last=echo("charge"), **undo)
    await flow.complete()
    (last,) = await flow.claim()

    answer = (await flow.post("cancel")).json()
    await flow.queue.complete(last.ref)

    assert (answer["outcome"], answer["finishing"]) == ("cancelled" if has_undo else "pending", ["last"])
    assert len(await list_kinds(flow)) == 2 * has_undo
    assert await flow.state() == (status, [])


async def test_queued_pivot_is_cancelled_and_the_run_compensates(flow: Flow) -> None:
    await flow.start(None, charge=CHARGE, refund=REFUND, ship=SHIP)
    await flow.complete()
    await flow.advance()

    assert (await flow.post("cancel")).json()["outcome"] == "cancelled"

    assert await list_kinds(flow) == ["steps.refund"]


async def test_run_past_its_pivot_stops_only_on_purpose_and_then_keeps_its_charge(flow: Flow) -> None:
    await flow.queue.complete((await start_shipping(flow)).ref)
    await flow.advance()
    assert "run step cancel" in str(assert_problem(await flow.post("cancel"), 409, "run.finishing"))

    await flow.post("steps/mail/cancel")

    assert await list_kinds(flow) == []
    run = await flow.runs.get(flow.id)
    assert (run["status"], run["held_undos"]) == ("failed", ["refund"])
    assert await flow.count_expiring_jobs() == 0
    for body in list[dict[str, Any]]([{}, {"from_step": "charge", "pivots": ["ship"]}]):
        assert_problem(await flow.post("rerun", **body), 409, "run.not_undone")
    await flow.rerun(failed=True)
    assert await list_kinds(flow) == ["steps.echo"]
    assert await flow.state() == ("completed", [])


async def test_compensated_order_is_repeated_only_if_its_pivot_is_named(flow: Flow) -> None:
    await flow.queue.complete((await start_shipping(flow)).ref)
    await flow.crash()
    await flow.rerun(from_step="refund")
    assert await list_kinds(flow) == ["steps.refund"]

    assert_problem(await flow.post("rerun", failed=True), 409, "run.past_pivot")
    assert_problem(await flow.post("rerun", failed=True, pivots=["mail"]), 422, "step.not_pivot")
    await flow.rerun(failed=True, pivots=["ship"])

    assert await list_kinds(flow) == ["steps.charge", "ship", "steps.echo"]


async def test_hung_pivot_can_be_stopped_and_stays_unknown_through_a_declined_rerun(flow: Flow) -> None:
    ship = await start_shipping(flow)
    await stop(flow, "cancel")
    job_id = await flow.runs.harness.value("SELECT id FROM jobs WHERE step_id = 'ship'")
    await flow.runs.post(f"jobs/{job_id}/cancel")
    await flow.rerun(failed=True)
    (again,) = await flow.claim()
    assert await flow.key(again) == await flow.key(ship)

    await flow.queue.fail(again.ref, had_no_effect=True)

    assert await list_kinds(flow) == []
    assert (await flow.runs.get(flow.id))["unknown_pivots"] == ["ship"]
    await flow.runs.post(f"runs/{flow.id}/steps/ship/settle", took_effect=False, reason="Never left")
    await flow.rerun(failed=True)
    await flow.queue.fail((await flow.claim())[0].ref, had_no_effect=True)
    assert await list_kinds(flow) == ["steps.refund"]


async def test_recorded_result_reaches_later_steps_without_repeating_the_pivot(flow: Flow) -> None:
    await flow.queue.fail((await start_shipping(flow)).ref, reason="timeout")
    await flow.advance()
    assert_problem(await flow.post("steps/ship/settle", reason="Found"), 422, "step.outcome")

    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id, "admins") as console:
        page = text_of(await console.open(f"/runs/{flow.id}"))
        form = {"outcome": "took_effect", "result": '"parcel 7"', "reason": "The carrier has it"}
        await console.submit(f"/runs/{flow.id}/steps/ship/record", form)

    assert "may have taken effect" in page
    assert "Record outcome" in page
    assert_problem(
        await flow.post("steps/ship/settle", took_effect=False, reason="?"), 409, "step.outcome_known"
    )
    await flow.rerun(failed=True)
    (mail,) = await flow.complete()
    assert await flow.arguments(mail) == {"value": "parcel 7"}
    assert await flow.state() == ("completed", [])


async def test_fan_out_pivot_repeats_only_the_elements_that_are_not_known_to_have_left(flow: Flow) -> None:
    await flow.start([1, 2, 3], ship=echo() | {"for_each": "list", "pivot": True})
    done, *crashed = await flow.claim()
    await flow.queue.complete(done.ref)
    await flow.queue.fail(*(item.ref for item in crashed), reason="timeout")
    await flow.advance()
    record: dict[str, Any] = {"took_effect": True, "reason": "Found"}
    assert_problem(await flow.post("steps/ship/settle", **record), 422, "step.outcome")
    job_id = await flow.runs.harness.value("SELECT id FROM jobs WHERE spec ->> 'element' = '2'")

    assert (await flow.post("steps/ship/settle", job=str(job_id), **record)).json()["unknown_pivots"] == [
        "ship"
    ]

    assert await flow.count_expiring_jobs() == 0
    await flow.rerun(failed=True)
    assert await list_kinds(flow) == ["3"]


@pytest.mark.parametrize(
    ("steps", "remedy"),
    [
        ({"ship": SHIP, "back": echo() | {"undoes": "ship"}}, "cannot be undone"),
        ({"ship": {"run": "approval", "pivot": True}}, "Only a task or a child can be a pivot"),
        ({"ship": SHIP | {"if": "always"}}, "clean-up step cannot be a pivot"),
    ],
)
async def test_impossible_pivot_is_refused(flow: Flow, steps: dict[str, Any], remedy: str) -> None:
    definition = {"name": "t", "jobs": {"charge": CHARGE} | steps}

    assert remedy in (await flow.runs.caller.http.post("/v1/runs", json={"definition": definition})).text


async def test_tolerated_pivot_with_an_unknown_outcome_is_listed_until_it_is_recorded(flow: Flow) -> None:
    await flow.start([1, 2], ship=echo() | {"for_each": "list", "pivot": True, "tolerance": 1})
    done, crashed = await flow.claim()
    await flow.queue.complete(done.ref)
    await flow.queue.fail(crashed.ref, reason="timeout")
    assert await flow.state() == ("completed", [])
    assert (await flow.runs.get(flow.id))["unknown_pivots"] == ["ship"]

    recorded = await flow.post("steps/ship/settle", took_effect=True, result=2, reason="Found")

    assert recorded.json()["unknown_pivots"] == []
    assert_problem(await flow.post("rerun", failed=True), 409, "run.not_failed")


async def test_sdk_cancels_a_step_records_a_pivot_and_reruns(flow: Flow) -> None:
    ship = await start_shipping(flow)
    run = RunHandle(UUID(flow.id), ServerClient(flow.runs.caller))

    await run.acancel_step("mail", "The address is wrong.")
    await flow.queue.fail(ship.ref, reason="timeout")
    assert await flow.state() == ("failed", ["refund"])
    await run.asettle("ship", "The carrier has it.", took_effect=True, result="Parcel 7")
    flow.id = str((await run.arerun(failed=True)).id)

    (mail,) = await flow.complete()
    assert await flow.arguments(mail) == {"value": "Parcel 7"}
    assert await flow.state() == ("completed", [])


async def test_sdk_settles_a_held_undo(flow: Flow) -> None:
    await flow.queue.complete((await start_shipping(flow)).ref)
    await flow.crash()
    assert await flow.state() == ("failed", ["refund"])

    await RunHandle(UUID(flow.id), ServerClient(flow.runs.caller)).asettle("refund", "Mailed by hand")

    assert await flow.state() == ("failed", [])
