"""Who may execute a task again, approvals in reruns, and undo steps of cancelled and fanned-out steps."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.alerts.messages.model import EventSummary
from runlane.alerts.messages.service import describe_events
from runlane.registry.automation.timeouts import fail_run
from runlane.work.applications import register_kinds
from runlane.work.model import ClaimRef, WorkClaimRequest
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.sweep_jobs import completed
from tests.support.registry.task_steps import KINDS, Runs, advance_step, echo, fake_queue_worker, lanes
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = pytest.mark.integration

RELEASE: dict[str, Any] = {"name": "release", "jobs": {"ship": echo(value=1)}}


@pytest_asyncio.fixture
async def runs(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> Runs:
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "fake")
    return Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))


@pytest_asyncio.fixture
async def analyst(runs: Runs) -> AsyncIterator[Caller]:
    permissions = ["runs:read", "runs:write", "runs:approve"]
    async with runs.api.caller_in(runs.caller.workspace_id, permissions) as caller:
        await runs.api.pool.execute("UPDATE api_keys SET name = 'bo' WHERE permissions @> $1", permissions)
        yield caller


async def save(caller: Caller, definition: dict[str, Any]) -> Any:
    return await caller.http.put("/v1/definitions", json={"definition": definition})


async def start_and_cancel(runs: Runs, **request: object) -> str:
    run_id = (await runs.post("runs", **request))["run_id"]
    await runs.post(f"runs/{run_id}/cancel")
    return str(run_id)


async def claim(runs: Runs, run_id: str, step_id: str, slots: int) -> list[ClaimRef]:
    request = WorkClaimRequest(
        "fake", {"general": slots}, {each.name: timedelta(minutes=5) for each in KINDS}
    )
    async with runs.api.pool.acquire() as conn, conn.transaction():
        await advance_step(conn, UUID(run_id), step_id)
        return [item.ref for item in await claim_items(conn, request)]


async def test_analyst_reruns_only_the_current_saved_definition(runs: Runs, analyst: Caller) -> None:
    await save(runs.caller, RELEASE)
    inline = await start_and_cancel(runs, definition=RELEASE)
    changed = await start_and_cancel(runs, definition="release", config={"ship": {"value": 2}})
    saved = await start_and_cancel(runs, definition="release")
    await save(runs.caller, RELEASE)

    for run_id in (inline, changed):
        for body in ({}, {"failed": True}, {"from_step": "ship"}):
            assert_problem(await analyst.http.post(f"/v1/runs/{run_id}/rerun", json=body), 403, "run.tasks")
    for _ in range(2):
        saved = (await analyst.http.post(f"/v1/runs/{saved}/rerun")).json()["run_id"]
        await runs.post(f"runs/{saved}/cancel")
    for change in ({"jobs": {"gate": {"run": "approval"}, "ship": echo("gate", value=1)}}, {"timeout": "1h"}):
        assert (await save(runs.caller, RELEASE | change)).is_success
        assert_problem(await analyst.http.post(f"/v1/runs/{saved}/rerun"), 403, "run.tasks")
    await runs.post(f"runs/{saved}/rerun")


async def test_analyst_cannot_remove_tasks_or_fire_a_schedule_that_changes_them(
    runs: Runs, analyst: Caller
) -> None:
    definition_id = (await save(runs.caller, RELEASE)).json()["id"]
    pause = {"name": "release", "jobs": {"a": {"run": "wait", "config": {"duration": "1s"}}}}
    assert_problem(await save(analyst, pause), 403, "run.tasks")
    assert_problem(await analyst.http.delete(f"/v1/definitions/{definition_id}"), 403, "run.tasks")
    own_id = (await save(analyst, pause | {"name": "own"})).json()["id"]
    assert (await analyst.http.delete(f"/v1/definitions/{own_id}")).is_success

    requests: dict[str, dict[str, object]] = {
        "inline": {"definition": RELEASE},
        "changed": {"definition": "release", "config": {"ship": {"value": 2}}},
        "saved": {"definition": "release"},
    }
    for name, request in requests.items():
        path = f"schedules/{(await runs.post('schedules', name=name, every_s=3600, **request))['id']}"
        await runs.post(f"{path}/pause")
        for verb in ("run", "resume"):
            response = await analyst.http.post(f"/v1/{path}/{verb}")
            if name == "saved":
                assert response.is_success
            else:
                assert_problem(response, 403, "run.tasks")


async def test_task_job_is_rerun_only_with_the_permission_and_until_it_completes(
    runs: Runs, analyst: Caller
) -> None:
    run_id, queue = await runs.start(RELEASE["jobs"]), QueueHarness(runs.api.pool, runs.caller.workspace_id)
    job_id = await runs.harness.value("SELECT id FROM jobs")
    path = f"/v1/jobs/{job_id}/rerun"
    await queue.fail(*await claim(runs, run_id, "ship", 1))
    await claim(runs, run_id, "ship", 1)

    assert_problem(await analyst.http.post(path), 403, "run.tasks")
    assert (await runs.caller.http.post(path)).json()["run_id"] == run_id
    await queue.complete(*await claim(runs, run_id, "ship", 1))
    await claim(runs, run_id, "ship", 1)
    assert_problem(await runs.caller.http.post(path), 409, "job.completed")


@pytest.mark.parametrize("is_archived", [False, True])
async def test_item_of_a_step_is_not_retried_outside_its_run(runs: Runs, is_archived: bool) -> None:
    run_id, queue = await runs.start(RELEASE["jobs"]), QueueHarness(runs.api.pool, runs.caller.workspace_id)
    (of_step,) = await claim(runs, run_id, "ship", 1)
    item = await runs.harness.pool.fetchrow("SELECT kind, label FROM work_items")
    assert item
    await runs.post("work-items", items=[{**item, "payload": {"value": 1}}])
    (own,) = await claim(runs, run_id, "ship", 1)
    for ref in (of_step, own):
        await queue.fail(ref)
    if is_archived:
        assert await queue.archive() == 2

    assert_problem(await runs.caller.http.post(f"/v1/work-items/{of_step.id}/retry"), 409, "work.step_item")
    assert await runs.post("work-items/retry", kind=item["kind"]) == {"items": 1}
    assert await runs.harness.value("SELECT id FROM work_items WHERE status = 'failed'") == of_step.id


async def test_cancelling_a_run_is_not_audited_again_for_its_items(runs: Runs) -> None:
    run_id = await runs.start(RELEASE["jobs"])
    await claim(runs, run_id, "ship", 1)

    await runs.post(f"runs/{run_id}/cancel")

    assert await runs.harness.value("SELECT status FROM work_items") == "cancelled"
    actions = "SELECT array_agg(data ->> 'action') FROM outbox WHERE data ->> 'action' LIKE '%.cancel'"
    assert await runs.harness.value(actions) == ["run.cancel"]


async def test_concurrent_reruns_of_a_run_make_one_successor(runs: Runs) -> None:
    run_id = await start_and_cancel(runs, definition=RELEASE)
    bodies = [{}, {"failed": True}, {"failed": True}, {"from_step": "ship"}]

    responses = await asyncio.gather(
        *(runs.caller.http.post(f"/v1/runs/{run_id}/rerun", json=body) for body in bodies)
    )

    accepted, *refused = sorted(responses, key=lambda response: response.status_code)
    assert (await runs.get(run_id))["successor_id"] == accepted.json()["run_id"]
    for response in refused:
        assert_problem(response, 409, "run.has_successor")
        assert accepted.json()["run_id"] in response.json()["detail"]


@pytest.mark.parametrize("is_prevented", [True, False])
async def test_option_keeps_the_starters_from_approving(
    runs: Runs, analyst: Caller, is_prevented: bool
) -> None:
    gate = {"run": "approval", "config": {"prevent_self_approval": is_prevented}}
    own = await runs.start({"gate": gate})
    original = await start_and_cancel(runs, definition={"name": "t", "jobs": {"gate": gate}})
    rerun = (await analyst.http.post(f"/v1/runs/{original}/rerun")).json()["run_id"]

    for run_id in (own, rerun):
        response = await runs.caller.http.post(f"/v1/runs/{run_id}/steps/gate/approve")
        assert response.json().get("code") == ("step.own_run" if is_prevented else None)
    if is_prevented:
        assert (await analyst.http.post(f"/v1/runs/{own}/steps/gate/approve")).is_success
        assert (await analyst.http.post(f"/v1/runs/{rerun}/steps/gate/refuse")).is_success


async def test_only_the_message_about_an_approval_has_the_input(runs: Runs) -> None:
    run_id = await runs.start({"gate": {"run": "approval"}}, input={"cents": 5, "password": "hunter2"})
    events = [
        EventSummary(runs.caller.workspace_id, name, f"run/{run_id}", {"run_id": run_id, "step_id": "gate"})
        for name in ("workflow.approval.requested", "workflow.step.failed")
    ]

    async with runs.api.pool.acquire() as conn:
        approval, other = await describe_events(conn, events)

    assert approval.title == "Step gate needs approval: t, started by test"
    assert "cents: 5" in dict(approval.facts)["Input"]
    assert "hunter2" not in str(approval)
    assert "cents" not in str(other)


@pytest.mark.slow
@pytest.mark.parametrize("started", [0, 2])
async def test_cancelled_fan_out_finishes_and_undoes_only_what_had_started(runs: Runs, started: int) -> None:
    await runs.add_hosts("lab.test", "a", "b", "c")
    steps = {
        "book": {"run": "task:steps.describe_host", "for_each": "host"},
        "undo": echo() | {"undoes": "book", "for_each": "book"},
    }
    run_id = await runs.start(steps, scope={"targets": ["lab.test"]})
    running = await claim(runs, run_id, "book", started)

    answer = await runs.post(f"runs/{run_id}/cancel")
    assert (answer["jobs"], answer["finishing"], answer["clean_up"]) == (
        (2, ["book"], ["undo"]) if started else (4, [], [])
    )
    assert await runs.post(f"runs/{run_id}/cancel") == answer | {"jobs": 0}
    if started:
        queue = QueueHarness(runs.api.pool, runs.caller.workspace_id)
        await queue.complete(running[0], result="booked")
        await queue.fail(running[1], had_no_effect=True)
    await runs.api.pool.execute("UPDATE commands SET due_at = clock_timestamp()")
    async with runs.harness.workers(), fake_queue_worker(runs.harness), lanes(runs.harness):
        ended = await runs.finish(run_id)

    assert ended == ("cancelled", {"book": "cancelled", "undo": "completed" if started else "skipped"})
    undone = "SELECT array_agg(result) FROM jobs WHERE step_id = 'undo' AND status = 'completed'"
    assert await runs.harness.value(undone) == (["booked"] if started else None)


@pytest.mark.slow
async def test_run_that_times_out_is_undone_and_its_rerun_books_again(runs: Runs) -> None:
    steps = {
        "book": echo(),
        "gate": {"run": "approval", "needs": ["book"]},
        "undo": echo() | {"undoes": "book"},
    }
    async with runs.harness.workers(), fake_queue_worker(runs.harness), lanes(runs.harness):
        first = await runs.start(steps, timeout_s=3600)
        await runs.until_started(first, "gate")
        async with runs.api.pool.acquire() as conn, conn.transaction():
            await fail_run(conn, {"workspace": str(runs.caller.workspace_id), "run": first})
        ended = {"book": "completed", "gate": "cancelled", "undo": "completed"}
        assert await runs.finish(first) == ("failed", ended)

        again = (await runs.post(f"runs/{first}/rerun", failed=True))["run_id"]
        await runs.until_started(again, "gate")
        await runs.post(f"runs/{again}/steps/gate/approve")
        assert await runs.finish(again) == ("completed", ended | {"gate": "completed", "undo": "skipped"})

    assert await runs.harness.value("SELECT count(*) FROM jobs WHERE step_id = 'book'") == 2


@pytest.mark.slow
async def test_rerun_fails_with_the_failure_that_it_leaves_out(runs: Runs) -> None:
    async with runs.harness.workers(), fake_queue_worker(runs.harness), lanes(runs.harness):
        first = await runs.start({"a": echo(), "b": echo(fails=True)})
        await runs.finish(first)
        again = (await runs.post(f"runs/{first}/rerun", from_step="a"))["run_id"]

        assert await runs.finish(again) == ("failed", {"a": "completed", "b": "failed"})

    (cause,) = (await runs.get(again))["summary"]["causes"]
    assert cause["text"] == f"Step b did not complete in run {first}, and was not repeated."


@pytest.mark.slow
async def test_rerun_of_a_scan_job_waits_for_the_approval_above_it(runs: Runs) -> None:
    await runs.add_hosts("lab.test")
    steps = {"gate": {"run": "approval"}, "scan": {"run": "noop", "needs": ["gate"]}, "pay": echo("scan")}
    async with runs.harness.host(completed), runs.harness.workers(), lanes(runs.harness):
        async with fake_queue_worker(runs.harness):
            first = await runs.start(steps, scope={"targets": ["lab.test"]})
            await runs.post(f"runs/{first}/steps/gate/approve")
            await runs.finish(first)
        job_id = await runs.harness.value("SELECT id FROM jobs WHERE step_id = 'scan'")

        for verb, status, scan in (("refuse", "failed", "skipped"), ("approve", "completed", "completed")):
            again = (await runs.post(f"jobs/{job_id}/rerun", follow=True))["run_id"]
            await runs.until_started(again, "gate")
            await runs.post(f"runs/{again}/steps/gate/{verb}")
            assert await runs.finish(again) == (status, {"gate": status, "scan": scan, "pay": "skipped"})
