"""Runs with tasks, waits, approvals and clean-up steps."""

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio
from temporalio.api.enums.v1 import EventType

from runlane.registry.jobs import task_jobs
from runlane.registry.scan_jobs import subjects
from runlane.work.applications import mark_stopped, register_kinds
from runlane_sdk import Client
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import KINDS, Runs, advance_step, echo, fake_queue_worker, lanes
from tests.support.waiting import WAIT_S, until
from tests.support.work import step_tasks
from tests.support.work.work_runner_harness import queue_worker

pytestmark = pytest.mark.integration

GATE = {"run": "approval", "config": {"message": "Ship it?"}}


@pytest_asyncio.fixture
async def idle(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> Runs:
    """The tasks are known, but nothing runs."""
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "gone")
        await mark_stopped(conn, "gone")
    return Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))


@pytest_asyncio.fixture
async def runs(idle: Runs) -> AsyncIterator[Runs]:
    """Workflows run, but no queue worker does."""
    async with idle.harness.workers():
        yield idle


@pytest.mark.ci
@pytest.mark.parametrize(
    ("step", "field", "words"),
    [
        ({"run": "task:steps.missing"}, "run", "steps.missing"),
        ({"run": "task:render_doc"}, "run", "Runlane's own"),
        ({"run": "task"}, "run", "task:NAME"),
        (echo(valu=1), "config.valu", "No such field"),
        (echo(value={"secret_ref": "key"}), "config.value", "environment"),
        ({"run": "task:steps.read"}, "config.log", "required"),
        ({"run": "task:steps.echo", "for_each": "host"}, "for_each", "`host: runlane_sdk.Host`"),
        (
            {"run": "task:steps.describe_host", "for_each": "host", "config": {"prefix": 1}},
            "config.prefix",
            "type",
        ),
        (echo(value=1) | {"for_each": "a"}, "for_each", "Unknown step 'a'"),
        ({"run": "wait"}, "config.duration", "required"),
        ({"run": "wait", "config": {"duration": 5}}, "config.duration", "10m"),
        ({"run": "approval", "config": {"timeout": "366d"}}, "config.timeout", "'366d'"),
        ({"run": "approval", "optional": True}, "", "no `optional`"),
        ({"run": "portprobe", "for_each": "host"}, "", "Only a task"),
        (echo(when="always"), "", "`needs`"),
    ],
)
async def test_invalid_step_is_refused(idle: Runs, step: dict[str, Any], field: str, words: str) -> None:
    response = await idle.caller.http.post(
        "/v1/runs", json={"definition": {"name": "t", "jobs": {"a": step}}}
    )

    assert_problem(response, 422, "definition.invalid")
    assert words in response.json()["fields"][f"jobs.a.{field}".rstrip(".")]


async def test_arguments_from_elements_and_the_input_are_checked_at_the_start(idle: Runs) -> None:
    jobs = {
        "a": echo(),
        "no_parameter": {"run": "task:steps.build", "for_each": "a"},
        "set_twice": echo(value=1) | {"for_each": "a"},
        "wrong_input": {"run": "task:steps.read"},
        "no_input": {"run": "task:steps.summarize"},
    }
    body = {"definition": {"name": "t", "jobs": jobs}, "input": {"log": 1, "fails": "keeps its default"}}

    response = await idle.caller.http.post("/v1/runs", json=body)

    assert_problem(response, 422, "definition.invalid")
    assert response.json()["fields"].keys() == {
        "jobs.no_parameter.for_each",
        "jobs.set_twice.config.value",
        "input.log",
        "jobs.no_input.config.flag",
    }


async def test_only_a_declared_input_replaces_a_default(idle: Runs) -> None:
    async def start(inputs: object, **given: object) -> Any:
        definition = {"name": "t", "inputs": inputs, "jobs": {"a": echo()}}
        return await idle.caller.http.post("/v1/runs", json={"definition": definition, "input": given})

    for inputs in (None, {"value": "integer"}):
        run_id = UUID((await start(inputs, value=7)).json()["run_id"])
        async with idle.api.pool.acquire() as conn, conn.transaction():
            await advance_step(conn, run_id, "a")

    payloads = "SELECT jsonb_agg(payload ORDER BY item_id) FROM work_item_details"
    assert await idle.harness.value(payloads) == [{}, {"value": 7}]
    assert (await start({"fails": "string"}, fails="no")).json()["fields"].keys() == {"input.fails"}


async def test_step_for_each_host_needs_a_target(idle: Runs) -> None:
    jobs = {"a": {"run": "task:steps.describe_host", "for_each": "host"}}

    response = await idle.caller.http.post("/v1/runs", json={"definition": {"name": "t", "jobs": jobs}})

    assert_problem(response, 422, "run.no_target")


async def test_caller_who_may_not_enqueue_can_only_run_a_saved_definition(idle: Runs) -> None:
    definition = {"name": "release", "jobs": {"gate": GATE, "ship": echo("gate")}}
    (await idle.caller.http.put("/v1/definitions", json={"definition": definition})).raise_for_status()
    await idle.post("schedules", name="s", every_s=3600, definition="release", input={"version": "1"})

    async with idle.api.caller_in(idle.caller.workspace_id, ["runs:write"]) as analyst:
        for path, body in (
            ("runs", {"definition": definition}),
            ("runs", {"definition": "release", "config": {"ship": {"value": 1}}}),
            ("definitions", {"definition": definition}),
            ("schedules", {"name": "s", "every_s": 3600, "definition": definition}),
        ):
            send = analyst.http.put if path == "definitions" else analyst.http.post
            assert_problem(await send(f"/v1/{path}", json=body), 403, "run.tasks")
        run_id = (await analyst.http.post("/v1/runs", json={"definition": "release"})).json()["run_id"]
        assert (await analyst.http.post(f"/v1/runs/{run_id}/steps/gate/approve")).status_code == 403


@pytest.mark.parametrize("max_listed", [0, 100])
async def test_task_runs_once_per_host_service_or_finding(
    idle: Runs, monkeypatch: pytest.MonkeyPatch, max_listed: int
) -> None:
    monkeypatch.setattr(subjects, "MAX_LISTED_ASSETS", max_listed)
    await idle.add_hosts("lab.test", "a", "b")
    await idle.add_hosts("other.test", "c")
    tasks = {"host": "describe_host", "service": "describe_service", "finding": "rate"}
    steps = {name: {"run": f"task:steps.{task}", "for_each": name} for name, task in tasks.items()}

    run_id = await idle.start(steps, scope={"targets": ["lab.test"]})

    found = await idle.api.pool.fetch("SELECT step_id, spec ->> 'host' FROM jobs WHERE run_id = $1", run_id)
    hosts = {name: sorted(host for step_id, host in found if step_id == name) for name in steps}
    assert hosts["host"] == ["a.lab.test", "b.lab.test", "lab.test"]
    assert (len(hosts["service"]), hosts["finding"]) == (1, ["a.lab.test", "b.lab.test"])
    assert (await idle.get(run_id))["kind"] == "workflow"


async def test_concurrent_passes_enqueue_each_job_once_and_none_while_paused(idle: Runs) -> None:
    await idle.add_hosts("lab.test", *(f"h{number}" for number in range(task_jobs.MAX_WAITING + 20)))
    step = {"run": "task:steps.describe_host", "for_each": "host"}
    run_id = await idle.start({"a": step}, scope={"targets": ["lab.test"]})

    async def advance() -> object:
        async with idle.api.pool.acquire() as conn, conn.transaction():
            await advance_step(conn, UUID(run_id), "a")
        return await idle.harness.value("SELECT count(*) FROM work_items WHERE ended_at IS NULL")

    await idle.post(f"runs/{run_id}/pause")
    assert await advance() == 0
    await idle.post(f"runs/{run_id}/resume")
    await asyncio.gather(*(advance() for _ in range(4)))
    assert await advance() == task_jobs.MAX_WAITING
    await idle.post(f"runs/{run_id}/cancel")
    assert await advance() == 0


@pytest.mark.slow
@pytest.mark.checks_route_event("POST /v1/runs/{run_id}/steps/{step_id}/approve")
@pytest.mark.checks_route_event("POST /v1/runs/{run_id}/steps/{step_id}/refuse")
async def test_refusal_runs_only_the_clean_up_and_no_rerun_gets_past_it(runs: Runs) -> None:
    steps = {
        "build": echo(value="1.2"),
        "gate": GATE | {"needs": ["build"]},
        "ship": echo("gate"),
        "alert": echo("ship", "gate", when="failure"),
        "unlock": echo("ship", when="always"),
    }
    async with fake_queue_worker(runs.harness), lanes(runs.harness):
        first = await runs.start(steps)
        await runs.until_started(first, "gate")
        await runs.post(f"runs/{first}/steps/gate/refuse", reason="Not today")
        assert_problem(
            await runs.caller.http.post(f"/v1/runs/{first}/steps/gate/approve"), 409, "step.closed"
        )
        ended = dict.fromkeys(steps, "completed")
        assert await runs.finish(first) == ("failed", ended | {"gate": "failed", "ship": "skipped"})

        second = (await runs.post(f"runs/{first}/rerun", from_step="ship"))["run_id"]
        await runs.post(f"runs/{second}/steps/gate/approve")
        assert await runs.finish(second) == ("completed", ended | {"alert": "skipped"})

    assert (await runs.results(first))["gate"] == {"approved": False, "by": "test", "reason": "Not today"}
    summary = (await runs.get(second))["summary"]
    assert (summary["warning"], summary["gaps"]) == (None, [])
    audited = "SELECT array_agg(data ->> 'action' ORDER BY id) FROM outbox WHERE data ->> 'action' ^@ 'step.'"
    assert await runs.harness.value(audited) == ["step.refuse", "step.approve"]
    assert "Copied from an earlier run: build." in str(
        (await runs.harness.handle(UUID(second)).fetch_history()).events
    )
    history = await runs.harness.handle(UUID(first)).fetch_history()
    scheduled = (e for e in history.events if e.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED)
    assert "step/gate" in {e.activity_task_scheduled_event_attributes.activity_id for e in scheduled}
    # Quick steps that run side by side share a point. On a slow machine, each gets a bar instead.
    assert re.search("step alert, unlock|step/unlock", str(history.events))


@pytest.mark.slow
async def test_run_says_that_its_task_has_no_worker_and_survives_its_workflow(runs: Runs) -> None:
    pause = {"run": "wait", "config": {"duration": "1s"}}
    async with lanes(runs.harness):
        run_id = await runs.start({"pause": pause, "a": echo("pause", value=7)})
        blocked = (
            "SELECT blocked_reasons::text ~ 'steps.echo: No running worker' FROM job_histories WHERE id = $1"
        )
        await runs.harness.until(blocked, run_id)
        await runs.harness.handle(UUID(run_id)).terminate("test")
        await runs.post(f"runs/{run_id}/resume")
        async with fake_queue_worker(runs.harness):
            assert await runs.finish(run_id) == ("completed", {"pause": "completed", "a": "completed"})

    assert (await runs.results(run_id))["a"] == 7
    waited = "SELECT completed_at - picked_at >= '1 s' FROM jobs WHERE step_id = 'pause'"
    assert await runs.harness.value(waited)
    assert await runs.harness.value("SELECT count(*) FROM work_items") == 1


@pytest.mark.slow
async def test_cancelled_work_item_cancels_its_job(runs: Runs) -> None:
    async with fake_queue_worker(runs.harness), lanes(runs.harness):
        run_id = await runs.start({"a": echo(holds=True), "b": echo("a")})
        await runs.until_started(run_id, "a")
        [job] = (await runs.caller.http.get("/v1/jobs", params={"run": run_id})).json()["items"]

        await runs.post(f"work-items/{job['work_item_id']}/cancel")

        assert await runs.finish(run_id) == ("cancelled", {"a": "cancelled", "b": "skipped"})


@pytest.mark.slow
async def test_real_tasks_read_their_run_also_in_a_rerun_and_stop_with_it(
    api: ApiHarness, caller: Caller, run_harness: RunHarness, tmp_path: Path
) -> None:
    runs = Runs(api, caller, replace(run_harness, workspace_id=caller.workspace_id))
    await runs.add_hosts("lab.test", "a", "bad")
    await runs.add_hosts("other.test", "c")
    async with api.caller("neighbour") as neighbour:
        await replace(runs, caller=neighbour).add_hosts("lab.test", "secret")
    flag, log = tmp_path / "flag", tmp_path / "log"
    steps = {
        "first": echo(value=[1.5, "x"]),
        "side": echo(),
        "rate": {"run": "task:steps.rate", "for_each": "finding", "needs": ["first"], "tolerance": 1},
        "report": {"run": "task:steps.summarize", "needs": ["rate"], "config": {"flag": str(flag)}},
    }
    blocking = {
        "block": {"run": "task:steps.block", "config": {"log": str(log)}},
        "after": {"run": "task:steps.read", "needs": ["block"], "if": "always", "config": {"log": str(log)}},
    }
    worker = queue_worker(api.settings, work_apps=step_tasks.__name__, work_slots=3)
    async with worker, lanes(runs.harness), served(api.app) as url:
        await runs.harness.until("SELECT count(*) > 0 FROM work_kinds")
        cancelled = await runs.start(blocking)
        await until(log.exists)
        answer = await runs.post(f"runs/{cancelled}/cancel")
        assert (answer["status"], answer["clean_up"]) == ("running", ["after"])

        first = await runs.start(steps, scope={"targets": ["lab.test"]}, input={"team": "shop"})
        assert await runs.finish(first) == (
            "failed",
            dict.fromkeys(steps, "completed") | {"report": "failed"},
        )
        assert "The report server is down." in str((await runs.get(first))["summary"]["gaps"])
        flag.touch()
        second = (await runs.post(f"runs/{first}/rerun", failed=True))["run_id"]
        with Client(url, caller.key) as client:
            results = (await client.await_run(second, WAIT_S)).results

        assert await runs.finish(cancelled) == ("cancelled", {"block": "cancelled", "after": "completed"})

    assert (await runs.results(cancelled))["after"] == ["stopped\n", {"block": "cancelled"}]
    failure, rating = results["report"].pop("rated")
    assert ("No owner for bad.lab.test." in failure, rating) == (True, "weak on a.lab.test for shop")
    assert results.pop("first") == [1.5, "x"]
    assert results == {
        "side": None,
        "rate": None,
        "report": {
            "input": {"team": "shop"},
            "upstream": {"first": "completed", "rate": "completed"},
            "first": [1.5, "x"],
            "own": ["a.lab.test", "bad.lab.test"],
            "all": ["a.lab.test", "bad.lab.test", "c.other.test"],
            "hosts": 3,
            "refusals": ["step.no_result", "step.not_needed", "filter.invalid"],
        },
    }
