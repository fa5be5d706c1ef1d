"""Internal networks and their targets."""

from pathlib import Path
from uuid import UUID, uuid4

import httpx2
import pytest

from runlane.core.errors import NotFound
from runlane.db.connection import Pool
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

SITE = "10.1.0.0/16"
AUDITED_ACTIONS = """
SELECT data ->> 'action' AS action, count(*)::int AS times FROM outbox WHERE data ? 'action'
GROUP BY 1 ORDER BY 1
"""
DEFINITION = {"name": "look", "jobs": {"ports": {"run": "portprobe"}}}


async def create_network(caller: Caller, name: str = "site", *cidrs: str) -> str:
    """Create a network and return its id."""
    response = await caller.http.post("/v1/networks", json={"name": name, "cidrs": cidrs or [SITE]})
    assert response.status_code == 201, response.text
    return str(response.json()["id"])


async def create_target(caller: Caller, value: str, network: str | None) -> httpx2.Response:
    return await caller.http.post("/v1/targets", json={"value": value, "network": network})


async def start_run(caller: Caller, target_id: str) -> str:
    """Start a one-step run on a target and return its id."""
    response = await caller.http.post(
        "/v1/runs", json={"definition": DEFINITION, "scope": {"targets": [target_id]}}
    )
    assert response.status_code == 202, response.text
    return str(response.json()["run_id"])


async def test_network_lifecycle_is_versioned_and_audited(caller: Caller, pool: Pool) -> None:
    created = await caller.http.post("/v1/networks", json={"name": "site", "cidrs": ["FD00::/48", SITE]})
    path = f"/v1/networks/{created.json()['id']}"
    edited = await caller.http.patch(
        path, json={"cidrs": ["10.1.0.0/24"]}, headers={"If-Match": created.headers["etag"]}
    )
    stale = await caller.http.patch(path, json={"name": "x"}, headers={"If-Match": created.headers["etag"]})
    unconditional = await caller.http.patch(path, json={"name": "x"})
    listed = (await caller.http.get("/v1/networks?sort=name")).json()["items"]
    deleted = await caller.http.delete(path, params={"reason": "sold"})
    gone = await caller.http.get(path)

    assert (created.json()["cidrs"], created.headers["etag"]) == ([SITE, "fd00::/48"], '"1"')
    assert (edited.json()["cidrs"], edited.headers["etag"]) == (["10.1.0.0/24"], '"2"')
    assert_problem(stale, 412, "etag.stale")
    assert_problem(unconditional, 428, "etag.required")
    assert [(item["name"], item["cidrs"]) for item in listed] == [("site", ["10.1.0.0/24"])]
    assert deleted.status_code == 200
    assert_problem(gone, 404, "network.not_found")
    assert [tuple(row) for row in await pool.fetch(AUDITED_ACTIONS)] == [
        ("network.create", 1),
        ("network.delete", 1),
        ("network.save", 1),
    ]


async def test_invalid_network_is_rejected(api: ApiHarness, caller: Caller) -> None:
    await create_network(caller)
    same_range = await caller.http.post("/v1/networks", json={"name": "other site", "cidrs": [SITE]})

    cases: list[tuple[dict[str, object], int, str]] = [
        ({"name": "site", "cidrs": [SITE]}, 409, "network.duplicate"),
        ({"name": "wide", "cidrs": ["0.0.0.0/0"]}, 422, "network.cidr"),
        ({"name": "cloud", "cidrs": ["169.254.169.254/32"]}, 422, "network.cidr"),
        ({"name": "twice", "cidrs": [SITE, "10.1.7.0/24"]}, 422, "network.overlap"),
        ({"name": "none", "cidrs": []}, 422, "request.invalid"),
        ({"name": str(uuid4()), "cidrs": [SITE]}, 422, "name.ambiguous"),
    ]
    async with api.caller_in(
        caller.workspace_id, [Permission.TARGETS_READ, Permission.TARGETS_WRITE]
    ) as reader:
        forbidden = await reader.http.post("/v1/networks", json={"name": "mine", "cidrs": [SITE]})
        seen = await reader.http.get("/v1/networks")

    assert same_range.status_code == 201
    for body, status, code in cases:
        assert_problem(await caller.http.post("/v1/networks", json=body), status, code)
    assert_problem(forbidden, 403, "key.permission")
    assert len(seen.json()["items"]) == 2


async def test_referenced_network_cannot_be_deleted(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    site = await create_network(caller)
    path = f"/v1/networks/{site}"
    pepper = api.app.state.resources.pepper
    targeted = (await create_target(caller, "10.1.2.3", "site")).json()["id"]
    host = await enroll(pool, caller.workspace_id, network_id=UUID(site))
    async with pool.acquire() as conn, conn.transaction():
        new = NewKey("edge", caller.workspace_id, [Permission.WORKER_JOIN], network_id=UUID(site))
        key = await create_key(conn, new, pepper)
    rate = (await caller.http.put("/v1/rate-limits", json={"network": site, "per_second": 9})).json()["id"]
    port = {"port": 22, "network": "site"}
    exclusion = (await caller.http.post("/v1/exclusions", json=port)).json()
    weekly = {"weekdays": [1], "begins": "22:00", "ends": "23:00"}
    window = (await caller.http.post("/v1/blackouts", json={"weekly": weekly, "network": site})).json()

    refusals = [await caller.http.delete(path)]
    await pool.execute("UPDATE targets SET deleted_at = clock_timestamp() WHERE id = $1", UUID(targeted))
    refusals.append(await caller.http.delete(path))
    await pool.execute("UPDATE workers SET status = 'offline' WHERE id = $1", host.worker_id)
    assert (await caller.http.delete(f"/v1/workers/{host.worker_id}")).status_code == 200
    refusals.append(await caller.http.delete(path))
    await pool.execute("UPDATE api_keys SET revoked_at = clock_timestamp() WHERE id = $1", key.key_id)
    refusals.append(await caller.http.delete(path))
    await caller.http.delete(f"/v1/rate-limits/{rate}")
    refusals.append(await caller.http.delete(path))
    await caller.http.delete(f"/v1/exclusions/{exclusion['id']}")
    refusals.append(await caller.http.delete(path))
    await caller.http.delete(f"/v1/blackouts/{window['id']}")

    assert exclusion["network_id"] == window["network_id"] == site
    users = ["target 10.1.2.3", "worker test host", "key edge", "rate", "exclusion", "blackout window"]
    for refusal, user in zip(refusals, users, strict=True):
        assert user in str(assert_problem(refusal, 409, "network.in_use")["detail"])
    assert (await caller.http.delete(path)).status_code == 200
    assert (await caller.http.get(f"/v1/workers/{host.worker_id}")).json()["deleted_at"]


async def test_same_address_in_two_networks_is_two_targets(caller: Caller, pool: Pool) -> None:
    here, there = await create_network(caller, "here"), await create_network(caller, "there")

    responses = [await create_target(caller, "10.1.2.3", item) for item in ("here", there, "here")]
    outside = await create_target(caller, "10.1.2.3", None)
    public = await create_target(caller, "93.184.216.34", "here")
    name = await create_target(caller, "db.corp.test", "here")
    unknown = await create_target(caller, "10.1.2.3", "nowhere")
    imported = await caller.http.post(
        "/v1/targets/import", json={"format": "csv", "text": "10.1.2.3\n10.1.2.4", "network": "there"}
    )
    listed = (await caller.http.get("/v1/targets?network=there&sort=value")).json()["items"]

    assert [response.status_code for response in responses] == [201, 201, 409]
    assert_problem(responses[2], 409, "target.duplicate")
    assert_problem(outside, 422, "target.address_refused")
    assert_problem(public, 422, "target.address_refused")
    assert_problem(unknown, 404, "network.not_found")
    assert (name.json()["network_id"], responses[1].json()["network_id"]) == (here, there)
    assert (imported.json()["added"], imported.json()["known"]) == (1, 1)
    assert [item["value"] for item in listed] == ["10.1.2.3", "10.1.2.4"]
    assert (
        await pool.fetchval(
            "SELECT count(*)::int FROM outbox WHERE type = 'target.created' AND data ->> 'network_id' = $1",
            there,
        )
        == 2
    )


async def test_network_of_another_workspace_is_not_found(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    async with api.caller("theirs") as other_tenant:
        foreign = await create_network(other_tenant, "theirs")

    responses = [
        await create_target(caller, "10.1.2.3", foreign),
        await create_target(caller, "10.1.2.3", "theirs"),
        await caller.http.post("/v1/targets/import", json={"text": "", "network": foreign}),
        await caller.http.get(f"/v1/targets?network={foreign}"),
        await caller.http.put("/v1/rate-limits", json={"network": foreign, "per_second": 9}),
    ]

    for response in responses:
        assert_problem(response, 404, "network.not_found")
    key = NewKey("edge", caller.workspace_id, [Permission.WORKER_JOIN], network_id=UUID(foreign))
    async with pool.acquire() as conn:
        with pytest.raises(NotFound):
            await create_key(conn, key, api.app.state.resources.pepper)


async def test_cidr_update_cannot_exclude_existing_targets(caller: Caller) -> None:
    site = await create_network(caller)
    await create_target(caller, "10.1.2.0/24", "site")

    async def change(*cidrs: str) -> httpx2.Response:
        version = (await caller.http.get(f"/v1/networks/{site}")).headers["etag"]
        return await caller.http.patch(
            f"/v1/networks/{site}", json={"cidrs": cidrs}, headers={"If-Match": version}
        )

    assert_problem(await change("10.1.2.0/25"), 409, "network.in_use")
    assert (await change("10.1.2.0/23")).status_code == 200


async def test_job_rerun_stays_in_the_network_of_its_target(caller: Caller, pool: Pool) -> None:
    site = await create_network(caller)
    await start_run(caller, (await create_target(caller, "10.1.2.3", "site")).json()["id"])
    job = (await caller.http.get("/v1/jobs")).json()["items"][0]["id"]
    await caller.http.post(f"/v1/jobs/{job}/cancel")

    again = await caller.http.post(f"/v1/jobs/{job}/rerun")

    assert again.is_success, again.text
    assert await pool.fetchval("SELECT network_id FROM jobs WHERE retry_of = $1", UUID(job)) == UUID(site)


async def test_cli_manages_networks(api: ApiHarness, caller: Caller, tmp_path: Path) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        created = await terminal.run("target", "network", "create", "site", SITE, "--json")
        edited = await terminal.api("PATCH networks/@last -F 'cidrs=[\"10.1.0.0/17\"]'")
        shown = await terminal.run("target", "network", "list")
        added = await terminal.run("target", "create", "10.1.2.3", "--network", "site")
        listed = await terminal.run("target", "list", "--network", "site", "--json")
        key = await terminal.run(
            "admin", "key", "create", "edge", "-w", str(caller.workspace_id), "--network", "site", "--json"
        )
        refused = await terminal.run("target", "network", "delete", "site")

    assert [done.code for done in (created, edited, shown, added, listed, key)] == [0] * 6, key.err
    assert "10.1.0.0/17" in edited.out + edited.err
    assert "10.1.0.0/17" in shown.out
    assert "10.1.2.3" in listed.out
    assert (refused.code != 0, "network.in_use" in refused.err) == (True, True)
