"""Rate limits across workers: granting, withholding and releasing shares."""

import asyncio
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.registry.definitions.model import parse_definition
from runlane.registry.inspection.explain import explain_run
from runlane.registry.lifecycle.pending_reason import PendingReason
from runlane.registry.policies import rate_limits
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.factories import insert_workspace
from tests.support.registry.blocked_runs import SELECT_REASON
from tests.support.registry.rate_limits import (
    claim_shares,
    create_batches,
    keep_port_ranges_whole,
    request_batches,
    set_rate,
)
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration


async def adopt_run(pool: Pool) -> UUID:
    """Mark the only run as adopted by a new workflow that has no open batches."""
    await pool.execute("UPDATE dispatches SET closed_at = clock_timestamp(), workflow_id = 'other'")
    run_id: UUID = await pool.fetchval(
        "UPDATE job_histories SET status = 'running', owner = 'w' RETURNING id"
    )
    return run_id


@pytest.mark.core
@pytest.mark.parametrize("scope", ["target", "workspace", "platform"])
async def test_concurrent_claims_never_exceed_rate_limit(pool: Pool, workspace_id: UUID, scope: str) -> None:
    batches = await create_batches(pool, workspace_id, jobs=6)
    target_id = await pool.fetchval("SELECT DISTINCT target_id FROM jobs")
    await set_rate(
        pool,
        None if scope == "platform" else workspace_id,
        120,
        target_id if scope == "target" else None,
    )
    hosts = [await enroll(pool, workspace_id) for _ in batches]

    shares = [
        share
        for found in await asyncio.gather(
            *(claim_shares(host, i) for host, i in zip(hosts, batches, strict=True))
        )
        for share in found
    ]

    assert sorted(shares) == [20, 50, 50]  # type: ignore[type-var]
    assert await pool.fetchval("SELECT sum(per_second) FROM rate_shares") == 120
    waiting = await pool.fetch("SELECT dispatch_id, attempt FROM jobs WHERE status = 'pending'")
    assert {tuple(row) for row in waiting} == {(None, 0)}


@pytest.mark.core
async def test_lowest_applicable_rate_limit_wins(pool: Pool, workspace_id: UUID) -> None:
    (first, second) = await create_batches(pool, workspace_id, jobs=2)
    target_id = await pool.fetchval("SELECT DISTINCT target_id FROM jobs")
    await set_rate(pool, None, 7)
    await set_rate(pool, workspace_id, 1_000)
    await set_rate(pool, workspace_id, 500, target_id)
    host = await enroll(pool, workspace_id)

    assert await claim_shares(host, first) == [7]
    assert await claim_shares(host, first) == [7]  # A retry of the same claim.
    assert await claim_shares(host, second) == []


async def test_remainder_too_small_for_job_timeout_is_not_dispatched(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_port_ranges_whole(monkeypatch)
    batches = await create_batches(pool, workspace_id, jobs=4, ports="1-65535")
    await set_rate(pool, workspace_id, 1_000)
    host = await enroll(pool, workspace_id)

    shares = [await claim_shares(host, batch) for batch in batches]
    run_id = await adopt_run(pool)
    again = await request_batches(pool, run_id, 101)

    assert shares == [[274], [274], [274], []]  # 65,535 packets in 240 s of the 300 s timeout.
    assert again.dispatches == []


@pytest.mark.parametrize("scope", ["target", "workspace", "platform"])
async def test_run_is_rejected_with_required_rate_when_limit_is_too_low(
    pool: Pool, workspace_id: UUID, scope: str
) -> None:
    await create_batches(pool, workspace_id)  # With few ports, any rate is sufficient.
    target_id = await pool.fetchval("SELECT id FROM targets")
    await set_rate(
        pool, None if scope == "platform" else workspace_id, 10, target_id if scope == "target" else None
    )
    steps = {"all": {"run": "portprobe", "config": {"ports": "1-65535"}}, "few": {"run": "portprobe"}}
    request = StartRun(
        workspace_id, parse_definition({"name": "t", "jobs": steps}), ScanOptions([target_id]), "t"
    )

    async with pool.acquire() as conn:
        with pytest.raises(Invalid) as refused:
            async with conn.transaction():
                await start_run(conn, request)
    await pool.execute("UPDATE rates SET per_second = 18")
    async with pool.acquire() as conn, conn.transaction():
        await start_run(conn, request)
    if scope == "target":  # A target's limit does not affect other targets.
        await pool.execute("UPDATE rates SET per_second = 10")
        await create_batches(pool, workspace_id, ports="1-65535")

    assert refused.value.code == "rate.too_low"
    (field_error,) = refused.value.fields.items()
    assert field_error == (
        "jobs.all",
        "4096 packets at 10 per second take 409 s, but the job timeout is 300 s. Scan fewer ports, or "
        "raise the rate limit to 18.",
    )


@pytest.mark.core
@pytest.mark.breaks_invariants  # Attempts are ended without updating their jobs.
async def test_share_of_lost_attempt_is_freed_after_a_delay(pool: Pool, workspace_id: UUID) -> None:
    first, second, third, *_ = await create_batches(pool, workspace_id)
    await set_rate(pool, workspace_id, 5)
    host = await enroll(pool, workspace_id)
    await claim_shares(host, first)

    async def left() -> int:
        async with pool.acquire() as conn:
            capacity = await rate_limits.get_capacity(conn, workspace_id, "portprobe", count_unclaimed=False)
            return capacity.rates[workspace_id].remaining

    held = await claim_shares(host, second)
    during = await left()
    await pool.execute(
        """UPDATE job_attempts SET ended_at = clock_timestamp(), outcome = 'lost'
           WHERE job_id IN (SELECT job_id FROM rate_shares)"""
    )
    lingering = await left()
    await pool.execute("UPDATE job_attempts SET ended_at = ended_at - interval '31 seconds'")

    assert (held, during, lingering, await left()) == ([], 0, 0, 5)
    assert await claim_shares(host, third) == [5]
    assert await pool.fetchval("SELECT count(*) FROM rate_shares") == 1  # The expired share was pruned.


@pytest.mark.breaks_invariants  # An attempt is ended without updating its job.
async def test_retention_prunes_ended_shares_after_last_limit_is_deleted(
    pool: Pool, workspace_id: UUID
) -> None:
    first, second, *_ = await create_batches(pool, workspace_id)
    await set_rate(pool, workspace_id, 100)
    host = await enroll(pool, workspace_id)
    for dispatch_id in (first, second):
        await claim_shares(host, dispatch_id)
    await pool.execute("DELETE FROM rates")
    await pool.execute(
        """UPDATE job_attempts SET ended_at = clock_timestamp() - interval '2 days', outcome = 'completed'
           WHERE dispatch_id = $1""",
        first,
    )

    (rule,) = (rule for rule in retention.build_prune_rules(Retention()) if rule.table == "rate_shares")
    async with pool.acquire() as conn:
        pruned = await retention.prune_rows(conn, rule, 10)

    assert pruned == 1
    left = await pool.fetchval(
        "SELECT dispatch_id FROM rate_shares s JOIN job_attempts USING (job_id, attempt)"
    )
    assert left == second  # Still running, so it would count against a new limit.


async def test_pending_reason_names_exhausted_rate_limit(pool: Pool, workspace_id: UUID) -> None:
    batches = await create_batches(pool, workspace_id)
    await pool.execute("UPDATE job_histories SET status = 'running'")
    await set_rate(pool, workspace_id, 5)
    host = await enroll(pool, workspace_id)
    for dispatch_id in batches:
        await claim_shares(host, dispatch_id)

    async with pool.acquire() as conn:
        run_id = await conn.fetchval("SELECT id FROM job_histories")
        (step,) = (await explain_run(conn, workspace_id, run_id)).steps

    (group,) = step.groups
    assert group.explanation.reason is PendingReason.RATE
    assert "5 of 5 per second allocated for the workspace" in group.explanation.text


async def test_unthrottled_tool_is_skipped_only_for_limited_targets(pool: Pool, workspace_id: UUID) -> None:
    (rated,) = await create_batches(pool, workspace_id, "screenshot", 1)
    (free,) = await create_batches(pool, workspace_id, "screenshot", 1)
    target_id = await pool.fetchval("SELECT target_id FROM jobs WHERE dispatch_id = $1", rated)
    await set_rate(pool, workspace_id, 5, target_id)
    host = await enroll(pool, workspace_id)
    await pool.execute("UPDATE workers SET toolsets = '{browser}', slots = '{\"browser\": 1}'")

    refused, claimed_jobs = await claim_shares(host, rated), await claim_shares(host, free)

    assert (refused, claimed_jobs) == ([], [None])
    jobs = await pool.fetch("SELECT status, reason FROM jobs ORDER BY created_at, id")
    assert [tuple(row) for row in jobs] == [("skipped", "rate_unsupported"), ("in_progress", None)]


async def test_passive_tools_and_unlimited_workspaces_get_no_shares(pool: Pool, workspace_id: UUID) -> None:
    other = await insert_workspace(pool, "other")
    await set_rate(pool, other, 1)
    (free,) = await create_batches(pool, workspace_id, jobs=1)
    (silent,) = await create_batches(pool, workspace_id, "noop", 1)
    host = await enroll(pool, workspace_id)

    claimed_jobs = await claim_shares(host, free)
    await set_rate(pool, workspace_id, 1)

    assert (claimed_jobs, await claim_shares(host, silent)) == ([None], [None])
    assert await pool.fetchval("SELECT count(*) FROM rate_shares") == 0


async def test_rate_limit_api_is_idempotent_audited_and_tenant_scoped(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    target = await api.add_target(caller)
    body = {"per_second": 5, "scope": {"targets": [target]}}
    first = await caller.http.put("/v1/rate-limits", json=body)
    again = await caller.http.put("/v1/rate-limits", json=body)
    no_network = await caller.http.put("/v1/rate-limits", json=body | {"network": "nowhere"})
    missing = await caller.http.put("/v1/rate-limits", json=body | {"scope": {"targets": [str(uuid4())]}})
    async with pool.acquire() as conn, conn.transaction():
        pepper = check_pepper(api.settings.key_pepper.get_secret_value())
        key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)
    headers = {"Authorization": f"Bearer {key.plaintext}"}
    platform = await caller.http.put("/v1/platform/rate-limits", json={"per_second": 9}, headers=headers)
    async with api.caller("theirs") as other_tenant:
        cross_tenant = await other_tenant.http.delete(f"/v1/rate-limits/{first.json()['id']}")
        seen = (await other_tenant.http.get("/v1/rate-limits")).json()["items"]
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        listed = await terminal.api("GET rate-limits")
        removed = await terminal.api(f"DELETE rate-limits/{first.json()['id']}")

    assert first.json() == again.json()
    assert_problem(no_network, 404, "network.not_found")
    assert_problem(missing, 404, "target.not_found")
    assert_problem(cross_tenant, 404, "rate.not_found")
    assert_problem(
        await caller.http.delete(f"/v1/rate-limits/{platform.json()['id']}"), 404, "rate.not_found"
    )
    assert [row["id"] for row in seen] == [platform.json()["id"]]
    assert len(listed.json["items"]) == 2  # type: ignore[arg-type]
    assert removed.json["id"] == first.json()["id"]
    actions = await pool.fetch(
        """SELECT DISTINCT data ->> 'action' AS action FROM outbox
           WHERE data ? 'action' AND workspace_id = $1""",
        caller.workspace_id,
    )
    assert {row["action"] for row in actions} == {"rate.set", "rate.remove"}


async def test_existing_rate_limit_can_be_updated_at_quota(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rate_limits, "MAX_RATES", 1)
    of_target = {"scope": {"targets": [await api.add_target(caller)]}}
    await caller.http.put("/v1/rate-limits", json=of_target | {"per_second": 5})

    changed = await caller.http.put("/v1/rate-limits", json=of_target | {"per_second": 6})
    more = await caller.http.put("/v1/rate-limits", json={"per_second": 7})

    assert changed.json()["per_second"] == 6
    assert_problem(more, 409, "rate.too_many")


@pytest.mark.breaks_invariants  # Attempts are ended without updating their jobs.
async def test_dispatch_stops_until_shares_are_freed(pool: Pool, workspace_id: UUID) -> None:
    await create_batches(pool, workspace_id, jobs=8)
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    run_id = await adopt_run(pool)
    await set_rate(pool, workspace_id, 110)
    host = await enroll(pool, workspace_id)

    first = await request_batches(pool, run_id, 101)
    unclaimed = await request_batches(pool, run_id, 102)
    for dispatch in first.dispatches:
        await claim_shares(host, dispatch.dispatch_id)
    claimed = await request_batches(pool, run_id, 103)
    await pool.execute("UPDATE dispatches SET closed_at = clock_timestamp()")
    blocked = (
        await request_batches(pool, run_id, 104),
        await pool.fetchval(SELECT_REASON),
    )
    await pool.execute("UPDATE job_attempts SET ended_at = clock_timestamp(), outcome = 'completed'")
    after = await request_batches(pool, run_id, 105)

    assert sum(dispatch.size for dispatch in first.dispatches) == 3  # 50, 50 and 10 per second.
    assert unclaimed.dispatches == claimed.dispatches == blocked[0].dispatches == []
    assert [step.next_due_s for item in (unclaimed, claimed) for step in item.steps] == [
        rate_limits.RECHECK_S
    ] * 2
    assert "110 of 110 per second allocated for the workspace" in blocked[1]
    assert sum(dispatch.size for dispatch in after.dispatches) == 3


async def test_rate_limited_jobs_of_list_based_tool_are_not_batched(pool: Pool, workspace_id: UUID) -> None:
    """They would run sequentially within a batch, and the last ones would time out."""
    await create_batches(pool, workspace_id, tool="httpx", jobs=40)
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    run_id = await adopt_run(pool)
    await set_rate(pool, workspace_id, 1_000)
    await enroll(pool, workspace_id, toolset="httpx")

    found = await request_batches(pool, run_id, 101)

    assert {dispatch.size for dispatch in found.dispatches} == {1}
