"""What makes a local installation start the scanner's processes, and what does not."""

from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Pool
from runlane.knowledge.feeds import service as feeds
from runlane.local.doctor.temporal import check_gateway_if_used
from runlane.local.scanner_use import is_scanner_used, retire_worker
from runlane.maintenance.heartbeats import send_heartbeat
from runlane.registry.fleet.service import WorkerBinding, WorkerProcess, enroll
from runlane.settings import Settings
from runlane.work import kinds, payloads
from runlane.work.enqueue import enqueue
from runlane.work.model import new_item
from tests.support.api_harness import ApiHarness, Caller

pytestmark = pytest.mark.integration


async def test_gateway_is_expected_only_once_there_is_a_target(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    unreachable = settings.model_copy(update={"gateway_public_address": "127.0.0.1:1"})
    (before,) = await check_gateway_if_used(unreachable)

    await api.add_target(caller)

    (after,) = await check_gateway_if_used(unreachable)
    assert (before.level, after.level) == ("ok", "warn")


async def test_deleted_target_does_not_count(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    await api.add_target(caller)
    async with pool.acquire() as conn, conn.transaction():
        assert await is_scanner_used(conn)

        await conn.execute("UPDATE targets SET deleted_at = now()")

        assert not await is_scanner_used(conn)


async def test_another_worker_counts_but_the_own_one_is_retired(pool: Pool, workspace_id: UUID) -> None:
    process = WorkerProcess("host", ["probe"], {"probe": 2}, "1", uuid4())
    async with pool.acquire() as conn, conn.transaction():
        worker, _ = await enroll(conn, WorkerBinding(workspace_id), process, b"p" * 32)
        assert await is_scanner_used(conn, uuid4())
        assert not await is_scanner_used(conn, worker.worker_id)

        await retire_worker(conn, workspace_id, worker.worker_id)
        await retire_worker(
            conn, workspace_id, worker.worker_id
        )  # After a crash that kept the credential's file.
        await retire_worker(conn, workspace_id, uuid4())

        assert not await is_scanner_used(conn)


async def test_built_in_task_counts_but_an_applications_task_does_not(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await enqueue(conn, workspace_id, [new_item(kinds.SYNC_FEED, payloads.FeedSync(feed="kev"))])
        assert await is_scanner_used(conn)

        await conn.execute("UPDATE work_items SET kind = 'shop.charge'")

        assert not await is_scanner_used(conn)


async def test_loaded_feed_counts_only_while_it_is_kept_current(pool: Pool) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute(
            """INSERT INTO feeds (name, uri, status, is_scheduled, is_replacement, requested_at)
               VALUES ('kev', 'https://feeds.example.test', 'loaded', true, false, now())"""
        )
        assert await is_scanner_used(conn)

        await feeds.stop_updates(conn, ["kev"])

        assert not await is_scanner_used(conn)


async def test_scanner_that_crashed_starts_again(pool: Pool) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await send_heartbeat(conn, uuid4(), "host", "core")
        assert not await is_scanner_used(conn)

        await send_heartbeat(conn, uuid4(), "host", "gateway")

        assert await is_scanner_used(conn)
