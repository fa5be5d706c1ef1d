"""Versions of saved definitions, and starting runs by definition name."""

import json
from pathlib import Path
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal

pytestmark = pytest.mark.integration


async def save(caller: Caller, name: str = "look", tool: str = "dnsprobe") -> str:
    """Save a one-step definition and return its id."""
    body = {"definition": {"name": name, "jobs": {"look": {"run": tool}}}}
    response = await caller.http.put("/v1/definitions", json=body)
    assert response.status_code == 200, response.text
    return str(response.json()["id"])


async def test_run_keeps_the_version_that_it_started_with(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    definition = await save(caller)
    target = await api.add_target(caller)
    body = {"definition": "look", "scope": {"targets": [target]}}

    first = (await caller.http.post("/v1/runs", json=body)).json()["run_id"]
    await save(caller, tool="portprobe")
    plan = (await caller.http.post("/v1/runs?plan=true", json=body)).json()
    second = (await caller.http.post("/v1/runs", json=body)).json()["run_id"]

    shown = [(await caller.http.get(f"/v1/runs/{run}")).json() for run in (first, second)]
    assert [(run["definition_id"], run["definition_version"]) for run in shown] == [
        (definition, 1),
        (definition, 2),
    ]
    assert [run["steps"][0]["tool_id"] for run in shown] == ["dnsprobe", "portprobe"]
    assert plan["steps"][0]["tool_id"] == "portprobe"
    frozen = await pool.fetchval("SELECT definition FROM job_histories WHERE id = $1", UUID(first))
    assert frozen["jobs"]["look"]["run"] == "dnsprobe"


async def test_versions_are_listed_with_their_author(caller: Caller) -> None:
    definition = await save(caller)
    await save(caller, tool="portprobe")

    path = f"/v1/definitions/{definition}"
    shown = (await caller.http.get(path)).json()
    versions = (await caller.http.get(f"{path}/versions")).json()["items"]

    assert (shown["version"], shown["body"]["jobs"]["look"]["run"]) == (2, "portprobe")
    assert [(item["version"], item["body"]["jobs"]["look"]["run"]) for item in versions] == [
        (2, "portprobe"),
        (1, "dnsprobe"),
    ]
    assert {item["saved_by"] for item in versions} == {"test"}


async def test_deleted_or_cross_workspace_definition_is_unknown(api: ApiHarness, caller: Caller) -> None:
    definition = await save(caller)
    async with api.caller("theirs") as other:
        body = {"definition": "look", "scope": {"targets": [await api.add_target(other)]}}
        cross_tenant = await other.http.post("/v1/runs", json=body)
        hidden = [await other.http.get(f"/v1/definitions/{definition}{end}") for end in ("", "/versions")]
    await caller.http.delete(f"/v1/definitions/{definition}")
    deleted = await caller.http.post(
        "/v1/runs", json={"definition": "look", "scope": {"targets": [await api.add_target(caller)]}}
    )

    for response in hidden:
        assert_problem(response, 404, "definition.not_found")
    for response in (cross_tenant, deleted):
        assert_problem(response, 422, "definition.unknown")


async def test_cli_accepts_definition_names(api: ApiHarness, caller: Caller, tmp_path: Path) -> None:
    await save(caller, "deep look")
    await api.add_target(caller)

    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        started = await terminal.run("run", "start", "-t", "lab.test", "--definition", "deep look", "--json")
        versions = await terminal.api("GET definitions/@last/versions")
        shown = await terminal.run("workflow", "show", "deep look", "--json")

    assert started.code == 0, started.err
    assert [item["version"] for item in json.loads(versions.out)["items"]] == [1]
    assert json.loads(shown.out)["body"]["name"] == "deep look"
