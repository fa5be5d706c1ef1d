"""Workspace quotas through the API and the CLI."""

import asyncio
from pathlib import Path
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.factories import insert_target
from tests.support.servers.certificates import AUTHORITY_PEM

pytestmark = pytest.mark.integration

RUN = {"definition": {"name": "test", "jobs": {"a": {"run": "noop"}}}}


@pytest.mark.core
async def test_open_run_quota_rejects_runs_until_one_ends(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await pool.execute("UPDATE workspaces SET max_open_runs = 2 WHERE id = $1", caller.workspace_id)
    body = RUN | {"scope": {"targets": [await api.add_target(caller)]}}

    responses = await asyncio.gather(*(caller.http.post("/v1/runs", json=body) for _ in range(5)))
    accepted = [response.json() for response in responses if response.status_code == 202]
    refused = [response for response in responses if response.status_code != 202]
    await caller.http.post(f"/v1/runs/{accepted[0]['run_id']}/cancel")
    later = await caller.http.post("/v1/runs", json=body)

    assert (len(accepted), later.status_code) == (2, 202)
    assert_problem(refused[0], 409, "run.too_many_open")
    assert "has 2 open scans" in refused[0].json()["detail"]


async def test_open_runs_of_other_workspaces_do_not_count(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute("UPDATE workspaces SET max_open_runs = 1")
    other_id = await pool.fetchval(
        "INSERT INTO workspaces (name, max_open_runs) VALUES ('o', 1) RETURNING id"
    )
    definition = parse_definition({"name": "test", "jobs": {"a": {"run": "noop"}}})

    for owner_id in (workspace_id, other_id):
        async with pool.acquire() as conn, conn.transaction():
            target_id = await insert_target(conn, owner_id, "domain", "a.test")
            await start_run(conn, StartRun(owner_id, definition, ScanOptions([target_id]), "test"))

    assert await pool.fetchval("SELECT count(*) FROM job_histories") == 2


async def test_shares_are_set_on_the_command_line(api: ApiHarness, caller: Caller, tmp_path: Path) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        rules = await terminal.run(
            "admin", "workspace", "update", "ours", "--allow-shared", "--shared-fraction", "0.25", "--json"
        )

    assert rules.json == {
        "id": str(caller.workspace_id),
        "name": "ours",
        "allowed_networks": ["127.0.0.0/8"],
        "authorities": "",
        "allow_shared": True,
        "shared_slot_share": 0.25,
        "max_open_runs": 100,
        "max_open_workflows": 10_000,
        "requires_second_factor": False,
    }


async def test_authorities_stay_until_they_are_cleared(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    (tmp_path / "ca.pem").write_text(AUTHORITY_PEM)
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        results = [
            await terminal.run("admin", "workspace", "update", "ours", *options)
            for options in (("--trust-ca", str(tmp_path / "ca.pem")), (), ("--no-trust-ca",))
        ]

    assert ["CN=Test CA" in each.out for each in results] == [True, True, False]
