"""A run's declared inputs, key and timeout at each kind of start, and the scan rules that bind only scans."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import httpx2
import pytest
import pytest_asyncio

from lanes.tasks.triggers import start_triggered
from runlane.maintenance.recovery import reschedule_commands
from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import KINDS, Runs, advance_step, echo, fake_queue_worker, lanes
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

GATE = {"gate": {"run": "approval"}}
SCAN = {"look": {"run": "dnsprobe"}}


@pytest_asyncio.fixture
async def idle(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> Runs:
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "worker")
    return Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))


@pytest_asyncio.fixture
async def runs(idle: Runs) -> AsyncIterator[Runs]:
    async with idle.harness.workers(), lanes(idle.harness), fake_queue_worker(idle.harness):
        yield idle


async def send(runs: Runs, path: str, **body: object) -> httpx2.Response:
    return await runs.caller.http.post(f"/v1/{path}", json=body)


async def pass_timeouts(runs: Runs) -> None:
    await runs.api.pool.execute("UPDATE commands SET due_at = now() WHERE kind = 'timeout'")
    await start_triggered(runs.api.pool)
    assert not await runs.harness.value(
        "SELECT count(*) FROM commands WHERE kind = 'timeout' AND done_at IS NULL"
    )


async def test_input_is_checked_when_a_run_or_a_schedule_is_requested_and_when_that_fires(idle: Runs) -> None:
    await save(idle.caller, "d", jobs=GATE, inputs={"a": "string", "b": {"type": "integer", "default": 2}})
    schedule = {"name": "s", "every_s": 3600, "definition": "d"}
    assert_problem(await send(idle, "runs", definition="d", input={"A": "x"}), 422, "run.input")
    assert "input.a" in (await send(idle, "schedules", **schedule)).json()["fields"]
    path = f"schedules/{(await idle.post('schedules', **schedule, input={'a': 'x'}))['id']}/run"

    fired = await idle.post(path)
    run = await idle.get(fired["run_id"])
    await idle.post(f"runs/{run['id']}/cancel")
    await save(idle.caller, "d", jobs=GATE, inputs={"c": "string"})

    assert (run["input"], run["scheduled_at"]) == ({"a": "x", "b": 2}, fired["due_at"])
    assert (await idle.post(path))["reason"].startswith("run.input: The input does not fit")


async def test_key_is_held_by_one_open_run_whatever_starts_it(idle: Runs) -> None:
    start = {"definition": {"name": "t", "jobs": GATE}, "key": "k"}
    schedule = await idle.post("schedules", name="s", every_s=3600, timeout_s=60, **start)
    racing = await asyncio.gather(*(send(idle, "runs", **start) for _ in range(4)))
    (first,) = (each.json()["run_id"] for each in racing if each.is_success)
    assert all(first in each.text for each in racing)
    assert (await idle.post(f"schedules/{schedule['id']}/run"))["reason"].startswith("run.key_taken")
    await idle.start(GATE, key="other")
    async with idle.api.caller("theirs") as other:
        assert (await other.http.post("/v1/runs", json=start)).is_success

    await idle.post(f"runs/{first}/cancel")
    second = await idle.get((await idle.post(f"schedules/{schedule['id']}/run"))["run_id"])
    assert_problem(await send(idle, f"runs/{first}/rerun"), 409, "run.key_taken")
    await idle.post(f"runs/{second['id']}/cancel")

    rerun = await idle.get((await idle.post(f"runs/{second['id']}/rerun"))["run_id"])
    assert (rerun["key"], rerun["timeout_s"], rerun["scheduled_at"]) == ("k", 60, second["scheduled_at"])


async def test_timeout_is_the_requests_or_the_definitions_and_is_not_brought_forward(idle: Runs) -> None:
    await save(idle.caller, "d", jobs=GATE, timeout="2h")
    for fields in ({}, {"timeout_s": 7 * 3600}):
        await idle.post("runs", definition="d", **fields)

    async with idle.api.pool.acquire() as conn:
        await reschedule_commands(conn, 10)

    hours = "SELECT array_agg(round(extract(epoch FROM due_at - now()) / 3600) ORDER BY id) FROM commands"
    assert await idle.harness.value(f"{hours} WHERE kind = 'timeout'") == [2, 7]


@pytest.mark.slow
async def test_command_line_sets_key_and_timeout_and_prints_the_results(runs: Runs, tmp_path: Path) -> None:
    await runs.add_hosts("lab.test", "a")
    each = {"run": "task:steps.describe_host", "for_each": "host"}
    await save(runs.caller, "d", jobs={"once": echo(value=7), "each": each})

    async with served(runs.api.app) as url:
        terminal = Terminal(url, runs.caller.key, tmp_path, runs.api.settings)
        watched = await terminal.run(
            *["run", "start", "lab.test", "-d", "d", "--key", "k", "--timeout", "2h", "--watch"]
        )
        shown = await terminal.run("run", "show")

    assert "Result of once: 7\n" in watched.out
    assert 'Result of each for a.lab.test: {"host": ' in watched.out
    assert all(line in shown.out for line in watched.out.splitlines())
    assert await runs.harness.row("SELECT key, timeout_s FROM job_histories") == ("k", 7200)


@pytest.mark.slow
async def test_timeout_fails_a_run_after_its_clean_up(runs: Runs) -> None:
    steps = {
        "book": echo(),
        "stuck": {"run": "approval", "needs": ["book"]},
        "next": echo("stuck"),
        "alert": echo("next", when="failure"),
        "unlock": echo("next", when="always"),
        "refund": {"run": "task:steps.echo", "undoes": "book"},
    }
    run_id = await runs.start(steps, timeout_s=3600)
    await runs.until_started(run_id, "stuck")

    await pass_timeouts(runs)

    ended = dict.fromkeys(steps, "completed") | {"stuck": "cancelled", "next": "cancelled"}
    assert await runs.finish(run_id) == ("failed", ended)
    (cause,) = (await runs.get(run_id))["summary"]["causes"]
    assert cause["text"] == "The run timed out after 1:00:00, before the end of stuck, next."


@pytest.mark.slow
async def test_timeout_fails_a_paused_scan_without_clean_up_and_leaves_an_ended_one(runs: Runs) -> None:
    scope = {"targets": [await runs.api.add_target(runs.caller)]}
    ended, paused = [await runs.start(steps, scope=scope, timeout_s=3600) for steps in ({"a": echo()}, SCAN)]
    await runs.finish(ended)
    await runs.post(f"runs/{paused}/pause")

    await pass_timeouts(runs)

    assert [(await runs.finish(each))[0] for each in (ended, paused)] == ["completed", "failed"]
    assert (await runs.get(ended))["summary"]["causes"] == []


async def test_limit_counts_scans_and_not_the_runs_that_wait_for_approval(idle: Runs) -> None:
    scope = {"targets": [await idle.api.add_target(idle.caller)]}
    await idle.api.pool.execute("UPDATE workspaces SET max_open_runs = 1")
    gated = GATE | {"look": {"run": "dnsprobe", "needs": "gate"}}
    first, second = [await idle.start(gated, scope=scope) for _ in range(2)]
    plain = await idle.start(GATE)
    scan = await idle.start(SCAN, scope=scope)

    another = {"definition": {"name": "t", "jobs": SCAN}, "scope": scope}
    assert_problem(await send(idle, "runs", **another), 409, "run.too_many_open")
    assert_problem(await send(idle, f"runs/{first}/steps/gate/approve"), 409, "run.too_many_open")
    await idle.post(f"runs/{plain}/steps/gate/approve")
    await idle.start({"a": echo()})

    await idle.post(f"runs/{scan}/cancel")
    await idle.post(f"runs/{first}/steps/gate/approve")
    assert_problem(await send(idle, f"runs/{second}/steps/gate/approve"), 409, "run.too_many_open")
    await idle.post(f"runs/{second}/steps/gate/refuse")


async def test_run_whose_scan_has_ended_does_not_count(idle: Runs) -> None:
    scope = {"targets": [await idle.api.add_target(idle.caller)]}
    await idle.api.pool.execute("UPDATE workspaces SET max_open_runs = 1")
    run_id = await idle.start(SCAN | {"a": echo()}, scope=scope)

    await idle.post(f"runs/{run_id}/steps/look/cancel")

    await idle.start(SCAN, scope=scope)


@pytest.mark.parametrize(("pause", "items"), [({}, 1), ({"toolset": "workflow"}, 0)])
async def test_policies_for_scans_do_not_hold_back_a_task(
    idle: Runs, pause: dict[str, str], items: int
) -> None:
    await idle.post("pauses", **pause)
    await idle.post("blackouts", starts_at="2020-01-01T00:00:00Z", ends_at="2100-01-01T00:00:00Z")
    scope = {"targets": [await idle.api.add_target(idle.caller)]}
    await idle.post("exclusions", scope=scope)
    run_id = await idle.start({"a": echo()}, scope=scope)
    await idle.api.pool.execute("UPDATE job_histories SET status = 'running', started_at = now()")

    reasons = (await idle.caller.http.get(f"/v1/runs/{run_id}/pending-reasons")).json()
    async with idle.api.pool.acquire() as conn, conn.transaction():
        await advance_step(conn, UUID(run_id), "a")

    assert reasons["steps"][0]["groups"][0]["explanation"]["reason"] == (
        "in_line" if items else "toolset_paused"
    )
    assert await idle.harness.value("SELECT count(*) FROM work_items") == items
