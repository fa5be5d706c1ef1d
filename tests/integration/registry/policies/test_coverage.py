"""Policies err towards not scanning: other names, new hosts and deletions do not evade them."""

from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.registry.inspection.explain import explain_run
from runlane.scanning.tools.exclusions import parse_denied, read_denied
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.policy_claims import claim_all_hosts
from tests.support.registry.rate_limits import create_batches, request_batches
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

HOSTS = {"a.test", "pay.a.test", "b.test"}
POLICIES: dict[str, tuple[str, dict[str, object]]] = {
    "blackouts": ("POST", {"starts_at": "2020-01-01T00:00Z", "ends_at": "2090-01-01T00:00Z"}),
    "exclusions": ("POST", {}),
    "rate-limits": ("PUT", {"per_second": 800}),
}
ADD_HOST = """
WITH a AS (
  INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
  SELECT workspace_id, id, 'pay.a.test', '{127.0.0.9}', now(), now() FROM targets WHERE value = 'a.test'
  RETURNING workspace_id, id)
INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
SELECT workspace_id, id, 502, 'tcp', now(), now() FROM a
"""


async def send(caller: Caller, path: str, body: object, method: str = "POST") -> str:
    response = await caller.http.request(method, f"/v1/{path}", json=body)
    return str(response.raise_for_status().json().get("id"))


async def restrict(caller: Caller, policy: str, scope: object, **extra: object) -> str:
    method, body = POLICIES[policy]
    return await send(caller, policy, {"scope": scope, **body, **extra}, method)


async def find_restricted(caller: Caller, pool: Pool, scope: object, **extra: object) -> dict[str, set[str]]:
    """Return the hosts that each kind of policy restricts, and those that a worker refuses to contact."""
    found = {}
    for policy in POLICIES:
        policy_id = await restrict(caller, policy, scope, **extra)
        claimed = await claim_all_hosts(pool, caller.workspace_id)
        await send(caller, f"{policy}/{policy_id}", None, "DELETE")
        found[policy] = HOSTS - {job.spec["host"] for job in claimed.jobs if "rate_per_s" not in job.spec}
        if policy == "exclusions":
            denied = parse_denied(tuple(read_denied(claimed.options["deny"])))
            found["worker"] = set(filter(denied.covers, HOSTS))
            found["worker"] |= {"pay.a.test"} if denied.covers("127.0.0.9") else set()
    return found


@pytest.fixture(autouse=True)
async def inventory(caller: Caller, pool: Pool) -> None:
    await send(caller, "targets/import", {"format": "csv", "text": "a.test\nb.test,shop"})
    await pool.execute(ADD_HOST)


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        ("domain", "pay.a.test", "pay.a.test"),
        ("cidr", "127.0.0.8/30", "pay.a.test"),
        ("tag", "shop", "b.test"),
    ],
)
async def test_project_covers_hosts_before_they_become_members(
    caller: Caller, pool: Pool, kind: str, value: str, expected: str
) -> None:
    await send(caller, "projects", {"name": "p", "rules": [{"kind": kind, "value": value}]})
    await pool.execute("DELETE FROM project_assets")

    found = await find_restricted(caller, pool, {"projects": ["p"]})

    assert found == {name: {expected} for name in (*POLICIES, "worker")}


async def test_project_covers_members_found_by_scan_results(caller: Caller, pool: Pool) -> None:
    await send(caller, "projects", {"name": "p", "rules": [{"kind": "port", "value": "502"}]})
    async with pool.acquire() as conn, conn.transaction():
        await evaluate_next_chunk(conn)

    found = await find_restricted(caller, pool, {"projects": ["p"]})

    assert found == {name: {"pay.a.test"} for name in (*POLICIES, "worker")}


async def test_name_is_covered_through_its_address(caller: Caller, pool: Pool) -> None:
    await send(caller, "targets/import", {"format": "csv", "text": "127.0.0.8/31,plant"})

    for scope in ({"tags": ["plant"]}, {"hosts": ["127.0.0.9"]}):
        found = await find_restricted(caller, pool, scope)
        assert found == {name: {"pay.a.test"} for name in (*POLICIES, "worker")}, scope


async def test_policy_for_another_network_covers_nothing(caller: Caller, pool: Pool) -> None:
    await pool.execute(
        "INSERT INTO internal_networks (workspace_id, name) VALUES ($1, 'site')", caller.workspace_id
    )

    found = await find_restricted(caller, pool, {"hosts": ["*.a.test"], "tags": ["shop"]}, network="site")

    assert not any(found.values())


@pytest.mark.parametrize("policy", POLICIES)
async def test_deletion_cannot_lift_a_policy(api: ApiHarness, caller: Caller, policy: str) -> None:
    project = await send(caller, "projects", {"name": "p", "rules": [{"kind": "tag", "value": "shop"}]})
    inner, alone = await api.add_target(caller, "dev.a.test"), await api.add_target(caller, "c.test")
    policy_id = await restrict(caller, policy, {"projects": ["p"], "targets": [inner, alone]})

    assert_problem(await caller.http.delete(f"/v1/projects/{project}"), 409, "project.in_use")
    async with api.caller_in(caller.workspace_id, ["targets:write"], "editor") as editor:
        assert_problem(await editor.http.delete(f"/v1/targets/{inner}"), 403, "policy.lifted")
    for path in (f"targets/{alone}", f"{policy}/{policy_id}", f"projects/{project}", f"targets/{inner}"):
        await send(caller, path, None, "DELETE")


async def test_hosts_share_their_rate_limit_and_do_not_block_others(caller: Caller, pool: Pool) -> None:
    await create_batches(pool, caller.workspace_id, "udpcheck", jobs=4)
    ids: list[UUID] = await pool.fetchval("SELECT array_agg(id ORDER BY created_at, id) FROM jobs")
    for job_id, host in zip(ids, ("pay.a.test", "a.test", "www.a.test", "b.test"), strict=True):
        await pool.execute(
            "UPDATE jobs SET dispatch_id = NULL, spec = spec || $2 WHERE id = $1", job_id, {"host": host}
        )
    run_id = await pool.fetchval("UPDATE job_histories SET status = 'running', owner = 'w' RETURNING id")
    await restrict(caller, "rate-limits", {"targets": ["a.test"]}, per_second=5)
    worker = await enroll(pool, caller.workspace_id)

    batches = (await request_batches(pool, run_id, 101)).dispatches
    claimed = [job for each in batches for job in (await worker.claim(each.dispatch_id, "key", 10)).jobs]
    again = await request_batches(pool, run_id, 102)
    async with pool.acquire() as conn:
        (step,) = (await explain_run(conn, caller.workspace_id, run_id)).steps

    assert {job.spec["host"]: job.spec.get("rate_per_s") for job in claimed} == {
        "pay.a.test": 5,
        "b.test": None,
    }
    assert (again.dispatches, again.steps[0].has_more) == ([], False)
    assert [(group.jobs, group.explanation.text) for group in step.groups] == [
        (2, "5 of 5 per second allocated for target a.test")
    ]
