"""Validation of config profiles and their use in runs."""

from pathlib import Path

import pytest

from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal

pytestmark = pytest.mark.integration

PATH = "/v1/config-profiles"
PROFILE = {"tool": "nuclei", "name": "gentle", "options": {"rate": 5, "concurrency": 2}}


def run_with(profile: str, target: str, **config: object) -> dict[str, object]:
    step = {"run": "nuclei", "config_profile": profile, "config": config}
    return {"definition": {"name": "test", "jobs": {"only": step}}, "targets": [target]}


async def test_run_stores_profile_options_merged_with_step_options(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)
    await caller.http.put(PATH, json=PROFILE)
    body = run_with("gentle", target, rate=9)

    plan = await caller.http.post("/v1/runs?plan=true", json=body)
    started = await caller.http.post("/v1/runs", json=body)
    await caller.http.put(PATH, json=PROFILE | {"options": {"rate": 1}})

    assert plan.json()["steps"][0]["config"] == {"rate": 9, "concurrency": 2}
    row = await pool.fetchrow(
        """SELECT s.config, h.definition FROM run_steps s JOIN job_histories h ON h.id = s.run_id
           WHERE s.run_id = $1""",
        started.json()["run_id"],
    )
    assert row is not None
    assert row["config"] == {"rate": 9, "concurrency": 2}
    assert row["definition"]["jobs"]["only"]["config"] == row["config"]


async def test_definition_with_an_unknown_profile_cannot_be_saved_or_started(
    api: ApiHarness, caller: Caller
) -> None:
    target = await api.add_target(caller)
    saved = (await caller.http.put(PATH, json=PROFILE)).json()
    body = run_with("gentle", target)
    other_tool = {"name": "test", "jobs": {"only": {"run": "httpx", "config_profile": "gentle"}}}

    valid = await caller.http.put("/v1/definitions", json={"definition": body["definition"]})
    invalid = await caller.http.put("/v1/definitions", json={"definition": other_tool})
    async with api.caller("theirs") as other:
        listed = (await other.http.get(PATH)).json()["items"]
        cross_tenant = await other.http.delete(f"{PATH}/{saved['id']}")
    gone = await caller.http.delete(f"{PATH}/{saved['id']}")
    rejected = await caller.http.post("/v1/runs", json=body)

    assert valid.status_code == gone.status_code == 200
    assert_problem(invalid, 422, "config_profile.unknown")
    problem = assert_problem(rejected, 422, "config_profile.unknown")
    assert list(problem["fields"]) == ["jobs.only.config_profile"]  # type: ignore[call-overload]  # a mapping
    assert listed == []
    assert_problem(cross_tenant, 404, "config_profile.not_found")


async def test_profile_options_are_validated_like_step_options(caller: Caller, pool: Pool) -> None:
    valid = await caller.http.put(PATH, json=PROFILE)
    again = await caller.http.put(PATH, json=PROFILE)
    invalid = await caller.http.put(PATH, json=PROFILE | {"options": {"rate": "fast", "colour": 1}})
    secret = await caller.http.put(
        PATH, json=PROFILE | {"options": {"headers": {"Cookie": "a=b"}}} | {"tool": "webprobe"}
    )
    large = await caller.http.put(PATH, json=PROFILE | {"options": {"data": "x" * 70_000}} | {"tool": "noop"})
    unknown = await caller.http.put(PATH, json=PROFILE | {"tool": "nothing"})

    assert valid.json() == again.json()
    problem = assert_problem(invalid, 422, "config_profile.invalid")
    assert set(problem["fields"]) == {"options.rate", "options.colour"}  # type: ignore[call-overload]  # a mapping
    assert_problem(secret, 422, "definition.inline_secret")
    assert_problem(large, 422, "config_profile.too_large")
    assert_problem(unknown, 422, "tool.unknown")
    actions = await pool.fetch("SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action'")
    assert [row["action"] for row in actions] == ["config_profile.save"]


async def test_cli_manages_profiles(api: ApiHarness, caller: Caller, tmp_path: Path) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        saved = await terminal.run(
            "config", "profile", "save", "nuclei", "gentle", "--set", "rate=5", "--json"
        )
        listed = await terminal.run("config", "profile", "list", "--json")
        deleted = await terminal.run("config", "profile", "delete", "@last", "--json")

    assert (saved.code, listed.code, deleted.code) == (0, 0, 0), listed.err
    assert saved.json["options"] == {"rate": 5}
    assert "gentle" in listed.out
    assert deleted.json["id"] == saved.json["id"]
