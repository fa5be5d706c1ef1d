"""Exclusions skip matching jobs at admission and claiming, and are passed on to tools."""

import random
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.cli.client import Json, get_field
from runlane.core.errors import Conflict
from runlane.db.connection import Pool
from runlane.registry.policies import exclusions as policy_exclusions
from runlane.registry.scans.exclusions import MAX_EXCLUSIONS, NewExclusion, create_exclusion
from runlane.scanning.tools.exclusions import infer_exclusion, parse_denied
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from runlane_sdk import Scope as HostScope
from tests.support.api_harness import ApiHarness, assert_problem, served
from tests.support.cli import Terminal
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

STATES = "SELECT spec ->> 'host' AS host, status, reason FROM jobs ORDER BY 1"
EVENTS = "SELECT type FROM outbox WHERE type LIKE 'job.%' ORDER BY 1"


async def exclude(pool: Pool, request: NewExclusion) -> int:
    """Create an exclusion and return how many jobs it ended."""
    async with pool.acquire() as conn, conn.transaction():
        row = await create_exclusion(conn, request, AuditContext(name="me", reason="production"))
    return row.jobs


def of_host(workspace_id: UUID | None, host: str, network: str | None = None) -> NewExclusion:
    return NewExclusion(workspace_id, HostScope(hosts=[host]), network=network, allow_unknown_hosts=True)


async def states(pool: Pool) -> list[tuple[str, str, str | None]]:
    return [tuple(row) for row in await pool.fetch(STATES)]


async def test_excluded_targets_are_skipped_as_they_are_admitted(pool: Pool, workspace_id: UUID) -> None:
    await exclude(pool, of_host(workspace_id, "A.test."))
    await exclude(pool, of_host(None, "*.b.test"))

    run = await dispatched_run(pool, workspace_id, RunShape(batches=1, jobs_each=3))

    assert await states(pool) == [
        ("a.test", "skipped", "out_of_scope"),
        ("b.test", "skipped", "out_of_scope"),
        ("c.test", "pending", None),
    ]
    assert len(run.dispatches) == 1
    assert [row["type"] for row in await pool.fetch(EVENTS)] == ["job.created"] * 3 + ["job.skipped"] * 2


async def test_exclusion_created_after_dispatch_applies_at_claim(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    host = await enroll(pool, workspace_id)
    await pool.execute(  # Simulate an exclusion committed during admission.
        "INSERT INTO exclusions (workspace_id, scope) VALUES ($1, $2)", workspace_id, {"hosts": ["*.a.test"]}
    )

    response = await host.claim(run.dispatches[0], "key", 10)

    assert [job.spec["host"] for job in response.jobs] == ["b.test"]
    assert await states(pool) == [
        ("a.test", "skipped", "out_of_scope"),
        ("b.test", "in_progress", None),
    ]
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'job.skipped'") == 1


async def test_new_exclusion_skips_pending_and_cancels_running_jobs(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(batches=3))
    host = await enroll(pool, workspace_id)
    running = (await host.claim(run.dispatches[0], "key", 10)).jobs[0].spec["host"]

    ended = await exclude(pool, of_host(workspace_id, "*.test"))
    again = await exclude(pool, of_host(workspace_id, "*.TEST"))

    assert (ended, again) == (3, 0)
    found = {state[0]: state[1:] for state in await states(pool)}
    assert found.pop(str(running)) == ("cancelled", "out_of_scope")
    assert set(found.values()) == {("skipped", "out_of_scope")}
    assert (await host.claim(run.dispatches[1], "other", 10)).jobs == ()


async def test_target_exclusion_is_passed_only_to_its_jobs(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    host = await enroll(pool, workspace_id)
    target_id = await pool.fetchval("SELECT id FROM targets WHERE value = 'a.test'")
    await exclude(pool, NewExclusion(workspace_id, HostScope(targets=[target_id]), 22))
    await exclude(pool, of_host(None, "192.0.2.0/24"))

    response = await host.claim(run.dispatches[0], "key", 10)

    assert response.options["deny"] == ["192.0.2.0/24"]
    assert {job.spec["host"]: job.spec.get("deny") for job in response.jobs} == {
        "a.test": [":22"],
        "b.test": None,
    }


async def test_network_exclusion_ignores_same_address_in_other_network(
    pool: Pool, workspace_id: UUID
) -> None:
    sites: dict[str, UUID] = {}
    for name in ("here", "there"):
        sites[name] = await pool.fetchval(
            """INSERT INTO internal_networks (workspace_id, name, cidrs) VALUES ($1, $2, '{10.1.0.0/16}')
               RETURNING id""",
            workspace_id,
            name,
        )
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    for table in ("targets", "jobs"):
        await pool.execute(
            f"""UPDATE {table} SET network_id = CASE id WHEN (SELECT min(id::text)::uuid FROM {table})
                                                     THEN $1::uuid ELSE $2::uuid END""",  # noqa: S608
            sites["here"],
            sites["there"],
        )
    await pool.execute('UPDATE jobs SET spec = spec || \'{"host": "10.1.2.3"}\'')
    await pool.execute("UPDATE jobs j SET target_id = t.id FROM targets t WHERE t.network_id = j.network_id")
    host = await enroll(pool, workspace_id, network_id=sites["there"])
    await exclude(pool, NewExclusion(workspace_id, port=22, network="there"))
    await exclude(pool, NewExclusion(workspace_id, port=23))

    ended = await exclude(pool, of_host(workspace_id, "10.1.2.3", network="here"))
    response = await host.claim(run.dispatches[0], "key", 10)

    assert ended == len(response.jobs) == 1
    assert response.options["deny"] == [":22", ":23"]
    found = await pool.fetch("SELECT network_id, status FROM jobs")
    assert {row["network_id"]: row["status"] for row in found} == {
        sites["here"]: "skipped",
        sites["there"]: "in_progress",
    }


async def test_sql_and_python_matching_agree(pool: Pool, workspace_id: UUID) -> None:
    rng = random.Random(7)
    wrapped = ["::ffff:{}", "64:ff9b::{}"]
    v4 = [f"192.0.{rng.randrange(4)}.{rng.randrange(8)}" for _ in range(20)]
    hosts = [
        *(name for name in ("a.test", "b.a.test", "xa.test", "test", "a.test.b")),
        *v4,
        *(form.format(address) for address in v4[:6] for form in wrapped),
        *("2002:c000:0203::1", "2002:c000:203:4::", "2001:db8::7", "192.0.2.0/30", "192.0.0.0/22"),
    ]
    entries = ["*.a.test", "test", "2001:db8::7", "0.0.0.0/0", "192.0.2.0/24", "192.0.1.4/30", "::/0"]
    entries += ["2002:c000:200::/40", "64:ff9b::/96", f"::ffff:{v4[0]}"]
    sql = f"""
SELECT ARRAY(SELECT host FROM exclusions x, (
  SELECT $1::uuid AS workspace_id, NULL::uuid AS target_id, NULL::uuid AS network_id, NULL::uuid AS asset_id,
         host, jsonb_build_object('host', host) AS spec FROM unnest($2::text[]) host) j
WHERE {policy_exclusions.covers_sql("x", "j")})
"""  # noqa: S608

    for entry in entries:
        await pool.execute("DELETE FROM exclusions")
        await exclude(pool, of_host(workspace_id, entry))
        async with pool.acquire() as conn:
            lists = await policy_exclusions.get_deny_lists(conn, workspace_id, uuid4(), [], None)
        expected = set(filter(parse_denied((infer_exclusion(entry).text,)).covers, hosts))
        assert set(await pool.fetchval(sql, workspace_id, hosts)) == expected, entry
        assert set(filter(parse_denied(tuple(lists[None])).covers, hosts)) == expected, entry


async def test_api_and_cli_manage_exclusions(api: ApiHarness, pool: Pool, tmp_path: Path) -> None:
    async with api.caller("ours") as owner, api.caller("theirs") as other_tenant, served(api.app) as url:
        terminal = Terminal(url, owner.key, tmp_path, api.settings)
        create = ("policy", "exclusion", "create", "--host", "*.pay.example.com")
        unknown = await terminal.run(*create)
        added = await terminal.run(*create, "--allow-unknown-hosts", "--reason", "fragile", "--json")
        empty = await owner.http.post("/v1/exclusions", json={})
        listed = await terminal.run("policy", "exclusion", "list", "--json")
        row = added.json

        bad = await owner.http.post("/v1/exclusions", json={"scope": {"hosts": ["10.0.0.1/8"]}})
        cross_tenant = await other_tenant.http.delete(f"/v1/exclusions/{row['id']}")
        no_target = await owner.http.post(
            "/v1/exclusions", json={"port": 22, "scope": {"targets": [row["id"]]}}
        )
        refused = await owner.http.post("/v1/platform/exclusions", json={"port": 22})
        removed = await terminal.run("policy", "exclusion", "delete", str(row["id"]), "--json")

    assert HostScope.model_validate(row["scope"]) == HostScope(hosts=["*.pay.example.com"])
    assert (row["reason"], row["jobs"]) == ("fragile", 0)
    assert row["created_by"]
    assert "--allow-unknown-hosts" in unknown.err
    assert_problem(empty, 422, "exclusion.empty")
    assert [item["id"] for item in get_field(listed.json, "items", list[Json])] == [row["id"]]
    assert_problem(bad, 422, "scope.host")
    assert_problem(cross_tenant, 404, "exclusion.not_found")
    assert_problem(no_target, 404, "target.not_found")
    assert_problem(refused, 403, "key.permission")
    assert removed.json["id"] == row["id"]
    actions = await pool.fetch(
        "SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action' ORDER BY id"
    )
    assert sorted(item["action"] for item in actions) == ["exclusion.remove", "exclusion.set"]


async def test_workspace_cannot_delete_or_bypass_platform_exclusion(api: ApiHarness, pool: Pool) -> None:
    async with pool.acquire() as conn, conn.transaction():
        pepper = check_pepper(api.settings.key_pepper.get_secret_value())
        key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)
    headers = {"Authorization": f"Bearer {key.plaintext}"}
    async with api.caller("ours") as owner:
        body = {"scope": {"hosts": ["*.mil"]}, "reason": "law"}
        created = (await owner.http.post("/v1/platform/exclusions", json=body, headers=headers)).json()
        tagged = await owner.http.post(
            "/v1/platform/exclusions", json={"scope": {"tags": ["a"]}}, headers=headers
        )
        seen = (await owner.http.get("/v1/exclusions")).json()["items"]
        lifted = await owner.http.delete(f"/v1/exclusions/{created['id']}")
        target = (await owner.http.post("/v1/targets", json={"value": "base.mil"})).json()["id"]
        run = {"definition": {"name": "test", "jobs": {"a": {"run": "noop"}}}, "scope": {"targets": [target]}}
        plan = (await owner.http.post("/v1/runs?plan=true", json=run)).json()

    assert (created["workspace_id"], created["scope"]["hosts"]) == (None, ["*.mil"])
    assert [item["id"] for item in seen] == [created["id"]]
    assert_problem(tagged, 422, "scope.platform")
    assert_problem(lifted, 404, "exclusion.not_found")
    assert [(step["jobs"], step["skipped"]) for step in plan["steps"]] == [(0, {"out_of_scope": 1})]


async def test_exclusions_are_bounded(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute(
        """INSERT INTO exclusions (workspace_id, port)
           SELECT $1, n FROM generate_series(1, $2::int) n""",
        workspace_id,
        MAX_EXCLUSIONS,
    )

    with pytest.raises(Conflict, match="exclusion quota of 500"):
        await exclude(pool, NewExclusion(workspace_id, port=65000))
