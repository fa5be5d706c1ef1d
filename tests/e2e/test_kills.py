"""Scans complete correctly when any process receives SIGKILL.

The small lab takes a scan through every step. The chaos tests kill processes during scans of the full one.
"""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from runlane.core import names
from runlane.local.embedded.fork_server import ForkServer
from tests.e2e.installation import Installation, open_installation, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.invariant]

PROCESSES = ["scan", "core", "temporal", "postgres", "results", "lanes", "valkey", "api", "gateway"]
GROUPS = [("postgres",), ("temporal", "valkey"), ("api", "gateway"), ("scan", "lanes")]
"""Processes to kill together. None is a client of another, so no restart hides a failure to reconnect.

The core and result workers have their own tests, which kill them during a transaction.
"""
LISTENERS = {"runlane-api-listener", "runlane-commands", "runlane-gateway"}


@pytest_asyncio.fixture(scope="module")
async def installation(
    tmp_path_factory: pytest.TempPathFactory, fork_server: ForkServer | None
) -> AsyncIterator[Installation]:
    """Shared by all tests, so that they also cover repeated kills."""
    settings = {"TEST_HEARTBEAT_TIMEOUT_S": "5"}
    async with open_installation(
        tmp_path_factory.mktemp("kills"), settings, scenario="small", fork_server=fork_server
    ) as opened:
        yield opened


@pytest.mark.parametrize("processes", GROUPS, ids="-".join)
async def test_scan_survives_killed_processes(processes: tuple[str, ...], installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy(" ".join(processes))

    await installation.kill(*processes)

    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)


async def test_scan_survives_killing_all_processes(installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy("everything")

    await installation.kill(*PROCESSES)
    # A health check leaves this object if the kill interrupts it, which rarely happens by chance.
    await installation.storage.screenshot_bucket().put(names.storage_probe_key(), b"probe")

    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)


async def test_merge_is_retried_after_its_worker_is_killed(installation: Installation) -> None:
    run_id = await installation.start_scan_until_busy("merge")
    lock_jobs = "SELECT 1 FROM jobs WHERE run_id = $1 AND status = 'in_progress' FOR UPDATE"

    async with installation.block_on_lock("runlane-results", lock_jobs, run_id):
        await installation.kill("results")

    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)


async def test_scan_survives_core_worker_killed_mid_transaction(
    installation: Installation,
) -> None:
    run_id = await installation.start_scan_until_busy("transaction")
    lock_steps = "SELECT 1 FROM run_steps WHERE run_id = $1 FOR UPDATE"

    async with installation.block_on_lock("runlane-core", lock_steps, run_id):
        await installation.kill("core")

    await installation.assert_matches_lab(run_id)
    await installation.assert_at_rest(run_id)


async def test_listeners_reconnect_after_a_database_restart(installation: Installation) -> None:
    async def are_listening() -> bool:
        return await get_listeners(installation) >= LISTENERS

    await until(are_listening, 60)  # A process killed by an earlier test may still be starting.
    listeners = await get_listeners(installation)

    await installation.kill("postgres")

    async def have_reconnected() -> bool:
        return await get_listeners(installation) >= listeners

    await until(have_reconnected, 60)


async def get_listeners(installation: Installation) -> set[str]:
    """Return the application names of dedicated LISTEN connections."""
    rows = await installation.pool.fetch(
        "SELECT application_name FROM pg_stat_activity WHERE state = 'idle' AND query LIKE 'LISTEN %'"
    )
    return {name.split()[0] for (name,) in rows} - {"runlane-relay"}  # The relay also runs queries.
