"""What the pause after a restore holds, and what it lets through."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Connection, Pool
from runlane.maintenance.restore import hold_work, release_work
from runlane.registry.policies import pauses
from runlane.registry.policies.pauses import NewPause, is_paused_sql
from runlane.settings import Settings
from runlane.work.model import WorkClaimRequest
from runlane.workspaces import members, sessions
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.bus.delivery_harness import UNREACHABLE_URL, cancelled, open_delivery_harness
from tests.support.factories import insert_pending_run, insert_session
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import KIND, QueueHarness, another_workspace, item, time_until_due

pytestmark = pytest.mark.integration

TASK = "shop.deploy"


async def apply(pool: Pool, step: Callable[[Connection], Awaitable[object]]) -> object:
    async with pool.acquire() as conn, conn.transaction():
        return await step(conn)


async def test_tasks_wait_until_their_workspace_ends_its_pause(pool: Pool, workspace_id: UUID) -> None:
    ours, theirs = QueueHarness(pool, workspace_id), await another_workspace(pool)
    own_task, built_in = await ours.add(item(kind=TASK), item())
    await apply(pool, hold_work)
    (other_task,) = await theirs.add(item(kind=TASK))
    request = WorkClaimRequest("w", {"general": 9}, dict.fromkeys((TASK, KIND), DEFAULT_LEASE))

    async with pool.acquire() as conn, conn.transaction():
        assert [each.id for each in await claim_items(conn, request)] == [built_in]
        due = await time_until_due(conn, "w", "general", [TASK], horizon=timedelta(1))
        assert due is not None
        assert due > timedelta(0)
        (pause,) = await pauses.list_active_pauses(conn, workspace_id)
        await pauses.end_pause(conn, workspace_id, pause.id, AuditContext())
        assert [each.id for each in await claim_items(conn, request)] == [own_task]
        assert await release_work(conn) == 1
        assert [each.id for each in await claim_items(conn, request)] == [other_task]


@pytest.mark.parametrize(
    ("config", "is_held"),
    [
        ({}, False),
        ({"intrusive": False}, False),
        ({"intrusive": True}, True),
        ({"default_logins": True}, True),
    ],
)
async def test_only_intrusive_scans_wait(
    pool: Pool, workspace_id: UUID, config: dict[str, bool], is_held: bool
) -> None:
    run_id = await insert_pending_run(pool, workspace_id, jobs=1)
    await pool.execute("UPDATE run_steps SET config = $1", config)
    is_paused = "SELECT " + is_paused_sql("$1", "$2", "'probe'")

    await apply(pool, hold_work)
    assert await pool.fetchval(is_paused, workspace_id, run_id) is is_held
    await apply(pool, release_work)
    assert not await pool.fetchval(is_paused, workspace_id, run_id)


async def test_deliveries_wait_for_the_release(pool: Pool, workspace_id: UUID, settings: Settings) -> None:
    async with open_delivery_harness(settings, pool, workspace_id) as harness:
        hook = await harness.add_webhook(UNREACHABLE_URL)
        await harness.enqueue(cancelled(workspace_id))

        await apply(pool, hold_work)
        assert await harness.deliver(hook) == 0
        assert (await harness.get_integration(hook))["wakeup_at"] is None
        await apply(pool, release_work)
        assert len((await harness.claim(hook)).deliveries) == 1


async def test_repeating_the_step_adds_no_pause_and_the_release_keeps_others(
    pool: Pool, workspace_id: UUID
) -> None:
    await apply(pool, hold_work)
    await apply(pool, lambda conn: pauses.create_pause(conn, NewPause(workspace_id), AuditContext()))
    await apply(pool, hold_work)

    assert await apply(pool, release_work) == 1
    assert await pool.fetchval("SELECT array_agg(level) FROM pauses WHERE resumed_at IS NULL") == [
        "workspace"
    ]


async def test_sessions_and_sign_in_links_end(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        member = await members.save_member(conn, workspace_id, "ada", "admins")
        await sessions.create_link(conn, member, "https://runlane.test", b"p" * 32)
    await insert_session(pool, str(member.id))

    await apply(pool, hold_work)

    assert not await pool.fetch("SELECT id FROM sessions UNION ALL SELECT id FROM sign_in_links")
