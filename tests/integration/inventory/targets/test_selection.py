"""Runs and tag updates that select targets by a scope."""

import json
from pathlib import Path
from uuid import UUID

import pytest

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.registry.jobs.admission import admit_chunk
from runlane.registry.runs.start import MAX_INLINE_JOBS
from runlane.workspaces.service import create_workspace
from runlane_sdk import Scope
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal

pytestmark = pytest.mark.integration

MANY = 100_000

DEFINITION = {"name": "look", "jobs": {"names": {"run": "dnsprobe"}, "ports": {"run": "portprobe"}}}
"""One step over targets, one over their assets."""


async def import_targets(caller: Caller, *lines: str) -> None:
    """Import targets and their tags from CSV lines."""
    body = {"text": "\n".join(lines), "format": "csv"}
    response = await caller.http.post("/v1/targets/import", json=body)
    assert response.json()["errors"] == [], response.text


async def test_run_with_an_empty_scope_is_rejected(caller: Caller) -> None:
    await import_targets(caller, "a.test")
    await caller.http.post("/v1/projects", json={"name": "empty", "rules": [{"kind": "port", "value": "1"}]})

    for scope in (Scope().model_dump(), {"projects": ["empty"]}):
        response = await caller.http.post("/v1/runs", json={"definition": DEFINITION, "scope": scope})
        assert_problem(response, 422, "run.no_target")
        assert "scan its targets first" in response.json()["detail"]


@pytest.mark.parametrize(
    ("kind", "value", "searched", "scanned"),
    [
        ("domain", "a.test", {"a.test", "dev.a.test"}, {"a.test", "dev.a.test"}),
        ("domain", "eu.dev.a.test", {"eu.dev.a.test"}, set()),
        ("tag", "prod", {"b.test"}, {"b.test"}),
        ("target", "b.test", {"b.test"}, {"b.test"}),
        ("cidr", "127.0.0.2/31", set(), {"127.0.0.2", "127.0.0.3"}),
        ("cidr", "127.5.0.0/16", set(), {"127.5.100.7"}),
    ],
)
async def test_project_run_covers_what_its_rules_describe_before_any_scan(
    caller: Caller, pool: Pool, kind: str, value: str, searched: set[str], scanned: set[str]
) -> None:
    await import_targets(
        caller, "a.test", "dev.a.test", "ba.test", "b.test,prod", "127.0.0.0/29", "127.5.100.7"
    )
    if kind == "target":
        value = await pool.fetchval("SELECT id::text FROM targets WHERE value = $1", value)
    await caller.http.post("/v1/projects", json={"name": "p", "rules": [{"kind": kind, "value": value}]})

    await caller.http.post("/v1/runs", json={"definition": DEFINITION, "scope": {"projects": ["p"]}})

    jobs = await pool.fetch("SELECT step_id, spec ->> 'host' FROM jobs WHERE NOT spec ? 'is_exact'")
    assert {host for step, host in jobs if step == "names"} == searched
    assert {host for step, host in jobs if step == "ports"} == scanned


async def test_tag_update_applies_to_the_whole_selection(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    await import_targets(caller, "a.test,prod old", "b.test,lab", "c.test,other", "d.test,eu lab")
    async with api.caller("theirs") as other_tenant:
        await import_targets(other_tenant, "theirs.test,prod")
    scope = {"tags": ["prod"], "targets": ["b.test"], "hosts": ["d.test"]}
    body = {"scope": scope, "add": ["eu"], "remove": ["old", "lab"]}

    done = [(await caller.http.post("/v1/targets/tags", json=body)).json()["changed"] for _ in range(2)]
    many = [f"t{number}" for number in range(20)]
    full = await caller.http.post("/v1/targets/tags", json={"scope": {"tags": ["eu"]}, "add": many})
    nothing = await caller.http.post("/v1/targets/tags", json={"add": ["x"]})

    assert done == [3, 0]
    assert_problem(full, 422, "targets.tags")
    assert_problem(nothing, 422, "targets.none")
    rows = await pool.fetch("SELECT value, tags FROM targets ORDER BY value")
    assert [tuple(row) for row in rows] == [
        ("a.test", ["eu", "prod"]),
        ("b.test", ["eu"]),
        ("c.test", ["other"]),
        ("d.test", ["eu"]),
        ("theirs.test", ["prod"]),
    ]


async def test_names_that_look_like_ids_are_rejected(caller: Caller, pool: Pool) -> None:
    """Otherwise a project named after another project's id could be scanned in its place."""
    await import_targets(caller, "a.test")
    project = {"name": "shops", "rules": [{"kind": "port", "value": "1"}]}
    shops = (await caller.http.post("/v1/projects", json=project)).json()["id"]
    schedule = {"definition": "domain_discovery", "scope": {"targets": ["a.test"]}, "cron": "@daily"}

    for name in (shops, shops.upper(), shops.replace("-", ""), "@last"):
        definition = {"definition": {**DEFINITION, "name": name}}
        edited = await caller.http.patch(
            f"/v1/projects/{shops}", json={"name": name}, headers={"If-Match": '"1"'}
        )
        for response in (
            edited,
            await caller.http.post("/v1/projects", json=project | {"name": name}),
            await caller.http.put("/v1/definitions", json=definition),
            await caller.http.post("/v1/schedules", json={"name": name, **schedule}),
        ):
            assert_problem(response, 422, "name.ambiguous")
        async with pool.acquire() as conn, conn.transaction():
            with pytest.raises(Invalid):
                await create_workspace(conn, name)


@pytest.mark.slow
async def test_run_with_100000_targets_is_prepared_in_chunks(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await pool.execute(
        """INSERT INTO targets (workspace_id, kind, value, tags)
           SELECT $1, 'domain', 'h' || n || '.lab.test', '{big}' FROM generate_series(1, $2) n""",
        caller.workspace_id,
        MANY,
    )

    response = await caller.http.post("/v1/runs", json={"definition": DEFINITION, "scope": {"tags": ["big"]}})
    assert response.status_code == 202, response.text
    run_id = UUID(response.json()["run_id"])
    shown = (await caller.http.get(f"/v1/runs/{run_id}")).json()
    assets = await pool.fetchval("SELECT count(*) FROM assets")
    async with pool.acquire() as conn:
        await pool.execute(  # mark all but the last targets as prepared
            """UPDATE run_targets SET is_new = false WHERE run_id = $1 AND target_id NOT IN
                 (SELECT target_id FROM run_targets WHERE run_id = $1 ORDER BY target_id DESC LIMIT 1500)""",
            run_id,
        )
        chunks = [await admit_chunk(conn, run_id, "ports") for _ in range(4)]

    assert (shown["targets_total"], len(shown["targets"])) == (MANY, 1_000)
    assert assets == MAX_INLINE_JOBS
    assert [(chunk.jobs, chunk.is_done) for chunk in chunks] == [
        (0, False), (0, False), (1_000, False), (1_000, False),
    ]  # fmt: skip
    assert await pool.fetchval("SELECT count(*) FROM run_targets WHERE is_new") == 0
    assert await pool.fetchval("SELECT max(created_at) < min(scope_as_of) FROM assets, run_steps")
    payloads = await pool.fetchval("SELECT max(length(payload::text)) FROM commands")
    assert payloads < 1_000


async def test_cli_takes_a_scope(api: ApiHarness, caller: Caller, tmp_path: Path) -> None:
    await import_targets(caller, "a.test,prod", "b.test,lab", "c.test,lab")

    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        done = [
            await terminal.run(*command.split(), "--json")
            for command in (
                "target tag eu ^prod --tag prod -t b.test",
                "run start a.test --host b.test",
                "schedule create nightly --target a.test --tag lab --cron @daily",
                "schedule update nightly --every 2h --name often",
                "schedule run often",
                "run list --host c.test",
                "job cancel --host c.test --yes",
            )
        ]
        shown = await terminal.run("schedule", "list")
        nothing = await terminal.run("run", "start")

    assert [item.code for item in done] == [0] * len(done), [item.err for item in done]
    retagged, _, _, edited, firing, runs, cancelled = (json.loads(item.out) for item in done)
    assert retagged["changed"] == 2
    assert (edited["name"], edited["spec"]["every_s"], edited["spec"]["cron"]) == ("often", 7200, None)
    assert (firing["outcome"], firing["requested_by"]) == ("ran", "test")
    assert [run["id"] for run in runs["items"]] == [firing["run_id"]]
    assert cancelled["changed"] == 1
    assert "target a.test, tag lab" in shown.out
    assert nothing.code == 2
