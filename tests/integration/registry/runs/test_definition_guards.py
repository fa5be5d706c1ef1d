"""Warnings about saved definitions, and the permissions for their events and keys."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
import pytest_asyncio

from lanes.tasks.triggers import start_triggered
from runlane.local.doctor.definitions import check_definitions
from tests.support.api_harness import assert_problem
from tests.support.console.client import signed_in, text_of
from tests.support.registry.task_steps import Runs, echo
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

WAIT: dict[str, Any] = {"name": "wait", "jobs": {"rest": {"run": "wait", "config": {"duration": "365d"}}}}
TASKS = {"ship": echo()}
DAILY = {"name": "daily", "cron": "0 6 * * *"}


@pytest_asyncio.fixture
async def analyst(runs: Runs) -> AsyncIterator[Runs]:
    async with runs.api.caller_in(runs.caller.workspace_id, ["runs:read", "runs:write"]) as caller:
        yield replace(runs, caller=caller)


async def put(runs: Runs, **definition: object) -> Any:
    return await runs.caller.http.put("/v1/definitions", json={"definition": definition})


async def test_saving_the_console_and_doctor_warn_of_a_join_around_an_approval(runs: Runs) -> None:
    steps = {"small": echo(), "review": {"run": "approval"}}
    assert (await put(runs, name="plain", jobs=steps)).json()["warnings"] == []
    steps["pay"] = echo("small", "review", when="always")
    await runs.post("schedules", **DAILY, definition={"name": "inline", "jobs": steps})

    saved = (await put(runs, name="refund", jobs=steps)).json()

    (warning,) = saved["warnings"]
    in_schedule, in_definition = await check_definitions(runs.api.settings)
    assert in_schedule.detail.startswith("Schedule 'daily'")
    assert in_definition.detail.endswith(warning)
    async with signed_in(runs.api, runs.caller.workspace_id, "viewers", "bo") as console:
        assert warning.partition("`")[0] in text_of(await console.open(f"/workflows/{saved['id']}"))


async def test_subscribing_needs_the_right_to_read_events(analyst: Runs) -> None:
    for on in ("emitted:login", {"types": ["emitted:login"]}, "target.created"):
        assert_problem(await put(analyst, **WAIT, on=on), 403, "definition.events")

    assert (await put(analyst, **WAIT, on="request")).is_success
    async with analyst.api.caller_in(analyst.caller.workspace_id, ["runs:write", "events:read"]) as reader:
        await save(reader, **WAIT, on="emitted:login")


@pytest.mark.parametrize("key", ["deploy", "billing/ada", "nightly"])
async def test_key_of_a_workflow_with_tasks_is_reserved(runs: Runs, analyst: Runs, key: str) -> None:
    await save(runs.caller, "release", key="deploy", jobs=TASKS)
    await save(runs.caller, "billing", key={"input": "who"}, jobs=TASKS)
    await save(runs.caller, "keyless", jobs=TASKS)
    await runs.post(
        "schedules", name="night", cron="0 1 * * *", definition={"name": "n", "jobs": TASKS}, key="nightly"
    )
    http = analyst.caller.http
    requests: list[dict[str, object]] = [
        {"definition": WAIT, "key": key},
        {"definition": WAIT | {"key": key}},
        {"definition": WAIT | {"name": "billing", "key": {"input": "x"}}, "input": {"x": "ada"}},
        {"definition": "keyless", "key": key},
    ]

    for body in requests:
        assert_problem(await http.post("/v1/runs", json=body), 403, "run.key_reserved")
        assert_problem(await http.post("/v1/schedules", json={**body, **DAILY}), 403, "run.key_reserved")
    assert_problem(await put(analyst, **WAIT, key=key), 403, "run.key_reserved")
    run_id = (await runs.post("runs", definition=WAIT, key=key))["run_id"]
    await runs.post(f"runs/{run_id}/cancel")
    assert_problem(await http.post(f"/v1/runs/{run_id}/rerun"), 403, "run.key_reserved")


async def test_analyst_starts_keyed_workflows_and_uses_other_keys(runs: Runs, analyst: Runs) -> None:
    for name in ("release", "rollback"):
        await save(runs.caller, name, key="deploy", jobs=TASKS)
    await save(runs.caller, "report", jobs=TASKS)
    await runs.post("schedules", **DAILY, definition="report", key="report")
    await save(analyst.caller, **WAIT, key="deploy-notes")

    await analyst.post("runs", definition="release")
    await analyst.post("runs", definition="report", key="report")
    await analyst.post("runs", definition=WAIT, key="deploy-notes")


async def test_saving_warns_of_an_earlier_use_of_the_key(runs: Runs, analyst: Runs) -> None:
    await analyst.post("schedules", **DAILY, definition=WAIT, key="deploy")

    (warning,) = (await put(runs, name="release", key="deploy", jobs=TASKS)).json()["warnings"]

    assert warning.startswith("The schedule 'daily' has the same key")


@pytest.mark.parametrize("options", [{}, {"failed": True}])
async def test_only_a_run_that_could_not_start_is_rerun_with_the_current_version(
    runs: Runs, analyst: Runs, options: dict[str, bool]
) -> None:
    await save(runs.caller, "order", on="emitted:placed", jobs={"typo": {"run": "task:steps.ehco"}})
    await runs.post("events", name="placed", data={"order": 7})
    await start_triggered(runs.api.pool)
    refused = await runs.harness.value("SELECT id FROM job_histories WHERE status = 'failed'")
    await save(runs.caller, "order", on="emitted:placed", jobs=TASKS)

    rerun = await runs.get((await analyst.post(f"runs/{refused}/rerun", **options))["run_id"])

    assert (rerun["definition_version"], rerun["input"]) == (2, {"order": 7})
    assert len(await runs.claim()) == 1
    assert_problem(await runs.caller.http.post(f"/v1/runs/{refused}/rerun"), 409, "run.has_successor")

    await runs.post(f"runs/{rerun['id']}/cancel")
    await save(runs.caller, "order", jobs={"other": echo()})
    second = await runs.get((await runs.post(f"runs/{rerun['id']}/rerun", **options))["run_id"])
    assert [step["step_id"] for step in second["steps"]] == ["ship"]


@pytest.mark.parametrize(
    "document",
    [
        {"steps": {"a": {"run": "receive", "config": {"schema": {}}}}},
        {"steps": {"a": {"run": "receive"}}, "input_schema": {}},
    ],
)
async def test_schema_needs_the_permission_to_write_tasks(
    runs: Runs, analyst: Runs, document: dict[str, Any]
) -> None:
    body = {"definition": {"name": "t", **document}}

    assert_problem(await analyst.caller.http.post("/v1/runs", json=body), 403, "run.tasks")
    assert_problem(await analyst.caller.http.put("/v1/definitions", json=body), 403, "run.tasks")
    assert (await runs.caller.http.put("/v1/definitions", json=body)).is_success
    assert (await analyst.caller.http.post("/v1/runs", json={"definition": "t"})).is_success
