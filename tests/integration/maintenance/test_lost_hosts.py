"""The health check names a host that has fallen silent, but not one that was stopped or restarted."""

import asyncio
from datetime import timedelta
from uuid import UUID, uuid4

import pytest

from api.health.model import CheckLevel
from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.maintenance.heartbeats import beating, list_lost_hosts, send_heartbeat
from runlane.registry.fleet import service as fleet
from runlane.settings import Settings
from tests.support.cli import Terminal
from tests.support.health import run_check
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

_PASS_A_MINUTE = """
UPDATE process_heartbeats SET started_at = started_at - interval '1 min',
  seen_at = seen_at - interval '1 min', steady_since = steady_since - interval '1 min'
"""
_FALL_SILENT = """
UPDATE workers
SET status = 'offline', heartbeat_at = now() - $2::interval, joined_at = now() - 2 * $2::interval
WHERE id = $1
"""
Process = tuple[UUID, str, str]
API: Process = (uuid4(), "web", "api")
WORKER: Process = (uuid4(), "worker-7", "queue")


async def run_for(pool: Pool, minutes: int, *processes: Process) -> list[str]:
    """Let only these processes report for some minutes, and return the lost hosts."""
    async with pool.acquire() as conn:
        for _ in range(minutes):
            await conn.execute(_PASS_A_MINUTE)
            for process in processes:
                await send_heartbeat(conn, *process)
        return [each.host for each in await list_lost_hosts(conn)]


async def test_silent_host_is_named_until_it_reports_or_is_forgotten(
    pool: Pool, settings: Settings, terminal: Terminal
) -> None:
    await run_for(pool, 5, API, WORKER)
    assert await run_for(pool, 2, API) == []
    assert (await terminal.run("admin", "forget-host", "worker-7")).code == 3
    assert await run_for(pool, 2, API) == ["worker-7"]
    check = await run_check(settings, "hosts")
    assert check.level is CheckLevel.FAIL
    assert "worker-7 (queue) fell silent" in check.detail

    assert await run_for(pool, 1, API, WORKER) == []
    assert await run_for(pool, 4, API) == ["worker-7"]
    assert (await terminal.run("admin", "forget-host", "worker-7")).code == 0
    assert (await run_check(settings, "hosts")).level is CheckLevel.OK


async def test_process_is_not_replaced_by_another_role_another_host_or_an_older_twin(pool: Pool) -> None:
    twin = (uuid4(), *WORKER[1:])
    await run_for(pool, 2, API, WORKER, twin)

    newcomers = (uuid4(), "worker-7", "core"), (uuid4(), "worker-8", "queue")

    assert await run_for(pool, 4, API, twin, *newcomers) == ["worker-7"]


async def test_restart_on_the_same_host_and_an_outage_of_the_database_lose_no_host(pool: Pool) -> None:
    await run_for(pool, 5, API, WORKER)
    assert await run_for(pool, 5, API, (uuid4(), "worker-7", "queue")) == []

    await run_for(pool, 30)
    assert await run_for(pool, 2, API) == []
    assert await run_for(pool, 3, API) == ["worker-7"]


@pytest.mark.parametrize("fate", ["lost", "just gone", "long gone", "stopped", "killed in drain", "replaced"])
async def test_scan_worker_is_named_only_if_it_fell_silent_and_until_it_is_deleted(
    pool: Pool, settings: Settings, workspace_id: UUID, fate: str
) -> None:
    await enroll(pool, workspace_id)
    worker = fleet.to_worker((await pool.fetch("UPDATE workers SET name = 'scanner-7' RETURNING *"))[0])
    await enroll(pool, workspace_id)
    await pool.execute("""INSERT INTO api_replicas VALUES ('a', now(), 'infinity');
        INSERT INTO gateway_replicas VALUES ('a', now(), 'infinity')""")
    async with pool.acquire() as conn, conn.transaction():
        await fleet.record_heartbeat(conn, worker, [], is_draining=fate == "killed in drain")
        if fate == "stopped":
            await fleet.leave(conn, worker)
    silence = timedelta(minutes={"just gone": 1, "long gone": 20_000}.get(fate, 4))
    await pool.execute(_FALL_SILENT, worker.worker_id, silence)
    if fate == "replaced":
        await pool.execute("UPDATE workers SET name = 'scanner-7'")

    check = await run_check(settings, "scan workers")

    assert check.level is (CheckLevel.FAIL if fate == "lost" else CheckLevel.OK)
    if fate == "lost":
        assert f"scanner-7 ({worker.worker_id}) fell silent" in check.detail
        async with pool.acquire() as conn, conn.transaction():
            await fleet.delete_worker(conn, workspace_id, worker.worker_id, AuditContext())
        assert (await run_check(settings, "scan workers")).level is CheckLevel.OK


async def test_one_of_two_workers_on_a_host_is_missed(pool: Pool) -> None:
    sibling = (uuid4(), "worker-7", "queue")
    await run_for(pool, 5, WORKER, sibling)

    assert await run_for(pool, 4, sibling) == ["worker-7"]


async def test_process_withdraws_as_soon_as_it_is_told_to_stop_but_not_if_it_fails(
    pool: Pool, settings: Settings
) -> None:
    stop = asyncio.Event()
    async with beating(settings.database_system_url, "failing", "core", asyncio.Event()):
        await until(lambda: pool.fetchval("SELECT count(*) = 1 FROM process_heartbeats"))

    async with beating(settings.database_system_url, "scaled-down", "queue", stop):
        await until(lambda: pool.fetchval("SELECT count(*) = 2 FROM process_heartbeats"))
        stop.set()
        await until(lambda: pool.fetchval("SELECT array_agg(host) = '{failing}' FROM process_heartbeats"))
