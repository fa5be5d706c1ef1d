"""Exclusions, rate limits and exact hosts that apply to one run."""

from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.registry.inspection.explain import explain_run
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.registry.rate_limits import claim_shares, create_batches, request_batches
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

DEFINITION = {"name": "t", "jobs": {"only": {"run": "dnscheck"}}}


@pytest.mark.parametrize(
    ("scope", "hosts"),
    [
        ({"exact": True}, ["a.test"]),
        ({"exclude": ["b.a.test"]}, ["a.test", "c.b.a.test"]),
        ({"exclude": ["*.b.a.test"]}, ["a.test"]),
        ({"exclude": ["192.0.2.0/24"]}, ["a.test"]),
    ],
)
async def test_scope_binds_the_run_and_its_rerun_only(
    api: ApiHarness, pool: Pool, scope: dict[str, object], hosts: list[str]
) -> None:
    async def list_hosts(run_id: str) -> list[str]:
        sql = "SELECT spec ->> 'host' FROM jobs WHERE run_id = $1 AND status = 'pending' ORDER BY 1"
        return [row[0] for row in await pool.fetch(sql, UUID(run_id))]

    async with api.caller("ours") as caller:
        target = (await caller.http.post("/v1/targets", json={"value": "a.test"})).json()
        await pool.execute(
            """INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
               SELECT workspace_id, id, unnest('{b.a.test,c.b.a.test}'::text[]), '{192.0.2.1}', now(), now()
               FROM targets"""
        )
        body = {"definition": DEFINITION, "scope": {"targets": [target["id"]]}}
        scoped = (await caller.http.post("/v1/runs", json=body | scope)).json()["run_id"]
        other = (await caller.http.post("/v1/runs", json=body)).json()["run_id"]
        assert await list_hosts(scoped) == hosts
        await caller.http.post(f"/v1/runs/{scoped}/cancel", json={})
        rerun = (await caller.http.post(f"/v1/runs/{scoped}/rerun", json={})).json()["run_id"]
        refused = await caller.http.post("/v1/runs", json=body | {"exclude": ["10.0.0.1/8"]})

    assert await list_hosts(rerun) == hosts
    assert await list_hosts(other) == ["a.test", "b.a.test", "c.b.a.test"]
    assert_problem(refused, 422, "exclusion.network")


@pytest.mark.core
async def test_tools_receive_the_scope(pool: Pool, workspace_id: UUID) -> None:
    (batch,) = await create_batches(pool, workspace_id, "dnsprobe", jobs=1)
    await pool.execute(
        "UPDATE job_histories SET is_exact = true, exclusions = $1", [{"kind": "port", "value": "22"}]
    )

    claim = await (await enroll(pool, workspace_id)).claim(batch, "key", 1)

    assert claim.options["deny"] == [":22"]
    assert claim.jobs[0].spec["is_exact"] is True


async def test_rate_limit_is_shared_by_the_jobs_of_one_run(pool: Pool, workspace_id: UUID) -> None:
    batches = await create_batches(pool, workspace_id, "dnscheck", jobs=3)
    run_id = await pool.fetchval(
        "UPDATE job_histories SET rate_per_s = 70, status = 'running', owner = 'w' RETURNING id"
    )
    (other,) = await create_batches(pool, workspace_id, "dnscheck", jobs=1)
    host = await enroll(pool, workspace_id)

    assert [await claim_shares(host, batch) for batch in (*batches, other)] == [[50], [20], [], [None]]
    assert (await request_batches(pool, run_id, 101)).dispatches == []
    async with pool.acquire() as conn:
        assert "70 of 70" in repr(await explain_run(conn, workspace_id, run_id))
