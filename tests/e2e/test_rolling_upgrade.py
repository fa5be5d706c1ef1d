"""A rolling restart of every process under load.

The version stays the same. `test_upgrade.py` changes it, with everything stopped.
"""

import asyncio
from pathlib import Path
from uuid import UUID

import pytest

from runlane.core.processes import python_argv
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec
from runlane.maintenance.invariants import check
from tests.chaos.load import Load
from tests.e2e.installation import Installation, open_installation, reserve_port, until
from tests.e2e.rolling_upgrade import SHORT_HEARTBEATS, STARTUP_TIMEOUT_S, Callers, Upgrade, load_balancer
from tests.support.factories import insert_target

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.invariant]

HOST = "host"
"""The scan worker that connects through the load balancers."""

_ATTEMPT_COUNT = "SELECT count(*) FROM job_attempts"
_HAS_PROGRESSED = "SELECT count(*) >= $1 + 12 FROM job_attempts WHERE ended_at IS NOT NULL"
"""Twelve is twice the worker's concurrency."""


async def start_host(installation: Installation, api_url: str) -> None:
    """Replace the default scan worker with one that uses the load balancer."""
    platform = installation.platform
    env = {
        "RUNLANE_API_URL": api_url,
        "RUNLANE_WORKER_NAME": HOST,
        "RUNLANE_WORKER_ENROLLMENT_KEY": platform.profile.enrollment_key,
        "RUNLANE_STATE_DIR": str(platform.settings.state_dir / HOST),
        "RUNLANE_DATABASE_SYSTEM_URL": "",
    }
    await platform.stack.stop_process("scan")
    argv = python_argv("runlane.cli", "worker", "scan")
    await platform.stack.start_process(ProcessSpec(HOST, argv, env))

    async def is_online() -> bool:
        query = "SELECT stream_seen_at IS NOT NULL FROM workers WHERE name = $1"
        return bool(await installation.pool.fetchval(query, HOST))

    await until(is_online, STARTUP_TIMEOUT_S)


async def restart_all(installation: Installation, api_port: int, gateway_port: int) -> None:
    upgrade = Upgrade(installation)
    for name, env in (
        ("core", {}),
        ("results", {}),
        ("api", {"RUNLANE_API_PORT": str(api_port)}),
        ("lanes", {}),
        ("gateway", {"RUNLANE_GATEWAY_PORT": str(gateway_port)}),
    ):
        await upgrade.restart_with_replica(name, **env)
        await wait_for_progress(installation)
    await installation.platform.stack.restart(HOST)


async def wait_for_progress(installation: Installation) -> None:
    """Wait for newly claimed jobs to finish, so that the next restart meets jobs in every state."""
    attempts = await installation.pool.fetchval(_ATTEMPT_COUNT)

    async def is_done() -> bool:
        return bool(await installation.pool.fetchval(_HAS_PROGRESSED, attempts))

    await until(is_done, STARTUP_TIMEOUT_S)


async def test_rolling_restart_loses_no_runs_and_charges_no_attempts(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    gateways, apis, next_gateway, next_api = (
        reserve_port(tmp_path / "state", name) for name in ("gateways", "apis", "gateway-next", "api-next")
    )
    settings = {
        **SHORT_HEARTBEATS,
        "TEST_MAX_BATCH_SIZE": "5",  # Many batches are then in flight at each restart.
        "RUNLANE_GATEWAY_PUBLIC_ADDRESS": f"127.0.0.1:{gateways}",
        "RUNLANE_WORKER_TOOLSETS": "probe=6",
    }
    async with open_installation(
        tmp_path / "state", settings, scenario="small", fork_server=fork_server
    ) as installation:
        stack = installation.platform.stack
        async with (
            load_balancer(gateways, [stack.port("gateway"), next_gateway]),
            load_balancer(apis, [stack.port("api"), next_api]),
        ):
            await start_host(installation, f"http://127.0.0.1:{apis}")
            key = installation.platform.profile.api_key
            target = await insert_target(
                installation.pool, installation.platform.workspace_id, "domain", "upgrade.test"
            )
            callers = Callers(f"http://127.0.0.1:{apis}", key, str(target), installation.pool)
            load = Load(installation)

            async def has_started_enough() -> bool:
                return callers.started > 10

            async with asyncio.TaskGroup() as working:  # A failing load aborts the upgrade.
                working.create_task(load.run_noops())
                working.create_task(callers.run())
                await restart_all(installation, next_api, next_gateway)
                await until(has_started_enough, STARTUP_TIMEOUT_S)
                callers.stop.set()
                load.stop.set()
            await verify(installation, load, callers)


async def verify(installation: Installation, load: Load, callers: Callers) -> None:
    """Assert that every accepted run was created once and completed without charged attempts."""
    assert callers.refused == []
    assert callers.statuses[200] > 10
    assert len(callers.runs) == callers.started > 10
    for run_id in load.runs + [UUID(run_id) for run_id in sorted(callers.runs)]:
        assert await installation.wait_closed(run_id) == "completed"
    rows = await installation.pool.fetch(
        """SELECT coalesce(a.outcome, 'open') AS outcome, a.charged, count(*) FROM job_attempts a
           JOIN jobs j ON j.id = a.job_id GROUP BY 1, 2"""
    )
    outcomes = {(row["outcome"], row["charged"]): row["count"] for row in rows}
    # On a busy machine a control stream can time out, which loses an attempt without charging it.
    assert set(outcomes) <= {("completed", False), ("released", False), ("lost", False)}, outcomes
    started = await installation.pool.fetchval("SELECT count(*) FROM job_histories WHERE name = 'upgrade'")
    assert started == callers.started

    async def is_at_rest() -> bool:
        async with installation.pool.acquire() as conn:
            return await check(conn, None, at_rest=True) == []

    await until(is_at_rest, STARTUP_TIMEOUT_S)
