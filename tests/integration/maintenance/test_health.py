"""Health checks name partial failures, and processes stop while a server is unreachable."""

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from api.health import checks, snapshot
from api.health.model import CheckLevel
from runlane.cli.errors import ExitCode
from runlane.core.tasks import StoppedDuringStartup
from runlane.db.connection import Connection, Pool
from runlane.processes.queue_worker import run_queue_worker
from runlane.processes.temporal_workers import run_core, run_results
from runlane.settings import Settings
from tests.support.api_harness import open_api
from tests.support.bus.event_bus import running
from tests.support.health import run_check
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
    check = await run_check(broken, "postgres")

    assert response.status_code == 503
    assert f"{role}_pool.{problem}" in response.json()["problems"]
    assert check.level is CheckLevel.FAIL
    assert f"RUNLANE_DATABASE_{role.upper()}_URL" in check.detail


async def test_full_database_disk_is_named(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_to_write(conn: Connection) -> None:  # `make chaos` fills a real file system.
        await conn.execute("DO $$ BEGIN RAISE disk_full; END $$")

    monkeypatch.setattr(snapshot, "probe_disk", fail_to_write)

    assert (await run_check(settings, "postgres")).detail.startswith("PostgreSQL's disk is full. Add space.")


@pytest.mark.parametrize(
    ("name", "fault", "cause"),
    [
        (
            "queued commands",
            "INSERT INTO commands (kind, workflow_id, due_at) VALUES ('nudge', 'x', '2020-01-01')",
            "do not reach Temporal",
        ),
        (
            "lanes",
            "UPDATE bus_state SET leader_until = now()",
            "relay, which publishes events, is not running",
        ),
        (
            "lanes",
            "INSERT INTO lane_checkpoints (lane, last_seq, read_seq, start_seq, heartbeat_at) "
            "VALUES ('audit', 0, 0, 0, '2020-01-01')",
            "The audit lane is down",
        ),
        ("api", "UPDATE api_replicas SET seen_at = '2020-01-01'", "No API process"),
    ],
)
async def test_stalled_process_is_named(
    settings: Settings, pool: Pool, name: str, fault: str, cause: str
) -> None:
    await pool.execute("UPDATE bus_state SET leader_until = now() + interval '1 hour'")
    await pool.execute("INSERT INTO api_replicas (replica, healthy_since) VALUES ('a', now())")
    before = await run_check(settings, name)

    await pool.execute(fault)

    assert before.level is CheckLevel.OK
    assert cause in (await run_check(settings, name)).detail


@pytest.mark.slow
async def test_worker_that_has_stopped_polling_is_named(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_polling() -> bool:
        return (await run_check(settings, "core worker")).level is CheckLevel.OK

    assert not await is_polling()
    async with running(partial(run_core, settings)):
        await until(is_polling)
        monkeypatch.setattr(checks, "MAX_GAP_S", -1.0)
        assert not await is_polling()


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
