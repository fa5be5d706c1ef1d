"""Child workflows and steps that are called off, advanced one transaction at a time."""

from collections.abc import AsyncIterator
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.maintenance import invariants
from runlane.registry.automation import timeouts
from runlane.registry.runs import cancel, children
from runlane.work.model import ClaimedItem
from runlane_sdk._engine.run_state import StopRequest
from runlane_sdk._transport.protocol import WorkflowSpec
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

CHARGE = {"run": "task:steps.charge", "config": {"cents": 500}}
REFUND = {"run": "task:steps.refund", "undoes": "charge", "handles_unknown": True}
GATE = {"run": "approval"}
SAGA = {"charge": CHARGE, "refund": REFUND, "gate": GATE | {"needs": ["charge"]}}
SHIPMENT = {"ship": echo() | {"pivot": True}, "gate": GATE | {"needs": ["ship"]}}


def call(*needs: str, workflow: str = "kid", **config: object) -> dict[str, Any]:
    return {"run": "child", "needs": list(needs), "config": {"workflow": workflow, **config}}


def call_each(**config: Any) -> dict[str, Any]:
    return call(**config) | {"for_each": "list"}


def numbered(count: int) -> list[Any]:
    return [{"n": number} for number in range(count)]


@pytest_asyncio.fixture(autouse=True)
async def _check_invariants(api: ApiHarness) -> AsyncIterator[None]:
    yield
    async with api.pool.acquire() as conn:
        violations = await invariants.check(conn, None, at_rest=False)
    assert not [each for each in violations if each.name.startswith(("I2", "I5"))]


async def _children(flow: Flow) -> list[Any]:
    return await flow.list_runs(parent=flow.id)


async def _statuses(flow: Flow) -> list[str]:
    return [child["status"] for child in await _children(flow)]


async def _decide(flow: Flow, child: Any, verb: str) -> None:
    await flow.runs.post(f"runs/{child['id']}/steps/gate/{verb}")


async def _jobs(flow: Flow, step_id: str) -> list[tuple[str, str | None]]:
    await flow.advance()
    statement = "SELECT status, reason FROM jobs WHERE run_id = $1 AND step_id = $2 ORDER BY subject_id"
    return list(map(tuple, await flow.runs.api.pool.fetch(statement, flow.id, step_id)))


async def _refuse(flow: Flow, item: ClaimedItem) -> None:
    """Fail a task so that it is known to have had no effect."""
    await flow.queue.fail(item.ref, had_no_effect=True)


async def test_child_gets_a_result_as_its_input_and_returns_one(flow: Flow) -> None:
    await flow.save("kid", {"work": echo()})
    after = echo("kid") | {"arguments": {"value": "kid"}}
    await flow.start(first=echo(), kid=call("first", input="first", result="work"), after=after)
    await flow.complete(result={"order": 7})
    await flow.complete(result="parcel")

    (last,) = await flow.complete()

    (child,) = await _children(flow)
    assert (child["input"], child["parent_id"], child["trigger"]) == ({"order": 7}, flow.id, "parent")
    assert await flow.arguments(last) == {"value": "parcel"}
    assert await flow.state() == ("completed", [])


async def test_concurrency_limits_the_open_children_and_results_keep_their_order(flow: Flow) -> None:
    await flow.save("kid", {"work": echo()})
    await flow.start(numbered(3), kids=call_each(concurrency=2, result="work"))
    first, second = sorted(await flow.claim(), key=lambda item: item.id)
    await flow.queue.complete(second.ref, result="b")
    await flow.complete(result="c")
    await flow.queue.complete(first.ref, result="a")

    assert await flow.state() == ("completed", [])
    results = (await flow.runs.caller.http.get(f"/v1/runs/{flow.id}/steps/kids/results?sort=position")).json()
    assert [job["value"] for job in results["items"]] == ["a", "b", "c"]
    assert [job["child_id"] for job in results["items"]] == [each["id"] for each in await _children(flow)]


async def test_children_beyond_one_transaction_start_without_a_nudge(
    flow: Flow, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(children, "MAX_STARTS", 2)
    await flow.save("kid", {"gate": GATE})
    await flow.start(numbered(5), kids=call_each())

    assert await _statuses(flow) == ["running"] * 5


@pytest.mark.parametrize(("tolerance", "status"), [({}, "failed"), ({"tolerance": "100%"}, "completed")])
async def test_refused_child_fails_its_parent_unless_that_tolerates_it(
    flow: Flow, tolerance: dict[str, str], status: str
) -> None:
    await flow.save("kid", {"gate": GATE, "pay": echo("gate")})
    await flow.start(kid=call() | tolerance)
    await _decide(flow, (await _children(flow))[0], "refuse")

    assert not await flow.claim()
    assert await _jobs(flow, "kid") == [("failed", "refused")]
    assert await flow.state() == (status, [])


async def test_fail_fast_starts_no_child_after_a_failure(flow: Flow) -> None:
    await flow.save("kid", {"gate": GATE})
    await flow.start(numbered(3), kids=call_each(concurrency=1) | {"fail_fast": True})
    await _decide(flow, (await _children(flow))[0], "refuse")

    assert await _statuses(flow) == ["failed"]
    assert await flow.state() == ("failed", [])


async def test_cancellation_reaches_grandchildren_at_once_and_undoes_from_the_inside(flow: Flow) -> None:
    await flow.save("grandchild", SAGA)
    await flow.save("kid", {"down": call(workflow="grandchild")})
    await flow.start(book=echo(), unbook=echo() | {"undoes": "book"}, kid=call("book"))
    await flow.complete()
    await flow.complete()
    (grandchild,) = await flow.list_runs(workflow="grandchild")

    assert (await flow.post("cancel")).json()["outcome"] == "cancelled"

    approval = await flow.runs.caller.http.post(f"/v1/runs/{grandchild['id']}/steps/gate/approve")
    assert_problem(approval, 409, "step.closed")
    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    assert [item.kind for item in await flow.complete()] == ["steps.echo"]
    assert {run["status"] for run in await flow.list_runs()} == {"cancelled"}


@pytest.mark.parametrize("path", ["runs/{child}/cancel", "jobs/{job}/cancel"])
async def test_cancelling_only_a_child_fails_its_job(flow: Flow, path: str) -> None:
    await flow.save("kid", {"gate": GATE})
    await flow.start(kid=call())
    (child,) = await _children(flow)
    job_id = await flow.runs.api.pool.fetchval("SELECT id FROM jobs WHERE child_id IS NOT NULL")

    await flow.runs.post(path.format(child=child["id"], job=job_id))

    assert await _jobs(flow, "kid") == [("failed", "child_cancelled")]
    assert await _statuses(flow) == ["cancelled"]


async def test_forced_cancellation_leaves_no_child_open(flow: Flow) -> None:
    await flow.save("kid", SAGA)
    await flow.start(kid=call())
    await flow.complete()
    await flow.advance()

    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await cancel.cancel_run(conn, flow.runs.caller.workspace_id, UUID(flow.id), request=StopRequest.FORCE)

    (child,) = await _children(flow)
    assert (child["status"], child["owed_undos"]) == ("cancelled", ["refund"])


async def test_no_tolerance_covers_a_child_that_owes_an_undo(flow: Flow) -> None:
    await flow.save("kid", SAGA)
    await flow.start(kid=call() | {"tolerance": "100%"}, after=echo("kid"))
    await flow.complete()
    await _decide(flow, (await _children(flow))[0], "refuse")
    await flow.crash()

    assert await _jobs(flow, "kid") == [("failed", "child_unsettled")]
    assert await flow.statuses("kid", "after") == ["failed", "skipped"]
    assert_problem(await flow.post("rerun", failed=True), 409, "run.not_undone")

    (child,) = await _children(flow)
    await flow.runs.post(f"runs/{child['id']}/rerun", failed=True)
    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    await flow.rerun(failed=True)
    assert [item.kind for item in await flow.complete()] == ["steps.charge"]


async def test_childs_pivot_makes_it_too_late_to_cancel_its_parent(flow: Flow) -> None:
    await flow.save("kid", SHIPMENT)
    await flow.start(charge=CHARGE, refund=REFUND, kid=call("charge"))
    await flow.complete()
    await flow.complete()
    (child,) = await _children(flow)

    assert_problem(await flow.post("cancel"), 409, "run.finishing")

    await _decide(flow, child, "approve")
    assert not await flow.claim()
    assert await flow.state() == ("completed", [])


@pytest.mark.parametrize(("ships", "refunds", "status"), [(True, 0, "completed"), (False, 1, "failed")])
async def test_cancellation_waits_for_a_childs_running_pivot(
    flow: Flow, *, ships: bool, refunds: int, status: str
) -> None:
    await flow.save("kid", {"ship": SHIPMENT["ship"]})
    await flow.start(charge=CHARGE, refund=REFUND, kid=call("charge"))
    await flow.complete()
    (ship,) = await flow.claim()

    assert (await flow.post("cancel")).json()["outcome"] == "pending"

    await (flow.queue.complete(ship.ref) if ships else _refuse(flow, ship))
    assert len(await flow.complete()) == refunds
    assert await flow.state() == (status, [])


@pytest.mark.parametrize(("has_shipped", "cancellation"), [(True, "too_late"), (False, "pending")])
async def test_pending_cancellation_waits_only_for_the_clean_up_of_a_failed_child(
    flow: Flow, has_shipped: bool, cancellation: str | None
) -> None:
    await flow.save("kid", SHIPMENT | {"report": echo("gate", when="always")})
    await flow.start(kid=call())
    (ship,) = await flow.claim()
    assert (await flow.post("cancel")).json()["outcome"] == "pending"
    await flow.advance()

    await (flow.queue.complete(ship.ref) if has_shipped else _refuse(flow, ship))

    assert await _statuses(flow) == ["running"]
    assert (await flow.runs.get(flow.id))["cancellation"] == cancellation


async def test_pending_cancellation_does_not_wait_for_other_branches_of_a_failed_child(flow: Flow) -> None:
    await flow.save("shipment", SHIPMENT)
    await flow.save("kid", {"ship": call(workflow="shipment"), "gate": GATE})
    await flow.start(kid=call())
    (ship,) = await flow.claim()
    assert (await flow.post("cancel")).json()["outcome"] == "pending"

    await _refuse(flow, ship)

    assert await flow.state() == ("cancelled", [])


async def test_childs_pivot_that_fails_during_a_cancellation_fails_the_parent(flow: Flow) -> None:
    await flow.save("kid", {"charge": CHARGE, "refund": REFUND, "ship": echo("charge") | {"pivot": True}})
    await flow.start(kid=call(), alert=echo("kid", when="failure"))
    await flow.complete()
    (ship,) = await flow.claim()
    assert (await flow.post("cancel")).json()["outcome"] == "pending"

    await _refuse(flow, ship)
    refunds, alerts = await flow.complete(), await flow.complete()

    assert (len(refunds), len(alerts)) == (1, 1)
    assert await flow.state() == ("failed", [])


async def test_child_before_its_pivot_can_be_cancelled(flow: Flow) -> None:
    await flow.save("kid", {"gate": GATE, "ship": echo("gate") | {"pivot": True}})
    await flow.start(charge=CHARGE, refund=REFUND, kid=call("charge"))
    await flow.complete()
    await flow.advance()

    assert (await flow.post("cancel")).json()["outcome"] == "cancelled"

    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    assert await flow.state() == ("cancelled", [])


async def test_failure_past_a_childs_pivot_holds_the_parents_undo_until_a_rerun_goes_on(flow: Flow) -> None:
    await flow.save("kid", SHIPMENT)
    await flow.start(charge=CHARGE, refund=REFUND, kid=call("charge") | {"tolerance": "100%"})
    await flow.complete()
    await flow.complete()
    await _decide(flow, (await _children(flow))[0], "refuse")

    assert not await flow.claim()
    assert await flow.state() == ("failed", ["refund"])

    await flow.rerun(failed=True)
    await _decide(flow, (await _children(flow))[0], "approve")
    assert not await flow.claim()
    assert await flow.state() == ("completed", [])


async def test_rerun_that_keeps_a_child_is_still_past_the_childs_pivot(flow: Flow) -> None:
    await flow.save("kid", {"ship": SHIPMENT["ship"]})
    await flow.start(charge=CHARGE, refund=REFUND, kid=call("charge"), mail=echo("kid"))
    await flow.complete()
    await flow.complete()
    await flow.crash()

    await flow.rerun(failed=True)
    await flow.crash()

    assert not await flow.claim()
    assert await flow.state() == ("failed", ["refund"])


@pytest.mark.parametrize(
    ("child", "undos"), [(SAGA, ["steps.refund"]), (SAGA | {"refund": None}, ["steps.echo"])]
)
async def test_parent_undoes_a_failed_child_only_if_that_has_not_undone_itself(
    flow: Flow, child: dict[str, Any], undos: list[str]
) -> None:
    await flow.save("kid", {step_id: step for step_id, step in child.items() if step})
    await flow.start(kid=call(), back=echo() | {"undoes": "kid", "handles_unknown": True})
    await flow.complete()
    await _decide(flow, (await _children(flow))[0], "refuse")

    assert [item.kind for item in (*await flow.complete(), *await flow.complete())] == undos
    assert await flow.state() == ("failed", [])


@pytest.mark.parametrize("handles_unknown", [True, False])
async def test_parent_neither_runs_nor_owes_the_undo_that_its_child_owes(
    flow: Flow, *, handles_unknown: bool
) -> None:
    await flow.save("kid", SAGA)
    await flow.start(kid=call(), back=echo() | {"undoes": "kid", "handles_unknown": handles_unknown})
    await flow.complete()
    await _decide(flow, (await _children(flow))[0], "refuse")
    await flow.crash()

    assert not await flow.claim()
    assert await flow.state() == ("failed", [])
    assert [child["owed_undos"] for child in await _children(flow)] == [["refund"]]


async def test_rerun_keeps_completed_children_and_resumes_failed_ones_with_their_keys(flow: Flow) -> None:
    await flow.save("kid", {"work": echo()})
    await flow.start(numbered(2), kids=call_each(result="work"))
    good, bad = await flow.claim()
    key = await flow.key(bad)
    await flow.queue.complete(good.ref, result="a")
    await flow.queue.fail(bad.ref)
    (failed,) = await flow.list_runs(status="failed", workflow="kid")
    assert_problem(await flow.runs.caller.http.post(f"/v1/runs/{failed['id']}/rerun"), 409, "run.is_child")

    await flow.rerun(failed=True)

    (again,) = await flow.claim()
    assert await flow.key(again) == key
    await flow.queue.complete(again.ref, result="b")
    assert await flow.state() == ("completed", [])
    assert [child["rerun_of"] for child in await _children(flow)] == [failed["id"]]


async def test_rerun_of_a_completed_parent_starts_its_children_with_new_keys(flow: Flow) -> None:
    await flow.save("kid", {"work": echo()})
    await flow.start(kid=call())
    (first,) = await flow.complete()

    await flow.rerun()

    (second,) = await flow.claim()
    assert await flow.key(second) != await flow.key(first)


async def test_pause_holds_children_until_the_parent_is_resumed(flow: Flow) -> None:
    await flow.save("kid", {"first": echo(), "second": echo("first")})
    await flow.start(numbered(2), kids=call_each(concurrency=1))
    (first,) = await flow.claim()
    await flow.post("pause")
    await flow.queue.complete(first.ref)

    assert not await flow.claim()
    (child,) = await _children(flow)
    resumed = await flow.runs.caller.http.post(f"/v1/runs/{child['id']}/resume")
    assert_problem(resumed, 409, "run.parent_paused")

    await flow.post("resume")
    assert [len(await flow.complete()) for _ in range(3)] == [1, 1, 1]
    assert await flow.state() == ("completed", [])


async def test_workspace_at_its_limit_still_finishes_a_parents_children(flow: Flow) -> None:
    await flow.runs.api.pool.execute("UPDATE workspaces SET max_open_workflows = 1")
    await flow.save("kid", {"work": echo()})
    await flow.start(numbered(3), kids=call_each(concurrency=2))
    await flow.advance()

    refused = await flow.runs.caller.http.post("/v1/runs", json={"definition": "kid"})
    assert_problem(refused, 409, "run.too_many_open")
    assert [len(await flow.complete()) for _ in range(2)] == [2, 1]
    assert await flow.state() == ("completed", [])


async def test_wait_for_a_key_counts_toward_the_timeout_of_the_step(flow: Flow) -> None:
    await flow.save("kid", {"gate": GATE}, key="only")
    await flow.runs.post("runs", definition="kid")
    await flow.start(kid=call(timeout="1h"))
    assert await _jobs(flow, "kid") == [("pending", None)]

    await flow.runs.api.pool.execute("UPDATE jobs SET expires_at = now() WHERE expires_at IS NOT NULL")

    assert await _jobs(flow, "kid") == [("failed", "child_timed_out")]
    assert "waiting for another run with its key" in (await flow.runs.get(flow.id))["status_text"]


async def test_timeout_of_the_step_fails_its_child(flow: Flow) -> None:
    await flow.save("kid", {"gate": GATE})
    await flow.start(kid=call(timeout="1h"))
    await flow.advance()

    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        due = "SELECT payload FROM commands WHERE kind = 'timeout' AND due_at > now() + interval '59 min'"
        await timeouts.fail_run(conn, await conn.fetchval(due))

    assert await _jobs(flow, "kid") == [("failed", "child_timed_out")]


@pytest.mark.parametrize("is_sent_first", [True, False])
async def test_nobody_both_feeds_a_child_and_approves_its_parent(
    flow: Flow, api: ApiHarness, caller: Caller, *, is_sent_first: bool
) -> None:
    await flow.save("kid", {"amount": {"run": "receive"}})
    gate = GATE | {"config": {"prevent_self_approval": True}}
    await flow.start(kid=call(), gate=gate, pay=echo("kid", "gate"))
    (child,) = await _children(flow)
    paths = [f"/v1/runs/{child['id']}/steps/amount/send", f"/v1/runs/{flow.id}/steps/gate/approve"]
    requests = list(zip(paths, [{"value": 5}, {}], strict=True))
    first, second = requests if is_sent_first else reversed(requests)

    async with api.caller_in(caller.workspace_id, ["runs:write", "runs:approve"]) as other:
        await api.pool.execute("UPDATE job_histories SET supplied_by = '{someone}', created_by = 'someone'")
        assert (await other.http.post(first[0], json=first[1])).is_success
        assert_problem(await other.http.post(second[0], json=second[1]), 403, "step.own_run")


async def test_children_expire_only_after_their_parent(flow: Flow) -> None:
    await flow.save("kid", {"work": echo()})
    await flow.start(kid=call(), gate=GATE | {"needs": ["kid"]})
    await flow.complete()
    await flow.advance()

    assert await flow.count_expiring_jobs() == 0

    await flow.post("cancel")
    async with flow.runs.api.pool.acquire() as conn:
        await expire_runs(conn, days=-1)
        await expire_runs(conn, days=-1)
        assert await conn.fetchval("SELECT count(*) FROM jobs") == 0


@pytest.mark.parametrize(
    ("child", "parent", "problem"),
    [
        (None, {"kid": call()}, "Unknown workflow 'kid'"),
        ({"again": call()}, {"kid": call()}, "kid → kid"),
        ({"work": echo()}, {"kid": call(result="other")}, "Use one of: work"),
        (SAGA, {"charge": CHARGE, "refund": REFUND, "kid": call()}, "Give the step an undo"),
        (SHIPMENT, {"kid": call(), "back": echo() | {"undoes": "kid"}}, "has a pivot"),
    ],
)
async def test_parent_that_cannot_call_its_child_does_not_start(
    flow: Flow, child: dict[str, Any] | None, parent: dict[str, Any], problem: str
) -> None:
    if child:
        await flow.save("kid", child)

    response = await flow.runs.caller.http.post(
        "/v1/runs", json={"definition": {"name": "t", "jobs": parent}}
    )

    assert response.status_code == 422
    assert problem in response.json()["detail"]


@pytest.mark.parametrize(("undone", "status"), [("kid", 422), ("book", 202)])
async def test_pivot_of_a_grandchild_counts_as_the_childs(flow: Flow, undone: str, status: int) -> None:
    await flow.save("grandchild", SHIPMENT)
    await flow.save("kid", SAGA | {"down": call("gate", workflow="grandchild")})
    jobs = {"book": echo(), "kid": call("book"), "last": echo("kid"), "back": echo() | {"undoes": undone}}

    response = await flow.runs.caller.http.post("/v1/runs", json={"definition": {"name": "t", "jobs": jobs}})

    assert response.status_code == status, response.text


@pytest.mark.parametrize(("gains_approval", "status"), [(False, 202), (True, 403)])
async def test_rerun_of_a_parent_passes_no_approval_that_its_child_has_gained(
    flow: Flow, api: ApiHarness, caller: Caller, *, gains_approval: bool, status: int
) -> None:
    await flow.save("kid", {"work": echo()})
    await flow.save("outer", {"kid": call()})
    await flow.start_saved("outer")
    (work,) = await flow.claim()
    await flow.queue.fail(work.ref)
    await flow.advance()
    if gains_approval:
        await flow.save("kid", {"gate": GATE, "work": echo("gate")})

    async with api.caller_in(caller.workspace_id, ["runs:write"]) as analyst:
        response = await analyst.http.post(f"/v1/runs/{flow.id}/rerun", json={"failed": True})

    assert response.status_code == status


@pytest.mark.parametrize(("gains_approval", "status"), [(False, 202), (True, 403)])
async def test_rerun_of_a_parent_passes_no_approval_that_a_release_has_added_to_its_child(
    flow: Flow, api: ApiHarness, caller: Caller, *, gains_approval: bool, status: int
) -> None:
    async def deploy(revision: str, kid: dict[str, Any]) -> None:
        jobs = {"kid": kid, "outer": {"first": echo(), "kid": call("first")}}
        specs = [WorkflowSpec(definition={"name": name, "jobs": steps}) for name, steps in jobs.items()]
        async with api.pool.acquire() as conn, conn.transaction():
            await FakeWorker(revision, "shop", revision, ["shop"], specs).renew(conn)

    await deploy("old", {"work": echo()})
    await flow.start_saved("outer")
    (first,) = await flow.claim()
    await flow.queue.fail(first.ref)
    await flow.advance()
    await deploy("new", {"gate": GATE, "work": echo("gate")} if gains_approval else {"work": echo()})

    async with api.caller_in(caller.workspace_id, ["runs:write"]) as analyst:
        response = await analyst.http.post(f"/v1/runs/{flow.id}/rerun", json={"failed": True})

    assert response.status_code == status


async def test_writing_a_child_step_needs_the_permission_for_tasks(
    flow: Flow, api: ApiHarness, caller: Caller
) -> None:
    await flow.save("kid", {"work": echo()})

    async with api.caller_in(caller.workspace_id, ["runs:write"]) as analyst:
        response = await analyst.http.post(
            "/v1/runs", json={"definition": {"name": "t", "jobs": {"k": call()}}}
        )

    assert_problem(response, 403, "run.tasks")


@pytest.mark.parametrize(
    ("replies", "is_due", "reminders"), [(True, False, 0), (True, True, 0), (False, True, 1)]
)
async def test_reply_calls_off_the_reminder(
    flow: Flow, *, replies: bool, is_due: bool, reminders: int
) -> None:
    later = {"run": "wait", "config": {"duration": "3d"}, "unless": "reply"}
    await flow.start(later=later, reply={"run": "receive"}, remind=echo("later"))
    await flow.advance()
    if is_due:
        await flow.runs.api.pool.execute("UPDATE jobs SET due_at = now() WHERE step_id = 'later'")
    if replies:
        await flow.post("steps/reply/send", value="yes")

    assert len(await flow.complete()) == reminders
    assert await flow.state() == ("completed" if replies else "running", [])


async def test_step_that_has_not_started_is_called_off_too(flow: Flow) -> None:
    later = {"run": "receive", "needs": ["slow"], "unless": "gate"}
    await flow.start(slow=echo(), gate=GATE, later=later)
    await flow.advance()

    await flow.post("steps/gate/approve")

    assert await flow.statuses("slow", "later") == ["running", "skipped"]


async def test_child_that_is_called_off_is_undone_and_its_parent_completes(flow: Flow) -> None:
    await flow.save("kid", SAGA)
    await flow.start(
        numbered(2), reply={"run": "receive"}, kids=call_each(concurrency=1) | {"unless": "reply"}
    )
    await flow.complete()
    await flow.advance()

    await flow.post("steps/reply/send", value=1)

    assert await flow.state() == ("running", [])
    assert [item.kind for item in await flow.complete()] == ["steps.refund"]
    assert await _jobs(flow, "kids") == [("skipped", "called_off")] * 2
    assert await flow.state() == ("completed", [])


async def test_items_say_whether_a_compensation_can_follow_them_also_in_a_child(flow: Flow) -> None:
    await flow.save("inner", {"inside": echo()})
    child = {"run": "child", "config": {"workflow": "inner"}}
    await flow.start(
        plain=echo(),
        paid=echo(),
        refund=echo() | {"undoes": "paid"},
        kept=child,
        taken=child,
        back=echo() | {"undoes": "taken"},
    )

    items = await flow.claim()

    steps = "SELECT coalesce(p.step_id, j.step_id) FROM jobs j JOIN job_histories h ON h.id = j.run_id "
    steps += "LEFT JOIN jobs p ON p.id = h.parent_job_id WHERE j.work_item_id = $1"
    marked = {
        await flow.runs.api.pool.fetchval(steps, each.id): "is_compensable" in each.provenance
        for each in items
    }
    assert marked == {"plain": False, "paid": True, "kept": False, "taken": True}
