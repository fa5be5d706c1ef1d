"""Joins, unknown outcomes, owed undos, stopping and partial reruns, advanced one transaction at a time."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from api.health.workspace_problems import find_workspace_problems
from runlane.registry.runs import task_functions
from runlane.work.functions import CallContext
from runlane.work.leases import release_leases
from runlane.work.model import ClaimedItem
from runlane.work.states import SKIPPED
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

CHARGE = {"run": "task:steps.charge", "config": {"cents": 500}}
CHARGE_EACH = {"run": "task:steps.charge", "for_each": "list"}
REFUND = {"run": "task:steps.refund", "undoes": "charge", "handles_unknown": True}
PLAIN_REFUND = echo() | {"undoes": "charge"}


@pytest_asyncio.fixture
async def analyst(api: ApiHarness, caller: Caller) -> AsyncIterator[Caller]:
    async with api.caller_in(caller.workspace_id, ["runs:read", "runs:write", "jobs:write"]) as analyst:
        yield analyst


@pytest.mark.parametrize(
    ("action", "status"),
    [
        (None, "completed"),
        ("steps/review/approve", "completed"),
        ("steps/review/refuse", "failed"),
        ("cancel", "cancelled"),
    ],
)
async def test_join_pays_only_for_a_small_or_approved_order(
    flow: Flow, action: str | None, status: str
) -> None:
    review = {"run": "approval", "needs": ["large"]}
    pay = echo("total", "review", when="any")
    await flow.start(total=echo(), large=echo("total"), review=review, pay=pay, ship=echo("pay"))
    await flow.complete()
    (large,) = await flow.claim()
    if action:
        await flow.queue.complete(large.ref)
        assert not await flow.claim()
        await flow.post(action)
    else:
        await flow.queue.fail(large.ref, reason=SKIPPED)

    executed = [*await flow.complete(), *await flow.complete()]

    assert len(executed) == (2 if status == "completed" else 0)
    assert await flow.state() == (status, [])


async def test_analyst_cancels_only_the_whole_run_which_is_undone(flow: Flow, analyst: Caller) -> None:
    await flow.start(charge=CHARGE, refund=REFUND, ship=echo("charge"))
    await flow.complete()
    await flow.advance()
    job_id = await flow.runs.harness.value("SELECT id FROM jobs WHERE step_id = 'ship'")

    assert_problem(await flow.post("steps/refund/cancel", analyst), 403, "run.tasks")
    assert_problem(await analyst.http.post(f"/v1/jobs/{job_id}/cancel"), 403, "run.tasks")
    assert_problem(await analyst.http.post("/v1/jobs/cancel", json={"run": flow.id}), 403, "run.tasks")
    assert (await analyst.http.post("/v1/jobs/cancel", json={"tool": "noop"})).is_success
    await flow.post("cancel", analyst)

    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    assert await flow.state() == ("cancelled", [])


async def test_undo_gets_the_arguments_result_and_key_of_each_possible_effect(flow: Flow) -> None:
    await flow.start([1, 2, 3, 4, 5], charge=CHARGE_EACH, refund=REFUND)
    done, crashed, declined, retried, unstarted = await flow.claim()
    await flow.queue.complete(done.ref, result="receipt")
    await flow.queue.fail(crashed.ref, reason="timeout")
    await flow.queue.fail(declined.ref, had_no_effect=True)
    await flow.queue.fail(retried.ref, transient=True)
    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await release_leases(conn, [unstarted.ref], has_started=False)
    await flow.queue.fail(*(item.ref for item in await flow.claim()), reason=SKIPPED)

    refunds = await flow.complete()

    assert {await flow.key(item): await flow.arguments(item) for item in refunds} == {
        await flow.key(done): {"cents": 1, "currency": "EUR", "result": "receipt"},
        await flow.key(crashed): {"cents": 2, "currency": "EUR", "result": None},
        await flow.key(retried): {"cents": 4, "currency": "EUR", "result": None},
    }
    assert await flow.state() == ("failed", [])


async def test_undo_must_accept_a_missing_result(flow: Flow) -> None:
    jobs = {"charge": CHARGE, "refund": REFUND | {"run": "task:steps.refund_receipt"}}

    response = await flow.runs.caller.http.post("/v1/runs", json={"definition": {"name": "t", "jobs": jobs}})

    assert "Add `| None`" in response.text


async def test_key_follows_its_element_through_reruns_until_the_run_completes(flow: Flow) -> None:
    async def read_keys(items: list[ClaimedItem]) -> dict[str, object]:
        return {await flow.key(item): item.payload["cents"] for item in items}

    await flow.start([1, 1, 2], charge=CHARGE_EACH)
    items = await flow.claim()
    await flow.queue.fail(*(item.ref for item in items))
    first = await read_keys(items)
    assert len(first) == 3

    await flow.rerun()
    await flow.complete(result=[2, 1, 1])
    assert await read_keys(await flow.complete()) == first
    await flow.rerun(from_step="charge")
    assert len(first | await read_keys(await flow.complete())) == 6


async def test_unknown_outcome_is_owed_until_a_writer_runs_the_undo(flow: Flow, analyst: Caller) -> None:
    definition = {"name": "order", "jobs": {"charge": CHARGE, "refund": PLAIN_REFUND}}
    await flow.runs.caller.http.put("/v1/definitions", json={"definition": definition})
    flow.id = (await flow.runs.post("runs", definition="order"))["run_id"]
    key = await flow.key(await flow.crash())

    assert await flow.state() == ("failed", ["refund"])
    alert = "SELECT data ->> 'reason' FROM outbox WHERE type LIKE '%workflow.run.failed'"
    assert await flow.runs.harness.value(alert) == "An undo is owed, so an effect may stand: refund."
    assert len((await analyst.http.get("/v1/runs?owes_undo=true")).json()["items"]) == 1
    for body in list[dict[str, Any]]([{}, {"failed": True}, {"from_step": "charge"}]):
        assert_problem(await flow.post("rerun", **body), 409, "run.not_undone")
    assert_problem(await flow.post("rerun", analyst, from_step="refund"), 403, "run.tasks")

    await flow.rerun(from_step="refund")
    assert [await flow.key(item) for item in await flow.complete()] == [key]
    await flow.rerun(failed=True)
    assert await flow.key(*await flow.complete()) != key
    assert await flow.state() == ("completed", [])
    assert (await analyst.http.get("/v1/runs?owes_undo=true")).json()["items"] == []


@pytest.mark.checks_route_event("POST /v1/runs/{run_id}/steps/{step_id}/settle")
async def test_failed_undo_keeps_its_jobs_until_it_is_settled(flow: Flow) -> None:
    await flow.start(charge=CHARGE, refund=REFUND)
    await flow.crash()
    await flow.crash()
    await flow.rerun(failed=True)
    assert_problem(await flow.post("steps/refund/settle", reason="Soon"), 409, "run.open")
    await flow.crash()
    assert await flow.state() == ("failed", ["refund"])
    assert await flow.count_expiring_jobs() == 0
    assert (await flow.post("steps/refund/settle", reason=" ")).status_code == 422
    assert_problem(await flow.post("steps/charge/settle", reason="By hand"), 409, "step.not_owed")

    await flow.post("steps/refund/settle", reason="By hand")

    assert await flow.state() == ("failed", [])
    assert (await flow.runs.get(flow.id))["steps"][1]["settlement"] == "test: By hand"
    audited = "SELECT data ->> 'reason' FROM outbox WHERE data ->> 'action' = 'step.settle'"
    assert await flow.runs.harness.value(audited) == "By hand"
    assert await flow.count_expiring_jobs() == 3
    await flow.rerun()
    assert [item.kind for item in await flow.claim()] == ["steps.charge"]


async def test_undo_of_a_whole_fan_out_runs_once_and_owes_the_unknown_job(flow: Flow) -> None:
    await flow.start([1, 2], charge=CHARGE_EACH, refund=PLAIN_REFUND)
    done, crashed = await flow.claim()
    await flow.queue.complete(done.ref)
    await flow.queue.fail(crashed.ref)

    assert len(await flow.complete()) == 1
    assert await flow.state() == ("failed", ["refund"])
    await flow.rerun(from_step="refund")
    assert await flow.state() == ("failed", ["refund"])


async def test_failed_saga_lets_running_tasks_end_and_withdraws_the_rest(flow: Flow) -> None:
    wait = {"run": "wait", "config": {"duration": "1d"}}
    others = {"stock": echo(value="stock"), "mail": echo(), "review": {"run": "approval"}, "wait": wait}
    await flow.start(None, charge=CHARGE, refund=REFUND, queued=echo("charge"), ship=echo("mail"), **others)
    charge, mail, stock = sorted(await flow.claim(), key=lambda item: (item.kind, len(item.payload)))
    await flow.queue.complete(charge.ref)
    await flow.advance()

    await flow.queue.fail(stock.ref)

    assert not await flow.claim()
    assert await flow.statuses("review", "wait", "queued", "ship") == ["cancelled"] * 4
    assert (await flow.runs.get(flow.id))["blocked_reason"] is None
    await flow.queue.complete(mail.ref)
    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    assert await flow.statuses("mail") == ["completed"]
    assert await flow.state() == ("failed", [])


@pytest.mark.parametrize(("fail_fast", "executed"), [(True, 2), (False, 5)])
async def test_serial_fan_out_can_stop_at_its_tolerance(flow: Flow, fail_fast: bool, executed: int) -> None:
    deploy = {"run": "task:steps.deploy", "for_each": "list", "tolerance": 1, "fail_fast": fail_fast}
    await flow.start([1, 2, 3, 4, 5], deploy=deploy)

    while items := await flow.claim():
        await flow.queue.fail(*(item.ref for item in items))

    assert await flow.runs.harness.value("SELECT count(*) FROM jobs WHERE status = 'failed'") == executed
    assert await flow.state() == ("failed", [])


async def test_rerun_within_a_tolerance_repeats_only_the_failed_element(flow: Flow) -> None:
    receipts = echo() | {"for_each": "charge"}
    await flow.start([1, 2], charge=CHARGE_EACH | {"tolerance": 1}, receipt=receipts, ship=echo("receipt"))
    done, crashed = await flow.claim()
    await flow.queue.complete(done.ref, result="first")
    await flow.queue.fail(crashed.ref)
    await flow.complete()
    await flow.complete()
    original = flow.id

    await flow.rerun(failed=True)

    assert await flow.key(*await flow.complete(result="second")) == await flow.key(crashed)
    assert [item.payload for item in await flow.complete()] == [{"value": "second"}]
    assert await flow.state() == ("completed", [])
    again = await flow.runs.caller.http.post(f"/v1/runs/{original}/rerun", json={"failed": True})
    assert_problem(again, 409, "run.has_successor")


async def test_rerun_within_a_tolerance_undoes_only_its_own_job(flow: Flow) -> None:
    await flow.start([1, 2], charge=CHARGE_EACH | {"tolerance": 1}, refund=PLAIN_REFUND)
    done, declined = await flow.claim()
    await flow.queue.complete(done.ref, result="first")
    await flow.queue.fail(declined.ref, had_no_effect=True)
    await flow.rerun(failed=True)
    (second,) = await flow.claim()
    await flow.post("cancel")
    await flow.queue.complete(second.ref, result="second")

    (refund,) = await flow.complete()

    context = CallContext(flow.runs.api.pool, refund.workspace_id, refund.id)
    assert [job.value for job in await task_functions._get_results(context, ("charge", None))] == ["second"]
    await flow.rerun(failed=True)
    assert [item.payload for item in await flow.claim()] == [{"cents": 2}]


async def test_rerun_takes_a_lock_again_that_an_undo_has_released(flow: Flow) -> None:
    release = echo(value="unlock") | {"undoes": "lock", "handles_unknown": True}
    unlock = echo("work", value="unlock")
    await flow.start(lock=echo(value="lock"), work=echo("lock", value="work"), unlock=unlock, release=release)
    executed = [*await flow.complete(), await flow.crash(), *await flow.complete()]

    await flow.rerun(failed=True)
    while items := await flow.complete():
        executed += items

    assert [item.payload["value"] for item in executed] == ["lock", "work", "unlock"] * 2


@pytest.mark.parametrize("has_undo", [True, False])
async def test_skip_does_not_hide_the_effect_of_an_earlier_attempt(flow: Flow, has_undo: bool) -> None:
    await flow.start(None, charge=CHARGE, **({"refund": REFUND} if has_undo else {}))
    await flow.queue.fail((await flow.claim())[0].ref, transient=True)

    await flow.queue.fail((await flow.claim())[0].ref, reason=SKIPPED)

    assert len(await flow.complete()) == has_undo
    assert await flow.state() == ("failed" if has_undo else "completed", [])


async def test_tolerated_job_with_an_unknown_outcome_alone_is_undone(flow: Flow) -> None:
    await flow.start([1, 2, 3], charge=CHARGE_EACH | {"tolerance": 2}, refund=REFUND)
    done, crashed, declined = await flow.claim()
    await flow.queue.complete(done.ref)
    await flow.queue.fail(crashed.ref, reason="timeout")
    await flow.queue.fail(declined.ref, had_no_effect=True)

    assert [await flow.key(item) for item in await flow.complete()] == [await flow.key(crashed)]
    assert await flow.state() == ("completed", [])
    await flow.rerun(failed=True)
    again = await flow.complete()
    assert [item.payload["cents"] for item in again] == [2, 3]
    assert await flow.key(again[0]) != await flow.key(crashed)


async def test_completed_run_owes_and_reports_the_undo_of_a_tolerated_job(flow: Flow) -> None:
    await flow.start(
        [1, 2], charge=CHARGE_EACH | {"tolerance": 1}, refund=PLAIN_REFUND | {"for_each": "charge"}
    )
    done, crashed = await flow.claim()
    await flow.queue.complete(done.ref)
    await flow.queue.fail(crashed.ref, reason="timeout")

    assert await flow.state() == ("completed", ["refund"])
    async with flow.runs.api.pool.acquire() as conn:
        assert "A completed run of t owes an undo" in [
            each.summary for each in await find_workspace_problems(conn)
        ]
    await flow.rerun(from_step="refund")
    assert [await flow.key(item) for item in await flow.complete()] == [await flow.key(crashed)]
    assert await flow.state() == ("completed", [])


async def test_rerun_skips_a_step_before_it_starts_the_join_below_it(flow: Flow) -> None:
    gate = {"run": "approval", "needs": ["optional"]}
    join = echo("first", "gate", when="any")
    await flow.start(None, first=echo(), optional=echo("first"), gate=gate, join=join)
    await flow.complete()
    (optional,) = await flow.claim()
    await flow.queue.fail(optional.ref, reason=SKIPPED)
    await flow.complete()

    await flow.rerun(from_step="gate")

    await flow.advance()
    is_in_order = """
    SELECT g.closed_at < j.opened_at FROM run_steps g JOIN run_steps j USING (run_id)
    WHERE run_id = $1 AND g.step_id = 'gate' AND j.step_id = 'join'
    """
    assert await flow.runs.harness.value(is_in_order, flow.id)
