"""Health checks name partial failures, and processes stop while a server is unreachable."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest

from api.health import checks, snapshot
from api.health.model import CheckLevel
from runlane.cli.errors import ExitCode
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.core.tasks import StoppedDuringStartup
from runlane.db.connection import Connection, Pool, open_connection
from runlane.processes.queue_worker import run_queue_worker
from runlane.processes.temporal_workers import run_core, run_results
from runlane.settings import Settings
from tests.e2e.leftovers import sweep_orphans
from tests.support.api_harness import open_api
from tests.support.bus.event_bus import running
from tests.support.factories import insert_pending_run
from tests.support.health import run_check
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.waiting import WAIT_S, until
from workflows.sweeps import SweepInput, SweepWorkflow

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
        (
            "queued commands",
            "INSERT INTO commands (kind, workflow_id, attempts, error) VALUES ('nudge', 'x', 8, 'Denied')",
            "keep failing: Denied.",
        ),
        (
            "work queue",
            """INSERT INTO work_kinds (name, spec, registered_at, worker, modules, lanes, live_until)
               VALUES ('bill', '{"workspace": "renamed"}', now(), 'w', '{}', '{}', 'infinity')""",
            "bill never starts, because its worker has no workspace renamed",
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


@pytest.mark.parametrize(("sent_due_at", "level"), [("2019-01-01", "ok"), ("2021-01-01", "fail")])
async def test_old_command_is_no_fault_while_those_ahead_of_it_are_sent(
    settings: Settings, pool: Pool, sent_due_at: str, level: str
) -> None:
    await pool.execute(
        """INSERT INTO commands (kind, workflow_id, due_at, done_at)
           VALUES ('nudge', 'x', '2020-01-01', NULL), ('nudge', 'y', $1::text::date, now())""",
        sent_due_at,
    )

    assert (await run_check(settings, "queued commands")).level == level


async def test_locked_table_is_not_blamed_on_the_server(
    settings: Settings, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "LOCK_TIMEOUT", "1ms")
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("LOCK work_items")

        assert "keeps a table locked" in (await run_check(settings, "postgres")).detail


@pytest.mark.parametrize(("program", "level"), [("psql", "fail"), ("runlane-core", "ok")])
async def test_session_of_another_program_that_blocks_runlane_is_named(
    settings: Settings, pool: Pool, monkeypatch: pytest.MonkeyPatch, program: str, level: str
) -> None:
    monkeypatch.setattr(snapshot, "MAX_LOCK_WAIT", timedelta(0))
    lock = "SELECT FROM bus_state FOR UPDATE"
    is_waiting = "SELECT true FROM pg_locks WHERE pid = $1 AND waitstart IS NOT NULL"
    async with (
        open_connection(settings.database_url, program) as holder,
        open_connection(settings.database_system_url, "runlane-lanes", WAIT_S) as waiter,
    ):
        async with holder.transaction():
            await holder.execute(lock)
            waiting = asyncio.create_task(waiter.execute(lock))
            await until(lambda: pool.fetchval(is_waiting, waiter.get_server_pid()))
            check = await run_check(settings, "database locks")
        await waiting

    assert check.level == level
    assert (program in check.detail) == (level == "fail")


@pytest.mark.parametrize("excuse", ["burst", "sweep"])
async def test_slow_temporal_is_a_fault_only_without_a_burst_or_a_recent_sweep(
    settings: Settings, workspace_id: UUID, excuse: str, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_excused() -> bool:
        return (await run_check(settings, "sweeps")).level is CheckLevel.UNKNOWN

    monkeypatch.setattr(checks, "MAX_SCHEDULE_READ_S", 0)
    assert "neither answer nor run" in (await run_check(settings, "sweeps")).detail

    if excuse == "burst":
        for _ in range(snapshot.MIN_BURST_RUNS):
            await insert_pending_run(sweeps.pool, workspace_id, jobs=1)
    else:
        await sweeps.temporal.start_workflow(
            SweepWorkflow.run, SweepInput("empty", []), id="empty", task_queue=names.CORE_QUEUE
        )
    await until(is_excused)


@pytest.mark.slow
async def test_activity_that_keeps_failing_is_named_until_it_succeeds(
    settings: Settings, idle_harness: RunHarness
) -> None:
    await idle_harness.alter_schema("ALTER TABLE job_histories ADD CONSTRAINT planted CHECK (owner IS NULL)")
    async with running(partial(run_core, settings)):
        try:
            run_id = await idle_harness.start(graph(a=[]))
            await idle_harness.until("SELECT count(*) = 1 FROM parked_units")
            check = await run_check(settings, "background work")
        finally:
            await idle_harness.alter_schema("ALTER TABLE job_histories DROP CONSTRAINT planted")
        await idle_harness.until("SELECT count(*) = 0 FROM parked_units")

    assert f"'activity advance_run' fails on run/{run_id}" in check.detail
    assert 'constraint "planted"' in check.detail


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

    with contextlib.suppress(StoppedDuringStartup):
        await run(settings.model_copy(update=unreachable), stop)

    assert stop.is_set()


@pytest.mark.slow
def test_shutdown_has_a_deadline() -> None:
    argv, env = [sys.executable, "-c", HANGING_PROCESS], {"RUNLANE_DRAIN_TIMEOUT_S": "0"}

    result = subprocess.run(argv, env=env, capture_output=True, text=True, check=False, timeout=60)

    assert result.returncode == ExitCode.UNEXPECTED
    assert "shutdown_timed_out" in result.stderr


@pytest.mark.parametrize(
    ("offset", "level", "words"),
    [
        ("1 hour", CheckLevel.FAIL, "ahead"),
        ("-1 hour", CheckLevel.FAIL, "behind"),
        ("5 s", CheckLevel.OK, "within"),
    ],
)
async def test_wrong_database_clock_is_named(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, offset: str, level: CheckLevel, words: str
) -> None:
    monkeypatch.setattr(snapshot, "_PROGRESS", snapshot._PROGRESS.replace("AS now,", f"+ '{offset}' AS now,"))

    check = await run_check(settings, "database clock")

    assert check.level is level
    assert words in check.detail


async def test_objects_of_an_interrupted_storage_check_are_swept(
    settings: Settings, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(settings.storage)
    buckets = (storage, storage.screenshot_bucket())
    with monkeypatch.context() as patch:
        patch.setattr(Storage, "discard", AsyncMock())
        await run_check(settings, "s3")
    assert all([await bucket.keys("doctor/") for bucket in buckets])
    await storage.put("doctor/notes.txt", b"of another application")

    async def is_swept() -> bool:
        await sweep_orphans(pool, Mock(), storage)
        return [list(await bucket.keys("doctor/")) for bucket in buckets] == [["doctor/notes.txt"], []]

    await until(is_swept)
    await storage.discard(["doctor/notes.txt"])
