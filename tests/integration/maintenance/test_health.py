"""Health checks name partial failures, and processes stop while a server is unreachable."""

import asyncio
import math
import subprocess
import sys
from collections.abc import Awaitable, Callable

import asyncpg
import pytest
from temporalio.client import Client
from temporalio.worker import Worker

from activities.ping import ping
from runlane.cli.errors import ExitCode
from runlane.core import names
from runlane.core.tasks import StoppedDuringStartup
from runlane.db.connection import Connection, Pool
from runlane.db.watchdog import WatchedConnection
from runlane.local.doctor import processes, servers
from runlane.local.doctor.results import CheckLevel
from runlane.processes.queue_worker import run_queue_worker
from runlane.processes.temporal_workers import run_core, run_results
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, open_api
from tests.support.waiting import until

pytestmark = pytest.mark.integration

HANGING_PROCESS = """
import asyncio, signal
from runlane.cli.commands import processes

async def hang(settings, stop):
    signal.raise_signal(signal.SIGTERM)
    await asyncio.Event().wait()

processes.SHUTDOWN_TIMEOUT_S = 0.1
processes._run("test", hang)
"""


@pytest.mark.parametrize("role", ["api", "system"])
@pytest.mark.parametrize(
    ("suffix", "problem"),
    [("_missing", "unavailable"), ("?options=--default_transaction_read_only%3Don", "read_only")],
)
async def test_both_pools_are_checked(
    settings: Settings, pool: Pool, role: str, suffix: str, problem: str
) -> None:
    name = f"database_{role}_url"
    broken = settings.model_copy(update={name: getattr(settings, name) + suffix})

    async with open_api(broken, pool) as api, api.client() as http:
        response = await http.get("/readyz")
    failed = [check.name for check in await servers.check_postgres(broken) if check.level is CheckLevel.FAIL]

    assert response.status_code == 503
    assert f"{role}_pool.{problem}" in response.json()["problems"]
    assert failed == [f"postgres as runlane_{role}"]


async def test_full_disk_and_stalls_are_named(
    api: ApiHarness, settings: Settings, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_to_write(conn: Connection | Pool) -> None:  # `make chaos` fills a real file system.
        await conn.execute("DO $$ BEGIN RAISE disk_full; END $$")

    monkeypatch.setattr(WatchedConnection, "disk_full_at", -math.inf)
    monkeypatch.setattr(servers, "probe_disk", fail_to_write)
    await pool.execute("UPDATE bus_state SET leader_until = now()")
    await pool.execute("INSERT INTO commands (kind, workflow_id, due_at) VALUES ('nudge', 'x', '2020-01-01')")
    with pytest.raises(asyncpg.DiskFullError):
        await fail_to_write(pool)

    async with api.client() as http:
        warnings = (await http.get("/readyz")).json()["warnings"]
    levels = {check.name: check.level for check in await servers.check_postgres(settings)}

    assert warnings == ["database.disk_full", "relay.stalled", "commands.delayed"]
    assert levels["postgres disk"] is CheckLevel.FAIL


@pytest.mark.slow
async def test_doctor_names_stopped_workers(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "PING_TIMEOUT_S", 2.0)
    # Computing the default build ID would block the event loop that all checks share.
    monkeypatch.delattr("temporalio.worker._worker.load_default_build_id")

    async def has_levels(*expected: CheckLevel) -> bool:
        levels = {check.name: check.level for check in await processes.check_pollers(settings)}
        return (levels["core worker"], levels["results worker"]) == expected

    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    async with Worker(client, task_queue=names.CORE_QUEUE, activities=[ping], build_id="test"):
        await until(lambda: has_levels(CheckLevel.OK, CheckLevel.FAIL))

    assert await has_levels(CheckLevel.FAIL, CheckLevel.FAIL)
    assert [check.level for check in await processes.check_scan_workers(settings)] == [CheckLevel.WARN]


@pytest.mark.parametrize("run", [run_core, run_results, run_queue_worker])
@pytest.mark.parametrize(
    "unreachable",
    [{"temporal_address": "127.0.0.1:1"}, {"database_system_url": "postgresql://x@127.0.0.1:1/x"}],
)
async def test_worker_stops_while_waiting_for_a_server(
    settings: Settings, run: Callable[[Settings, asyncio.Event], Awaitable[None]], unreachable: dict[str, str]
) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(0.2, stop.set)

    try:
        await run(settings.model_copy(update=unreachable), stop)
    except* StoppedDuringStartup:
        pass

    assert stop.is_set()


@pytest.mark.slow
def test_shutdown_has_a_deadline() -> None:
    argv, env = [sys.executable, "-c", HANGING_PROCESS], {"RUNLANE_DRAIN_TIMEOUT_S": "0"}

    result = subprocess.run(argv, env=env, capture_output=True, text=True, check=False, timeout=60)

    assert result.returncode == ExitCode.UNEXPECTED
    assert "shutdown_timed_out" in result.stderr
