"""A run at a documented maximum works on real servers, and one past it is refused."""

from asyncio import to_thread
from datetime import date, timedelta
from itertools import pairwise
from uuid import UUID

import pytest
from temporalio.client import WorkflowExecutionStatus

from lanes.tasks.triggers import start_triggered
from runlane.core.errors import Invalid
from runlane.registry.definitions import service as definitions
from runlane.registry.scan_jobs.scope import MAX_TARGETS
from runlane.work.applications import register_kinds
from runlane_sdk import InvalidInput, Workflow, task
from runlane_sdk._engine.cron import MAX_BACKFILL_TIMES
from runlane_sdk._engine.definitions import children
from runlane_sdk._engine.definitions.inputs import MAX_INPUTS
from runlane_sdk._engine.definitions.model import MAX_KEY_CHARS
from runlane_sdk._engine.definitions.parser import MAX_STEP_NAME_CHARS, MAX_STEPS
from runlane_sdk._engine.linked_runs import MAX_UNREAD_VALUES
from runlane_sdk._values.json_limits import MAX_DEPTH
from runlane_sdk.kinds import MAX_NAME_LENGTH
from tests.support.api_harness import assert_problem
from tests.support.paths import ROOT
from tests.support.registry import rule_workflows as rules
from tests.support.registry.applications import ServerClient, register_application
from tests.support.registry.examples import serving
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.shops import CART, call
from tests.support.registry.task_steps import lanes
from tests.support.waiting import until
from workflows.timeline import TOOLS

pytestmark = pytest.mark.integration

LONGEST_NAME = "\U0001f600" * 100


def _nothing() -> None: ...


async def test_most_steps_with_the_longest_names_wait_and_end_in_one_workflow(flow):
    runs = flow.runs
    kinds = [task(name=f"t{n}".ljust(MAX_NAME_LENGTH, "x"))(_nothing).kind.spec for n in range(MAX_STEPS - 1)]
    async with runs.api.pool.acquire() as conn:
        await register_kinds(conn, kinds, "long")
    gate = "gate".ljust(64, "x")
    jobs = {gate: {"run": "approval", "config": {"message": "\U0001f600" * 1_000}}} | {
        kind.name[:64]: {"run": f"task:{kind.name}", "needs": [gate], "name": "é" * MAX_STEP_NAME_CHARS}
        for kind in kinds
    }
    too_many = {"name": "many", "jobs": jobs | {"last": {"run": "approval"}}}
    refused = await runs.caller.http.post("/v1/runs", json={"definition": too_many})
    assert "100" in assert_problem(refused, 422, "definition.invalid")["fields"]["jobs"]

    async with runs.harness.workers(), lanes(runs.harness):
        run_id = (await runs.post("runs", definition={"name": LONGEST_NAME, "jobs": jobs}))["run_id"]
        await runs.harness.relay()
        handle = runs.harness.handle(UUID(run_id))

        async def is_shown():
            found = await handle.describe()
            return found.typed_search_attributes.get(TOOLS) or found.close_time

        await until(is_shown)
        waiting = await handle.describe()
        assert waiting.status is WorkflowExecutionStatus.RUNNING
        await runs.post(f"runs/{run_id}/steps/{gate}/approve")

        async def is_cancelled():
            return (await handle.describe()).status is WorkflowExecutionStatus.CANCELED

        await runs.post(f"runs/{run_id}/cancel")
        await until(is_cancelled)

    assert (await handle.describe()).run_id == waiting.run_id


async def test_deepest_rule_is_an_input_a_signal_and_a_follow_up(flow):
    harness = flow.runs.harness
    program = await register_application(flow, rules.__name__, ROOT)
    client = ServerClient(flow.runs.caller)
    policy = rules.Policy(**rules.DEEPEST)

    def play():
        assert rules.judge.start(policy, client=client).result(rules.depth) == MAX_DEPTH
        run = rules.relay.start(client=client)
        run.send(rules.amendment, policy)
        run.wait()

    async def count_completed():
        await start_triggered(harness.pool)
        return await harness.pool.fetchval(
            "SELECT count(*) = 3 FROM job_histories WHERE status = 'completed'"
        )

    async with serving(harness, program), harness.workers(), lanes(harness):
        await to_thread(play)
        await until(count_completed)

    with pytest.raises(InvalidInput, match="16 levels"):
        await to_thread(rules.judge.start, rules.nest(MAX_DEPTH + 1), client=client)
    wrong = {"definition": "judge", "input": rules.nest(MAX_DEPTH, "one")}
    problem = assert_problem(await flow.runs.caller.http.post("/v1/runs", json=wrong), 422, "run.input")
    assert list(problem["fields"]) == [f"input.rule{'.left' * (MAX_DEPTH - 2)}.value"]


GATE = {"run": "approval"}
STEP_ID = "s" * 64


async def _save(flow, name, jobs, **fields):
    body = {"definition": {"name": name, "jobs": jobs, **fields}}
    return await flow.runs.caller.http.put("/v1/definitions", json=body)


async def _approve_all(flow, count):
    """Approve so many runs once they all wait in Temporal, and wait until every run has completed."""
    runs = flow.runs
    waiting = "SELECT run_id FROM run_steps WHERE tool_id = 'approval' AND status = 'running'"

    async def are_waiting():
        return len(await runs.api.pool.fetch(waiting)) == count

    async with runs.harness.workers(), lanes(runs.harness):
        await until(are_waiting, 300)
        for (run_id,) in await runs.api.pool.fetch(waiting):
            await runs.post(f"runs/{run_id}/steps/{STEP_ID}/approve")
        await until(
            lambda: runs.api.pool.fetchval("SELECT every(status = 'completed') FROM job_histories"), 300
        )


async def test_most_inputs_with_the_longest_names_and_key(flow):
    names = [f"i{number}".ljust(64, "x") for number in range(MAX_INPUTS + 1)]
    refused = await _save(flow, LONGEST_NAME, {STEP_ID: GATE}, inputs=dict.fromkeys(names, "string"))
    assert "50" in assert_problem(refused, 422, "definition.invalid")["fields"]["inputs"]
    await flow.save(
        LONGEST_NAME, {STEP_ID: GATE}, inputs=dict.fromkeys(names[1:], "string"), key={"input": names[1]}
    )

    await flow.start_saved(LONGEST_NAME, **dict.fromkeys(names[1:], "\U0001f600" * MAX_KEY_CHARS))

    await _approve_all(flow, 1)


async def test_deepest_children(flow):
    names = [f"{level}{LONGEST_NAME[1:]}" for level in range(children.MAX_DEPTH + 2)]
    await flow.save(names[0], {STEP_ID: GATE})
    for child, parent in pairwise(names[:-1]):
        await flow.save(parent, {STEP_ID: call(child)})

    refused = await flow.runs.caller.http.post(
        "/v1/runs", json={"definition": {"name": names[-1], "jobs": {STEP_ID: call(names[-2])}}}
    )
    await flow.start_saved(names[-2])

    assert "more than 5 levels" in str(assert_problem(refused, 422, "definition.invalid"))
    await _approve_all(flow, 1)


@pytest.mark.slow
@pytest.mark.timeout(700)
async def test_most_open_children(flow):
    await flow.save(LONGEST_NAME, {STEP_ID: GATE})

    def fan_out(count):
        config = {"workflow": LONGEST_NAME, "concurrency": count}
        return {STEP_ID: {"run": "child", "for_each": "$input.parts", "config": config}}

    assert "200" in str(assert_problem(await _save(flow, "all", fan_out(201)), 422, "definition.invalid"))
    await flow.save("all", fan_out(200))
    await flow.start_saved("all", parts=[{"n": number} for number in range(200)])

    await _approve_all(flow, 200)


@pytest.mark.slow
@pytest.mark.timeout(700)
async def test_most_unread_values_also_behind_a_failure(server):
    await server.save("cart", CART, jobs={name: CART["jobs"][name] for name in ("click", "add")})
    await server.click("first")
    failed = (await server.do("add", "fail")).run_id
    await server.claim()

    answers = [await server.click(str(number).ljust(200, "x")) for number in range(MAX_UNREAD_VALUES + 1)]

    assert [each.get("code") for each in answers] == [None] * MAX_UNREAD_VALUES + ["step.queue_full"]
    assert (await server.get(failed))["unread_values"] == {"click": MAX_UNREAD_VALUES}


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(
    ("step", "maximum"), [({"run": "noop"}, 100), (GATE, 10_000)], ids=["scans", "workflows"]
)
async def test_most_open_runs(flow, step, maximum):
    await flow.save(LONGEST_NAME, {STEP_ID: step})
    body = {
        "definition": LONGEST_NAME,
        "scope": {"targets": [await flow.runs.api.add_target(flow.runs.caller)]},
    }

    statuses = [(await flow.runs.caller.http.post("/v1/runs", json=body)).status_code for _ in range(maximum)]

    assert statuses == [202] * maximum
    assert_problem(await flow.runs.caller.http.post("/v1/runs", json=body), 409, "run.too_many_open")


@pytest.mark.slow
@pytest.mark.timeout(700)
async def test_most_targets(flow):
    add = """INSERT INTO targets (workspace_id, kind, value, tags)
        SELECT $1, 'domain', 'h' || n || '.lab.test', '{all}' FROM generate_series($2::int, $3::int) n"""
    jobs = {STEP_ID: GATE, "scan": {"run": "noop", "needs": [STEP_ID]}}
    body = {"definition": {"name": LONGEST_NAME, "jobs": jobs}, "scope": {"tags": ["all"]}}
    pool = flow.runs.api.pool
    await pool.execute(add, flow.runs.caller.workspace_id, 1, MAX_TARGETS)

    flow.id = (await flow.runs.post("runs", **body))["run_id"]
    await pool.execute(add, flow.runs.caller.workspace_id, 0, 0)

    assert await flow.statuses(STEP_ID) == ["running"]
    assert (await flow.runs.get(flow.id))["targets_total"] == MAX_TARGETS == 100_000
    assert_problem(await flow.runs.caller.http.post("/v1/runs", json=body), 422, "run.too_large")


async def test_longest_backfill(flow):
    await flow.save(LONGEST_NAME, {STEP_ID: GATE})
    schedule = await flow.runs.post("schedules", name=LONGEST_NAME, definition=LONGEST_NAME, cron="0 0 * * *")
    first = date(2020, 1, 1)

    async def backfill(days):
        bounds = {"start": str(first), "end": str(first + timedelta(days - 1))}
        return await flow.runs.caller.http.post(f"/v1/schedules/{schedule['id']}/backfill", json=bounds)

    assert "more than 1,000" in (await backfill(MAX_BACKFILL_TIMES + 1)).text
    assert len((await backfill(MAX_BACKFILL_TIMES)).json()["queued"]) == MAX_BACKFILL_TIMES


def _build_worker(revision, count, **options):
    specs = []
    for number in range(count):
        workflow = Workflow(f"w{number}".ljust(100, "x"), **options)
        workflow.wait("pause", "1h")
        specs.append(workflow.spec)
    return FakeWorker(revision, "shop", revision, ["shop"], specs)


@pytest.mark.parametrize("maximum", [3, pytest.param(1_000, marks=pytest.mark.slow)])
async def test_release_that_exceeds_the_quota_is_refused_whole(flow, monkeypatch, maximum):
    assert definitions.QUOTA.maximum == 1_000
    monkeypatch.setattr(
        definitions, "QUOTA", definitions.Quota("definition", definitions.QUOTA.table, maximum)
    )
    await flow.save("by-hand", {"gate": {"run": "approval"}})

    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await _build_worker("v1", maximum - 1).renew(conn)
        with pytest.raises(Invalid, match=f"The quota is {maximum:,} in all"):
            async with conn.transaction():
                await _build_worker("v2", maximum).check(conn)

    listed = (await flow.runs.caller.http.get("/v1/workflows")).json()["items"]
    assert [each["release"] for each in listed if each["id"]] == [None] + ["shop@v1"] * (maximum - 1)
