"""Supervision and shutdown of the lanes process."""

import asyncio
from functools import partial
from pathlib import Path
from uuid import UUID

import pytest
import structlog.testing
from redis.asyncio import Redis

from lanes.runner import run_lanes, supervise
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.bus.event_bus import audited, cancelled, checkpoint, cluster, produce, running
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_process_audits_events_and_closes_its_connections_on_stop(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    stop = asyncio.Event()
    process = asyncio.create_task(run_lanes(settings, stop))
    await produce(pool, [cancelled(workspace_id) for _ in range(3)])

    async def are_kept() -> bool:
        return await checkpoint(pool) == 3

    await until(are_kept)
    stop.set()
    async with asyncio.timeout(WAIT_S):
        await process

    assert await audited(pool) == [1, 2, 3]
    # A session is listed until its server process has exited.
    are_closed = """SELECT count(*) = 0 FROM pg_stat_activity WHERE datname = current_database()
                    AND application_name ~ '^runlane-(relay|audit|tasks) '"""
    await until(lambda: pool.fetchval(are_closed))


async def test_pooled_tasks_recover_from_lost_connections(pool: Pool, settings: Settings) -> None:
    sessions = "FROM pg_stat_activity WHERE datname = current_database()"
    sessions += " AND application_name ^@ 'runlane-tasks '"
    listener = f"SELECT 1 {sessions} AND query LIKE 'LISTEN%' AND pid <> ALL($1::int[])"

    async with running(partial(run_lanes, settings)):
        await until(lambda: pool.fetchval(listener, []))
        killed = await pool.fetch(f"SELECT pid, pg_terminate_backend(pid) {sessions}")
        await pool.execute("UPDATE lane_reports SET reported_at = 'epoch'")

        await until(lambda: pool.fetchval(listener, [row["pid"] for row in killed]))
        await until(lambda: pool.fetchval("SELECT 1 FROM lane_reports WHERE reported_at > 'epoch'"))


async def test_redis_cluster_is_a_fatal_error(settings: Settings, tmp_path: Path) -> None:
    stop = asyncio.Event()
    with cluster(tmp_path) as url, structlog.testing.capture_logs():
        on_cluster = settings.model_copy(update={"redis_url": url})

        async with asyncio.timeout(WAIT_S):
            with pytest.RaisesGroup(pytest.RaisesExc(Invalid, match="runs in cluster mode")):
                await run_lanes(on_cluster, stop)

    assert stop.is_set()


async def test_failing_task_is_restarted_until_stopped() -> None:
    starts = 0
    stop = asyncio.Event()

    async def run(stop: asyncio.Event) -> None:
        nonlocal starts
        starts += 1
        if starts == 1:
            raise ConnectionError("the server went away")
        if starts == 2:
            raise ValueError("a bug")
        stop.set()

    with structlog.testing.capture_logs() as lines:
        await supervise("thing", run, stop)

    assert starts == 3
    assert [(line["event"], line["log_level"]) for line in lines] == [
        ("task_interrupted", "warning"),
        ("task_failed", "error"),
    ]


async def test_a_cancellation_is_not_lost_when_the_clean_up_fails() -> None:
    begun = asyncio.Event()

    async def run(_: asyncio.Event) -> None:
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            raise ConnectionError("rollback on a dead connection")

    task = asyncio.create_task(supervise("thing", run, asyncio.Event()))
    await begun.wait()
    task.cancel()

    async with asyncio.timeout(WAIT_S):
        with pytest.raises(asyncio.CancelledError):
            await task
