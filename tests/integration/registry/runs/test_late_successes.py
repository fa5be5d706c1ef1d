"""An attempt that was given up reports a success, and a person decides what becomes of its effect."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from api.health.workspace_problems import find_workspace_problems
from lanes.tasks.backlogs import TaskStepLoop
from runlane.maintenance import invariants
from runlane.work.model import ClaimedItem
from runlane.work.states import SKIPPED
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

CHARGE = {"run": "task:steps.charge", "config": {"cents": 500}}
CHARGE_EACH = {"run": "task:steps.charge", "for_each": "list"}
REFUND = {"run": "task:steps.refund", "undoes": "charge", "handles_unknown": True}
SHIP = echo() | {"pivot": True}
CHILD = {"run": "child", "config": {"workflow": "kid"}}


@pytest_asyncio.fixture(autouse=True)
async def _check_invariants(api: ApiHarness) -> AsyncIterator[None]:
    yield
    async with api.pool.acquire() as conn:
        violations = await invariants.check(conn, None, at_rest=False)
    assert not [each for each in violations if each.name.startswith(("I2", "I5"))]


async def find_nothing_to_undo(flow: Flow) -> None:
    await flow.queue.fail(*(item.ref for item in await flow.claim()), reason=SKIPPED)
    await flow.advance()


async def compensate_lost_charge(flow: Flow) -> ClaimedItem:
    await flow.start(charge=CHARGE, refund=REFUND)
    lost = await flow.crash()
    await find_nothing_to_undo(flow)
    assert await flow.state() == ("failed", [])
    return lost


async def succeed_late(flow: Flow, item: ClaimedItem) -> None:
    (report,) = await flow.queue.complete(item.ref, result="late")
    assert report.rejection
    await flow.advance()


async def read_run(flow: Flow) -> Any:
    await flow.advance()
    return await flow.runs.get(flow.id)


async def list_alerts(flow: Flow) -> list[str]:
    alerts = "SELECT data ->> 'reason' FROM outbox WHERE type = 'workflow.run.held'"
    return [row[0] for row in await flow.runs.api.pool.fetch(alerts)]


async def list_owing(flow: Flow) -> list[str]:
    return [run["id"] for run in await flow.list_runs(owes_undo="true")]


async def settle(flow: Flow, step_id: str, **outcome: object) -> None:
    await flow.advance()
    await flow.runs.post(f"runs/{flow.id}/steps/{step_id}/settle", reason="Checked", **outcome)


@pytest.mark.core
async def test_compensation_that_came_too_early_is_owed_until_it_runs_again(flow: Flow) -> None:
    lost = await compensate_lost_charge(flow)
    assert await flow.count_expiring_jobs() == 2

    await succeed_late(flow, lost)

    run = await read_run(flow)
    assert (run["owed_undos"], run["current_step_status"]) == (["refund"], "undo_owed")
    assert "Nothing to compensate" not in str(run)
    assert await list_owing(flow) == [flow.id]
    assert await list_alerts(flow) == [
        "A task of step charge succeeded after it was given up. "
        "Its effect may stand, so run or settle this undo: refund."
    ]
    assert await flow.count_expiring_jobs() == 0
    assert not await flow.claim(), "only a person compensates it"
    assert_problem(await flow.post("rerun"), 409, "run.not_undone")

    await flow.rerun(from_step="refund")
    assert [await flow.key(item) for item in await flow.complete()] == [await flow.key(lost)]
    assert await flow.state() == ("failed", [])
    assert await list_owing(flow) == []


async def test_lanes_process_finds_it_although_no_run_is_open(flow: Flow) -> None:
    lost = await compensate_lost_charge(flow)
    await flow.queue.complete(lost.ref)

    await asyncio.gather(*(TaskStepLoop(flow.runs.api.pool).run_pass() for _ in range(2)))

    assert (await flow.runs.get(flow.id))["owed_undos"] == ["refund"]
    assert len(await list_alerts(flow)) == 1


async def test_settlement_holds_for_a_repeated_report_but_not_for_a_second_success(flow: Flow) -> None:
    await flow.start(charge=CHARGE, refund=REFUND)
    (first,) = await flow.claim()
    await flow.queue.expire_leases()
    second = await flow.crash()
    await find_nothing_to_undo(flow)
    await succeed_late(flow, first)
    await settle(flow, "refund")

    await succeed_late(flow, first)
    assert await flow.state() == ("failed", [])

    await succeed_late(flow, second)
    assert await flow.state() == ("failed", ["refund"])
    assert len(await list_alerts(flow)) == 2


async def test_undo_that_was_settled_before_the_success_is_owed_again(flow: Flow) -> None:
    await flow.start(charge=CHARGE, refund=echo() | {"undoes": "charge"})
    lost = await flow.crash()
    await settle(flow, "refund")

    await succeed_late(flow, lost)

    assert await flow.state() == ("failed", ["refund"])


@pytest.mark.parametrize("is_retried_first", [True, False])
async def test_nothing_is_owed_if_another_attempt_succeeded(flow: Flow, is_retried_first: bool) -> None:
    await flow.start(charge=CHARGE, refund=REFUND, ship=echo("charge"))
    (lost,) = await flow.claim()
    await flow.queue.expire_leases()
    (retry,) = await flow.claim()
    if not is_retried_first:
        await succeed_late(flow, lost)
    await flow.queue.complete(retry.ref)
    await flow.crash()
    await flow.complete()

    await succeed_late(flow, lost)

    assert await flow.state() == ("failed", [])
    assert await list_alerts(flow) == []


@pytest.mark.parametrize(("undo", "owed"), [("queued", []), ("retrying", []), ("running", ["refund"])])
async def test_open_run_owes_only_an_undo_whose_last_attempt_had_begun(
    flow: Flow, undo: str, owed: list[str]
) -> None:
    await flow.start(charge=CHARGE, refund=REFUND)
    lost = await flow.crash()
    await flow.advance()
    running = [] if undo == "queued" else await flow.claim()
    if undo == "retrying":
        await flow.queue.fail(running.pop().ref, transient=True)

    await succeed_late(flow, lost)
    (refund,) = running or await flow.claim()
    await flow.queue.complete(refund.ref)

    assert await flow.state() == ("failed", owed)


async def test_undo_that_began_after_the_success_counts_although_the_review_is_later(flow: Flow) -> None:
    await flow.start(charge=CHARGE, refund=REFUND)
    lost = await flow.crash()
    await flow.complete()
    await flow.queue.complete(lost.ref)
    await flow.runs.api.pool.execute(
        "UPDATE work_attempts SET succeeded_late_at = ended_at WHERE succeeded_late_at IS NOT NULL"
    )

    assert await flow.state() == ("failed", [])


async def test_only_the_late_element_of_a_fan_out_is_compensated_again(flow: Flow) -> None:
    await flow.start([1, 2, 3], charge=CHARGE_EACH, refund=REFUND)
    done, late, lost = await flow.claim()
    await flow.queue.complete(done.ref)
    await flow.queue.fail(late.ref, lost.ref, reason="timeout")
    assert len(await flow.complete()) == 3

    for item in (late, lost):
        await succeed_late(flow, item)
        await flow.rerun(failed=True)
        assert [await flow.key(each) for each in await flow.complete()] == [await flow.key(item)]
        assert await flow.state() == ("failed", [])


async def test_earlier_iteration_of_a_loop_owes_its_leftover_and_the_loop_goes_on(flow: Flow) -> None:
    steps = {"charge": CHARGE | {"tolerance": 1}, "refund": REFUND, "more": echo("charge")}
    await flow.save("loop", steps, repeat="more")
    await flow.start_saved("loop")
    lost = await flow.crash()
    await flow.complete({})
    await find_nothing_to_undo(flow)
    (next_charge,) = await flow.claim()

    await succeed_late(flow, lost)

    assert await flow.state() == ("completed", ["refund"])
    async with flow.runs.api.pool.acquire() as conn:
        assert [each.summary for each in await find_workspace_problems(conn)] == [
            "A completed run of loop owes an undo"
        ]
    await flow.rerun(from_step="refund")
    assert [await flow.key(item) for item in await flow.complete()] == [await flow.key(lost)]
    assert await flow.state() == ("completed", [])
    assert not (await flow.queue.complete(next_charge.ref))[0].rejection


@pytest.mark.parametrize("decision", ["rerun", "settle"])
async def test_run_owes_the_undo_although_its_rerun_has_charged_with_a_new_key(
    flow: Flow, decision: str
) -> None:
    await flow.save(
        "order", {"charge": CHARGE, "refund": REFUND}, inputs={"id": "string"}, key={"input": "id"}
    )
    await flow.start_saved("order", id="a")
    original_id = flow.id
    lost = await flow.crash()
    await find_nothing_to_undo(flow)
    await flow.rerun(failed=True)
    successor_id = flow.id
    (charge,) = await flow.claim()

    await succeed_late(flow, lost)

    assert await list_owing(flow) == [original_id]
    flow.id = original_id
    if decision == "rerun":
        await flow.rerun(from_step="refund")
        assert [await flow.key(item) for item in await flow.complete()] == [await flow.key(lost)]
    else:
        await settle(flow, "refund")
    assert await list_owing(flow) == []
    assert_problem(await flow.post("rerun", failed=True), 409, "run.has_successor")
    assert (await flow.runs.get(original_id))["successor_id"] == successor_id
    await flow.queue.complete(charge.ref)
    flow.id = successor_id
    assert await flow.state() == ("completed", [])


async def test_loose_ends_that_a_rerun_has_resolved_stay_resolved(flow: Flow) -> None:
    await flow.start(
        book=echo(),
        release=echo() | {"undoes": "book"},
        ship=SHIP | {"needs": ["book"]},
        charge=CHARGE | {"needs": ["book"]},
        refund=REFUND,
    )
    original_id = flow.id
    await flow.complete()
    items = await flow.claim()
    await flow.queue.fail(*(item.ref for item in items), reason="timeout")
    await find_nothing_to_undo(flow)
    run = await read_run(flow)
    assert (run["held_undos"], run["unknown_pivots"]) == (["release"], ["ship"])
    await flow.rerun(failed=True)
    await flow.complete()
    assert await flow.state() == ("completed", [])

    for item in items:
        await succeed_late(flow, item)

    flow.id = original_id
    run = await read_run(flow)
    assert (run["owed_undos"], run["unknown_pivots"]) == (["refund"], [])
    await flow.rerun(failed=True)
    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    run = await read_run(flow)
    assert (run["owed_undos"], run["unknown_pivots"]) == ([], [])


async def test_step_without_a_compensation_says_so_and_owes_nothing(flow: Flow) -> None:
    await flow.start(charge=CHARGE)
    lost = await flow.crash()
    assert "succeeded after" not in (await read_run(flow))["status_text"]

    await succeed_late(flow, lost)

    assert "An attempt succeeded after it was given up" in (await read_run(flow))["status_text"]
    assert await flow.state() == ("failed", [])
    assert await list_alerts(flow) == []


@pytest.mark.parametrize(("took_effect", "unknown"), [(False, ["ship"]), (True, [])])
async def test_pivot_is_unknown_again_if_a_person_had_found_no_effect(
    flow: Flow, took_effect: bool, unknown: list[str]
) -> None:
    await flow.start(ship=SHIP)
    lost = await flow.crash()
    await settle(flow, "ship", took_effect=took_effect)

    await succeed_late(flow, lost)

    assert (await read_run(flow))["unknown_pivots"] == unknown
    assert len(await list_alerts(flow)) == len(unknown)
    if unknown:
        await settle(flow, "ship", took_effect=True)
        assert (await read_run(flow))["unknown_pivots"] == []


@pytest.mark.parametrize("is_completed", [True, False])
async def test_pivot_stays_known_only_if_its_last_rerun_succeeded_with_the_same_key(
    flow: Flow, is_completed: bool
) -> None:
    await flow.start(ship=SHIP)
    lost = await flow.crash()
    await settle(flow, "ship", took_effect=False)
    await flow.rerun(failed=True)
    await flow.queue.fail(*(item.ref for item in await flow.claim()), had_no_effect=True)
    await flow.rerun(failed=True)
    (again,) = await flow.claim()
    assert await flow.key(again) == await flow.key(lost)
    if is_completed:
        await flow.queue.complete(again.ref)
    else:
        await flow.queue.fail(again.ref, had_no_effect=True)
    await flow.advance()

    await succeed_late(flow, lost)

    assert (await read_run(flow))["unknown_pivots"] == ([] if is_completed else ["ship"])


async def test_parent_names_its_child_that_owes_and_cannot_go_on(flow: Flow) -> None:
    await flow.save("kid", {"charge": CHARGE, "refund": REFUND})
    await flow.start(kid=CHILD, cancel=echo() | {"undoes": "kid"})
    lost = await flow.crash()
    await find_nothing_to_undo(flow)
    assert "pending compensation" not in (await read_run(flow))["status_text"]

    await succeed_late(flow, lost)

    (child_id,) = await list_owing(flow)
    assert f"Child workflow {child_id} has a pending compensation." in (await read_run(flow))["status_text"]
    assert_problem(await flow.post("rerun", failed=True), 409, "run.not_undone")
    await flow.runs.post(f"runs/{child_id}/steps/refund/settle", reason="Refunded by hand")
    assert "pending compensation" not in (await read_run(flow))["status_text"]


@pytest.mark.parametrize(("tolerance", "is_grandchild"), [({}, False), ({"tolerance": 1}, False), ({}, True)])
async def test_parent_owes_its_undo_if_the_step_of_its_child_has_none(
    flow: Flow, tolerance: dict[str, int], is_grandchild: bool
) -> None:
    await flow.save("grandkid", {"work": echo()})
    await flow.save(
        "kid", {"work": CHILD | {"config": {"workflow": "grandkid"}} if is_grandchild else echo() | tolerance}
    )
    undo = REFUND | {"undoes": "kid", "run": echo()["run"]}
    await flow.start(kid=CHILD, refund=undo, after=echo("kid"))
    lost = await flow.crash()
    if tolerance:
        await flow.crash()
    await flow.complete()
    assert await flow.state() == ("failed", [])

    await succeed_late(flow, lost)

    assert await list_owing(flow) == [flow.id]
    await flow.rerun(from_step="refund")
    assert len(await flow.complete()) == 1
    assert await flow.state() == ("failed", [])


async def test_success_after_the_retention_of_its_run_is_only_noted(flow: Flow) -> None:
    lost = await compensate_lost_charge(flow)
    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await expire_runs(conn, days=-1)

    await succeed_late(flow, lost)

    assert await flow.state() == ("failed", [])
    assert await flow.runs.harness.value("SELECT count(late_success_seen_at) FROM work_attempts") == 1
