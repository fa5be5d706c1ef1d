"""The stored cause of a failed run, and the filters, counts and bulk reruns that use it."""

from importlib import import_module
from typing import Any, Final
from uuid import UUID

import pytest

from lanes.tasks.triggers import start_triggered
from runlane.bridge.bus.audit import AuditContext
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.failure_causes import read_error_type, store_causes
from runlane_sdk._engine.run_state import StopRequest
from tests.support.registry.failed_orders import (
    DECLINED,
    OUTAGE,
    fail_order,
    fail_shipment,
    fail_tolerated_parcel,
)
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

FILL: Final = import_module("migrations.versions.2027_01_05_1300_add_failure_causes").FILL
CAUSES: Final = "SELECT id, failed_step, error_type FROM job_histories ORDER BY id"
FORGET: Final = "UPDATE job_histories SET failed_step = NULL, error_type = NULL"


async def _get(flow: Flow, path: str, **filters: str) -> Any:
    response = await flow.runs.caller.http.get(f"/v1/{path}", params=filters)
    assert response.is_success, response.text
    return response.json()


async def _list(flow: Flow, **filters: str) -> list[str]:
    return sorted(run["id"] for run in (await _get(flow, "runs", **filters))["items"])


async def _count(flow: Flow, **filters: str) -> list[tuple[str | None, str, int]]:
    causes = (await _get(flow, "run-failures", **filters))["items"]
    return [(each["failed_step"], each["error_type"], each["runs"]) for each in causes]


async def _rerun(flow: Flow, **filters: object) -> tuple[list[str], list[Any]]:
    """Rerun in bulk, and return the runs that have a successor, and the skipped ones."""
    operation = await flow.runs.post("run-operations", action="rerun_failed", filter=filters)
    skipped = (await _get(flow, f"run-operations/{operation['id']}/skipped"))["items"]
    assert operation["matched"] == operation["changed"] + len(skipped)
    return await _list(flow, was_rerun="true"), skipped


async def _check_cause(flow: Flow, step_id: str | None, error_type: str | None) -> None:
    """Check the run's cause, and that the migration finds the same causes for runs without them."""
    await flow.advance()
    run = await flow.runs.get(flow.id)
    assert (run["failed_step"], run["error_type"]) == (step_id, error_type)
    pool = flow.runs.api.pool
    stored = await pool.fetch(CAUSES)
    await pool.execute(FORGET)
    await pool.execute(FILL)
    assert await pool.fetch(CAUSES) == stored


@pytest.mark.parametrize(
    ("error", "error_type"),
    [
        (OUTAGE, "ConnectionError"),
        (DECLINED, "CardDeclined"),
        ("TimeoutError\n  Traceback (most recent call last):", "TimeoutError"),
        ("shop.pay.<locals>.Refused: no", "Refused"),
        ("shop.pay.ÜberFehler: nein", "ÜberFehler"),
        ("socket.gaierror: [Errno -2] Name or service not known", "socket.gaierror"),
        ("work.timed_out: The attempt exceeded its timeout of 5 s.", "work.timed_out"),
        ("The parcel 7 is heavy: 31 kg", "task_failed"),
        ("Very_" * 30 + "Long: no", "Very_" * 20),
    ],
)
async def test_failed_task_gives_its_step_and_error_type(flow: Flow, error: str, error_type: str) -> None:
    await fail_order(flow, error)

    assert (read_error_type(error) or "task_failed") == error_type
    await _check_cause(flow, "charge", error_type)


async def test_failed_undo_does_not_replace_the_cause(flow: Flow) -> None:
    await flow.start(pay=echo(), refund={"run": "task:steps.echo", "undoes": "pay"}, ship=echo("pay"))
    await flow.complete()
    for error in (OUTAGE, DECLINED):
        (item,) = await flow.claim()
        await flow.queue.fail(item.ref, error=error, had_no_effect=True)

    await _check_cause(flow, "ship", "ConnectionError")


async def test_cause_is_the_step_that_failed_first_in_time(flow: Flow) -> None:
    await flow.start(early=echo(), late=echo())
    for item, error in zip(reversed(await flow.claim()), (OUTAGE, DECLINED), strict=True):
        await flow.queue.fail(item.ref, error=error)
        await flow.advance()

    await _check_cause(flow, "late", "ConnectionError")


async def test_refusal_is_a_cause(flow: Flow) -> None:
    await flow.start(gate={"run": "approval"}, pay=echo("gate"))
    await flow.advance()
    (await flow.post("steps/gate/refuse")).raise_for_status()

    await _check_cause(flow, "gate", "refused")


async def test_failed_undo_is_the_cause_if_the_run_was_cancelled(flow: Flow) -> None:
    refund = {"run": "task:steps.echo", "undoes": "pay"}
    await flow.start(pay=echo(), refund=refund, gate={"run": "approval", "needs": ["pay"]})
    await flow.complete()
    await flow.advance()
    (await flow.post("cancel")).raise_for_status()
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, error=OUTAGE)

    await _check_cause(flow, "refund", "ConnectionError")


async def test_run_that_could_not_start_has_no_failed_step(flow: Flow) -> None:
    schema = {"type": "object", "properties": {"cents": {"type": "integer"}}}
    await save(
        flow.runs.caller, "order", on="emitted:order.placed", input_schema=schema, jobs={"pay": echo()}
    )
    await flow.runs.post("events", name="order.placed", data={"cents": "lots"})
    await start_triggered(flow.runs.api.pool)
    (flow.id,) = await _list(flow)

    await _check_cause(flow, None, "not_started")


async def test_timeout_names_the_step_that_was_running(flow: Flow) -> None:
    flow.id = await flow.runs.start({"gate": {"run": "approval"}, "pay": echo("gate")}, timeout_s=3600)
    await flow.advance()
    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        workspace_id = flow.runs.caller.workspace_id
        await cancel_run(conn, workspace_id, UUID(flow.id), AuditContext(), StopRequest.TIMEOUT)

    await _check_cause(flow, "gate", "timed_out")


async def test_completed_run_has_no_cause_although_it_tolerated_a_failure(flow: Flow) -> None:
    await flow.start(notify=echo() | {"tolerance": "100%"})
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, error=OUTAGE)

    await _check_cause(flow, None, None)
    assert await _list(flow, error_type="unknown") == []


async def test_filters_and_counts_tell_an_outage_from_a_declined_card(flow: Flow) -> None:
    victims = [await fail_order(flow, OUTAGE) for _ in range(2)]
    declined = await fail_order(flow, DECLINED)
    early = await fail_order(flow, OUTAGE, step_id="reserve")
    await flow.runs.api.pool.execute("UPDATE job_histories SET release = 'shop@2' WHERE id = $1", declined)

    assert await _count(flow) == [
        ("charge", "ConnectionError", 2), ("charge", "CardDeclined", 1), ("reserve", "ConnectionError", 1)
    ]  # fmt: skip
    assert await _list(flow, error_type="ConnectionError") == [*victims, early]
    assert await _list(flow, failed_step="charge") == [*victims, declined]
    assert await _list(flow, release="shop@2") == [declined]
    async with flow.runs.api.pool.acquire() as conn:
        stored = await conn.fetch(CAUSES)
        await conn.execute(FORGET)
        await store_causes(conn, dict.fromkeys(row["id"] for row in stored))
        assert await conn.fetch(CAUSES) == stored, "Runs that fail together get the same causes."
    assert await _rerun(flow, error_type="ConnectionError", failed_step="charge") == (victims, [])
    assert await _rerun(flow, error_type="ConnectionError") == ([*victims, early], [])


async def test_causes_of_another_workspace_are_not_counted(flow: Flow) -> None:
    await fail_order(flow, OUTAGE)

    async with flow.runs.api.caller("other") as other:
        assert (await other.http.get("/v1/run-failures")).json() == {"items": [], "runs": 0}


async def test_run_without_a_recorded_cause_is_counted_as_unknown(flow: Flow) -> None:
    old = await fail_order(flow, OUTAGE)
    await flow.runs.api.pool.execute(FORGET)
    await fail_order(flow, OUTAGE)

    assert await _count(flow) == [("charge", "ConnectionError", 1), (None, "unknown", 1)]
    assert await _list(flow, error_type="unknown") == [old]


async def test_parent_stands_for_its_children_and_has_their_cause(flow: Flow) -> None:
    parent = await fail_shipment(flow, OUTAGE)

    await _check_cause(flow, "label", "ConnectionError")
    (listed,) = (await _get(flow, "runs"))["items"]
    assert (listed["id"], listed["children"]) == (parent, {"completed": 1, "failed": 2})
    assert await _list(flow, error_type="ConnectionError", failed_step="label") == [parent]
    assert await _count(flow) == [("label", "ConnectionError", 1)]
    assert await _count(flow, workflow="parcel") == [("label", "ConnectionError", 2)]
    assert len(await _list(flow, with_children="true")) == 4


async def test_child_that_waits_for_approval_is_listed_by_itself(flow: Flow) -> None:
    await flow.save("kid", {"gate": {"run": "approval"}})
    await flow.start(kid={"run": "child", "config": {"workflow": "kid"}})

    (child,) = await flow.list_runs(waits_for="approval")

    assert (child["parent_id"], child["started_by"]) == (flow.id, "its parent")


async def test_bulk_rerun_of_children_reruns_their_parent_once(flow: Flow) -> None:
    parent = await fail_shipment(flow, OUTAGE)
    await fail_shipment(flow, DECLINED)

    assert await _rerun(flow, workflow="parcel", error_type="ConnectionError") == ([parent], [])


@pytest.mark.parametrize(("action", "expected"), [("rerun_failed", (2, 1)), ("rerun", (3, 3))])
async def test_plan_counts_the_children_that_a_bulk_rerun_will_skip(
    flow: Flow, action: str, expected: tuple[int, int]
) -> None:
    await fail_shipment(flow, OUTAGE)
    await fail_tolerated_parcel(flow, OUTAGE)
    body = {"action": action, "filter": {"workflow": "parcel", "error_type": "ConnectionError"}}

    plan = await flow.runs.post("run-operations?plan=true", **body)
    operation = await flow.runs.post("run-operations", **body)

    assert (plan["matched"], plan["skipped_children"]) == expected
    assert (operation["matched"], operation["skipped"]) == expected


@pytest.mark.parametrize("is_child", [False, True])
async def test_bulk_rerun_skips_and_lists_a_run_with_an_unknown_pivot(flow: Flow, is_child: bool) -> None:
    await flow.save("payout", {"pay": echo() | {"pivot": True}})
    run_ids = []
    for had_no_effect in (True, False):
        if is_child:
            await flow.start(kid={"run": "child", "pivot": True, "config": {"workflow": "payout"}})
        else:
            await flow.start_saved("payout")
        (item,) = await flow.claim()
        await flow.queue.fail(item.ref, error=OUTAGE, had_no_effect=had_no_effect)
        await flow.advance()
        run_ids.append(flow.id)

    reran, (skipped,) = await _rerun(flow, error_type="ConnectionError")

    assert (reran, skipped["run_id"], skipped["code"]) == (run_ids[:1], run_ids[1], "run.unknown_pivot")
    assert "The pivot 'pay'" in skipped["detail"]
