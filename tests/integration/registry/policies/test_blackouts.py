"""Blackout windows: deferring and releasing jobs."""

import asyncio
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.inventory.protection import PolicyLifted
from runlane.inventory.targets.service import TagUpdate, update_tags
from runlane.registry.inspection.explain import explain_job
from runlane.registry.policies.blackout_windows import OneOffPeriod
from runlane.registry.policies.blackouts import NewWindow, create_window, defer_dispatched_jobs, delete_window
from runlane.registry.policies.pauses import NewPause, create_pause, end_pause
from runlane.registry.scan_jobs.dispatch import DispatchRequest, DispatchResult, next_batches
from runlane_sdk import Scope
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.registry.blocked_runs import SELECT_REASON
from tests.support.registry.dispatched_run import OWNER, DispatchedRun, RunShape, dispatched_run
from tests.support.scanner.scan_host import FakeResult, enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

NOW = datetime.now(UTC)
OPEN = OneOffPeriod(NOW - timedelta(hours=1), NOW.replace(microsecond=0) + timedelta(days=2))


async def add_window(
    pool: Pool, workspace_id: UUID, target_id: UUID | None = None, when: OneOffPeriod = OPEN
) -> UUID:
    async with pool.acquire() as conn, conn.transaction():
        row = await create_window(
            conn,
            NewWindow(workspace_id, when, Scope(targets=[str(target_id)] if target_id else [])),
            AuditContext(name="me", reason="sale"),
        )
    return row.id


async def request_batches(pool: Pool, workspace_id: UUID, run: DispatchedRun, number: int) -> DispatchResult:
    """Request batches, as the run's workflow would."""
    call = DispatchRequest(
        run_id=run.run_id,
        workspace_id=workspace_id,
        workflow_id=names.run_workflow_id(run.run_id),
        workflow_run_id=OWNER.workflow_run_id,
        owner=OWNER.workflow_run_id,
        call_number=number,
        max_batches={"only": 10},
    )
    async with pool.acquire() as conn, conn.transaction():
        return await next_batches(conn, call)


async def test_window_defers_dispatched_jobs_until_deleted(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    host = await enroll(pool, workspace_id)
    window_id = await add_window(pool, workspace_id)

    assert (await host.claim(run.dispatches[0], "key", 10)).jobs == ()
    held = await request_batches(pool, workspace_id, run, 1_000_001)
    reason = await pool.fetchval(SELECT_REASON)
    async with pool.acquire() as conn:
        explanation = await explain_job(
            conn, workspace_id, await pool.fetchval("SELECT min(id::text)::uuid FROM jobs")
        )

    assert held.dispatches == []
    assert held.steps[0].is_live
    assert (held.steps[0].next_due_s or 0) > timedelta(days=1).total_seconds()
    text = f"blackout until {OPEN.ends_at:%Y-%m-%d %H:%M:%S} UTC: sale"
    assert (reason, explanation.text) == (text, text)

    async with pool.acquire() as conn, conn.transaction():
        await delete_window(conn, workspace_id, window_id, AuditContext())
    again = await request_batches(pool, workspace_id, run, 1_000_002)

    assert sum(batch.size for batch in again.dispatches) == 2
    assert await pool.fetchval(SELECT_REASON) is None
    assert len((await host.claim(again.dispatches[0].dispatch_id, "other", 10)).jobs) > 0


async def test_window_does_not_affect_other_targets_or_times(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    host = await enroll(pool, workspace_id)
    await add_window(pool, workspace_id, await pool.fetchval("SELECT id FROM targets WHERE value = 'a.test'"))
    await add_window(pool, workspace_id, when=OneOffPeriod(OPEN.ends_at, OPEN.ends_at + timedelta(days=1)))

    response = await host.claim(run.dispatches[0], "key", 10)

    assert [job.spec["host"] for job in response.jobs] == ["b.test"]
    assert await pool.fetchval("SELECT due_at FROM jobs WHERE dispatch_id IS NULL") == OPEN.ends_at


async def test_tag_window_defers_matching_jobs_until_deleted(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    host = await enroll(pool, workspace_id)
    await pool.execute("UPDATE targets SET tags = '{shop,eu}' WHERE value = 'a.test'")
    async with pool.acquire() as conn, conn.transaction():
        request = NewWindow(workspace_id, OPEN, Scope(tags=["shop"]))
        row = await create_window(conn, request, AuditContext(name="me"))

    response = await host.claim(run.dispatches[0], "key", 10)
    held = await pool.fetchval("SELECT due_at FROM jobs WHERE dispatch_id IS NULL")
    async with pool.acquire() as conn, conn.transaction():
        await delete_window(conn, workspace_id, row.id, AuditContext())
    again = await request_batches(pool, workspace_id, run, 1_000_001)

    assert [job.spec["host"] for job in response.jobs] == ["b.test"]
    assert held == OPEN.ends_at
    assert sum(batch.size for batch in again.dispatches) == 1


@pytest.mark.parametrize("age", [timedelta(0), timedelta(days=10, hours=1)])
async def test_pause_defers_only_its_scope_until_it_ends(
    pool: Pool, workspace_id: UUID, age: timedelta
) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    host = await enroll(pool, workspace_id)
    await pool.execute("UPDATE targets SET tags = '{shop}' WHERE value = 'a.test'")
    request, audit = NewPause(workspace_id, scope=Scope(tags=["shop"])), AuditContext(reason="outage")
    async with pool.acquire() as conn, conn.transaction():
        pause = (await create_pause(conn, request, audit)).row
        assert (await create_pause(conn, request, audit)).row == pause
        with pytest.raises(PolicyLifted, match="out of the pause"):
            async with conn.transaction():
                await update_tags(
                    conn, workspace_id, TagUpdate(request.scope, add=[], remove=["shop"]), audit
                )
        with pytest.raises(Invalid, match="Leave out the toolset"):
            await create_pause(conn, NewPause(workspace_id, toolset="probe", scope=request.scope), audit)
    await pool.execute("UPDATE pauses SET created_at = created_at - $1::interval", age)

    response = await host.claim(run.dispatches[0], "key", 10)
    held = await request_batches(pool, workspace_id, run, 1_000_001)
    async with pool.acquire() as conn, conn.transaction():
        job_id = await conn.fetchval("SELECT id FROM jobs WHERE status = 'pending'")
        explanation = (await explain_job(conn, workspace_id, job_id)).explanation
        assert explanation
        assert explanation.reason == "hosts_paused"
        await end_pause(conn, workspace_id, pause.id, audit)
    again = await request_batches(pool, workspace_id, run, 1_000_002)

    assert [job.spec["host"] for job in response.jobs] == ["b.test"]
    (reason,) = held.blocked_reasons
    assert (held.dispatches, reason.code, reason.text) == ([], "hosts_paused", "hosts paused: outage")
    assert sum(batch.size for batch in again.dispatches) == 1


async def test_network_window_defers_its_jobs_until_deleted(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    await pool.execute(
        """WITH n AS (INSERT INTO internal_networks (workspace_id, name) VALUES ($1, 'site') RETURNING id),
                t AS (UPDATE targets SET network_id = n.id FROM n WHERE value = 'a.test' RETURNING targets.id)
           UPDATE jobs SET network_id = n.id FROM n, t WHERE target_id = t.id""",
        workspace_id,
    )
    async with pool.acquire() as conn, conn.transaction():
        row = await create_window(conn, NewWindow(workspace_id, OPEN, network="site"), AuditContext())
        await defer_dispatched_jobs(conn, workspace_id, run.dispatches[0])
    held = await pool.fetch("SELECT network_id IS NOT NULL FROM jobs WHERE due_at = $1", OPEN.ends_at)
    async with pool.acquire() as conn, conn.transaction():
        await delete_window(conn, workspace_id, row.id, AuditContext())

    assert [tuple(item) for item in held] == [(True,)]
    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE due_at > clock_timestamp()") == 0


@pytest.mark.core
async def test_job_deferred_during_window_deletion_is_released(pool: Pool, workspace_id: UUID) -> None:
    """The deletion must wait for the uncommitted deferral, or it would miss the job."""
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    window_id = await add_window(pool, workspace_id)

    async def remove() -> None:
        async with pool.acquire() as conn, conn.transaction():
            await delete_window(conn, workspace_id, window_id, AuditContext())

    async with pool.acquire() as conn, conn.transaction():
        await defer_dispatched_jobs(conn, workspace_id, run.dispatches[0])
        removing = asyncio.create_task(remove())
        await until(lambda: removing.done() or has_lock_waiter(pool))
    await removing
    again = await request_batches(pool, workspace_id, run, 1_000_001)

    assert sum(batch.size for batch in again.dispatches) == 2


async def has_lock_waiter(pool: Pool) -> bool:
    """Return whether any session is waiting for a lock."""
    return bool(
        await pool.fetchval(
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
    )


async def test_job_whose_target_lost_the_tag_is_due_when_the_window_is_removed(
    pool: Pool, workspace_id: UUID
) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    await pool.execute("UPDATE targets SET tags = '{shop}'")
    async with pool.acquire() as conn, conn.transaction():
        row = await create_window(conn, NewWindow(workspace_id, OPEN, Scope(tags=["shop"])), AuditContext())
        await defer_dispatched_jobs(conn, workspace_id, run.dispatches[0])

    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE targets SET tags = '{}'")
        await delete_window(conn, workspace_id, row.id, AuditContext())
    again = await request_batches(pool, workspace_id, run, 1_000_001)

    assert sum(batch.size for batch in again.dispatches) == 2


async def test_running_job_finishes_in_a_window(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id)
    host = await enroll(pool, workspace_id)
    (job,) = (await host.claim(run.dispatches[0], "key", 10)).jobs
    async with pool.acquire() as conn, conn.transaction():
        await create_window(conn, NewWindow(workspace_id, OPEN), AuditContext())
        await defer_dispatched_jobs(conn, workspace_id, run.dispatches[0])

    staged = await host.stage(await host.delivery(run.dispatches[0], [(job, FakeResult())]))

    assert len(staged.accepted) == 1


async def test_windows_are_managed_through_the_api(api: ApiHarness, pool: Pool) -> None:
    weekly = {"weekdays": [1, 5], "begins": "22:00", "ends": "06:00", "time_zone": "Europe/Berlin"}
    async with api.caller("ours") as owner, api.caller("theirs") as other_tenant:
        created = await owner.http.post("/v1/blackouts", json={"weekly": weekly, "reason": "night"})
        once = {
            name: (NOW + timedelta(days=day)).isoformat() for name, day in (("starts_at", 1), ("ends_at", 2))
        }
        refused = await owner.http.post("/v1/blackouts", json=once | {"weekly": weekly})
        listed = (await owner.http.get("/v1/blackouts")).json()["items"]
        others = (await other_tenant.http.get("/v1/blackouts")).json()["items"]
        path = f"/v1/blackouts/{created.json()['id']}"
        cross_tenant = await other_tenant.http.delete(path)
        removed = await owner.http.delete(path)
        target = await api.add_target(owner)
        unknown = await owner.http.post("/v1/blackouts", json=once | {"scope": {"tags": ["shop"]}})
        body = once | {"scope": {"targets": [target]}}
        scoped = (await owner.http.post("/v1/blackouts", json=body)).json()

    assert_problem(unknown, 404, "tag.not_found")
    assert scoped["scope"]["targets"] == ["lab.test"]
    assert created.status_code == 201
    assert (created.json()["weekdays"], created.json()["begins"], created.json()["reason"]) == (
        [1, 5],
        "22:00:00",
        "night",
    )
    assert [row["id"] for row in listed] == [created.json()["id"]]
    assert others == []
    assert_problem(refused, 422, "blackout.period")
    assert_problem(cross_tenant, 404, "blackout.not_found")
    assert removed.status_code == 200
    actions = await pool.fetch("SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action'")
    assert sorted(row["action"] for row in actions) == ["blackout.remove", "blackout.set", "blackout.set"]
