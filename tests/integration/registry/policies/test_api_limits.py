"""Job limits and workspace quotas through the API and the CLI."""

import asyncio
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.jobs.claims import ClaimRequest, claim_jobs
from runlane.registry.runs.start import StartRun, start_run
from runlane.workspaces.api_keys import NewKey, Scope, check_pepper, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.factories import insert_target
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

RUN = {"definition": {"name": "test", "jobs": {"a": {"run": "noop"}}}}


async def start_and_claim(pool: Pool, workspace_id: UUID, shape: RunShape) -> None:
    """Start a run and claim as many of its jobs as the limits allow."""
    host = await enroll(pool, workspace_id)
    for dispatch_id in (await dispatched_run(pool, workspace_id, shape)).dispatches:
        async with pool.acquire() as conn, conn.transaction():
            await claim_jobs(
                conn, ClaimRequest(dispatch_id, str(uuid4()), host.worker_id, host.incarnation, 10)
            )


async def test_limit_changes_are_audited_once_and_listed_with_usage(caller: Caller, pool: Pool) -> None:
    await start_and_claim(pool, caller.workspace_id, RunShape(batches=3))
    body = {"toolset": "probe", "max_in_progress": 5, "reason": "small network"}

    first = await caller.http.put("/v1/job-limits", json=body)
    again = await caller.http.put("/v1/job-limits", json=body)
    changed = await caller.http.put("/v1/job-limits", json={"toolset": "probe", "max_in_progress": 9})
    listed = (await caller.http.get("/v1/job-limits")).json()["items"]
    removed = await caller.http.delete(f"/v1/job-limits/{listed[0]['id']}")

    assert first.status_code == again.status_code == changed.status_code == removed.status_code == 200
    assert first.json()["id"] == again.json()["id"]
    assert [(row["toolset"], row["in_progress"], row["max_in_progress"]) for row in listed] == [
        ("probe", 3, 9)
    ]
    assert (await caller.http.get("/v1/job-limits")).json()["items"] == []
    actions = await pool.fetch(
        "SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action' ORDER BY id"
    )
    assert [row["action"] for row in actions] == ["limit.set", "limit.set", "limit.remove"]


async def test_invalid_or_unauthorized_limit_changes_are_rejected(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    own_limit = (await caller.http.put("/v1/job-limits", json={"per_minute": 5})).json()
    everywhere = await pool.fetchval(
        "INSERT INTO limits (toolset, max_in_progress) VALUES ('probe', 7) RETURNING id"
    )

    assert_problem(await caller.http.put("/v1/job-limits", json={}), 422, "limit.empty")
    unknown = await caller.http.put("/v1/job-limits", json={"toolset": "none", "per_minute": 5})
    assert_problem(unknown, 422, "toolset.unknown")
    assert_problem(await caller.http.delete(f"/v1/job-limits/{everywhere}"), 404, "limit.not_found")
    assert_problem(
        await caller.http.put("/v1/platform/job-limits", json={"toolset": "probe", "per_minute": 1}),
        403,
        "key.scope",
    )
    async with api.caller("theirs") as other_tenant:
        assert_problem(
            await other_tenant.http.delete(f"/v1/job-limits/{own_limit['id']}"), 404, "limit.not_found"
        )
        seen = (await other_tenant.http.get("/v1/job-limits")).json()["items"]
    assert [row["id"] for row in seen] == [str(everywhere)]


async def test_platform_limit_applies_to_all_workspaces(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    async with pool.acquire() as conn, conn.transaction():
        pepper = check_pepper(api.settings.key_pepper.get_secret_value())
        key = await create_key(conn, NewKey("ops", None, [Scope.PLATFORM_ADMIN]), pepper)
    headers = {"Authorization": f"Bearer {key.plaintext}"}

    response = await caller.http.put(
        "/v1/platform/job-limits", json={"toolset": "probe", "max_in_progress": 2}, headers=headers
    )
    await start_and_claim(pool, caller.workspace_id, RunShape(batches=3))

    assert response.json()["workspace_id"] is None
    listed = (await caller.http.get("/v1/job-limits")).json()["items"]
    assert [(row["in_progress"], row["max_in_progress"]) for row in listed] == [(2, 2)]


async def test_open_run_quota_rejects_runs_until_one_ends(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await pool.execute("UPDATE workspaces SET max_open_runs = 2 WHERE id = $1", caller.workspace_id)
    body = RUN | {"targets": [await api.add_target(caller)]}

    responses = await asyncio.gather(*(caller.http.post("/v1/runs", json=body) for _ in range(5)))
    accepted = [response.json() for response in responses if response.status_code == 202]
    refused = [response for response in responses if response.status_code != 202]
    await caller.http.post(f"/v1/runs/{accepted[0]['run_id']}/cancel")
    later = await caller.http.post("/v1/runs", json=body)

    assert (len(accepted), later.status_code) == (2, 202)
    assert_problem(refused[0], 409, "run.too_many_open")
    assert "has 2 open runs" in refused[0].json()["detail"]


async def test_open_runs_of_other_workspaces_do_not_count(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute("UPDATE workspaces SET max_open_runs = 1")
    other_id = await pool.fetchval(
        "INSERT INTO workspaces (name, max_open_runs) VALUES ('o', 1) RETURNING id"
    )
    definition = parse_definition({"name": "test", "jobs": {"a": {"run": "noop"}}})

    for owner_id in (workspace_id, other_id):
        async with pool.acquire() as conn, conn.transaction():
            target_id = await insert_target(conn, owner_id, "domain", "a.test")
            await start_run(conn, StartRun(owner_id, definition, [target_id], "test"))

    assert await pool.fetchval("SELECT count(*) FROM job_histories") == 2


async def test_limits_and_shares_are_set_on_the_command_line(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        put = await terminal.run(
            "policy", "limit", "set", "--toolset", "probe", "--in-progress", "4", "--json"
        )
        listed = await terminal.run("policy", "limit", "list")
        removed = await terminal.run("policy", "limit", "delete", "--toolset", "probe")
        rules = await terminal.run(
            "admin", "workspace", "update", "ours", "--allow-shared", "--shared-fraction", "0.25", "--json"
        )

    assert put.json["max_in_progress"] == 4
    assert "probe" in listed.out
    assert removed.code == 0
    assert rules.json == {
        "id": str(caller.workspace_id),
        "name": "ours",
        "allowed_networks": ["127.0.0.0/8"],
        "allow_shared": True,
        "shared_slot_share": 0.25,
        "max_open_runs": 100,
        "requires_second_factor": False,
    }
