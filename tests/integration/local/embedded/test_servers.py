"""Crash recovery and data persistence of the whole embedded stack."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import asyncpg
import psutil
import pytest
import redis.asyncio
import urllib3
from minio import Minio
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.client import Client, WorkflowExecutionStatus

from runlane.core import names
from runlane.local.embedded import conda
from runlane.local.embedded.errors import StackBusy, StackError
from runlane.local.embedded.process_monitor import ProcessState
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.shutdown import down
from runlane.local.embedded.state import LOOPBACK, ProcessRecord, StackState, is_port_free
from runlane.local.embedded.supervisor import SERVERS, Stack
from runlane.local.embedded.urls import StackUrls, running_environment
from tests.support.servers.sources import CONDA_FORGE, require_conda_servers, stack_environment
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SLEEPER = ProcessSpec("sleeper", (sys.executable, "-c", "import signal; signal.pause()"))
PRINTER = """
import os, signal
print(os.environ["RUNLANE_REDIS_URL"], os.environ["MARK"], flush=True)
signal.pause()
"""
SLOW_TO_STOP = """
import signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready", flush=True)
signal.sigwait([signal.SIGTERM])
time.sleep(float(sys.argv[1]))
print(time.time())
"""
ENDLESS = "DO $$ BEGIN LOOP PERFORM 1; END LOOP; END $$"
SUPERVISOR = """
import asyncio, os, sys
from pathlib import Path
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.supervisor import Stack
from runlane.cli.interrupts import until_interrupted

async def main():
    sleeper = ProcessSpec("sleeper", (sys.executable, "-c", "import signal; signal.pause()"))
    async with Stack.open(Path(sys.argv[1]), os.environ, guarded="guarded" in sys.argv) as stack:
        await stack.start_process(sleeper)
        print("ready", flush=True)
        await asyncio.Event().wait()

asyncio.run(until_interrupted(main()))
"""


@pytest.fixture
def clean_env() -> dict[str, str]:
    """The environment without addresses of other stacks."""
    return stack_environment()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A state folder shared by this module's tests, each of which sees the previous one's data."""
    return tmp_path_factory.mktemp("stack") / "a folder with spaces"


@pytest.fixture(scope="module")
async def stack(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stack]:
    """A stack that runs for the whole module; tests leave it running."""
    env = stack_environment()
    async with Stack.open(tmp_path_factory.mktemp("shared"), env, guarded=True) as running:
        yield running


async def test_each_killed_server_comes_back_with_its_data(stack: Stack) -> None:
    await _write_data(stack.urls, "each")

    for name in SERVERS:
        killed = stack.kill(name)
        assert await stack.wait_for_restart(name, killed) != killed

    await _check_data(stack.urls, "each")
    assert [(item.state, item.restarts) for item in stack.status()] == [(ProcessState.READY, 1)] * 4


async def test_partial_upload_is_removed_after_s3_crash(stack: Stack) -> None:
    partial = stack.folder / "s3" / "data" / names.RESULTS_BUCKET / "batch" / f".tmp.{uuid4().hex}"
    partial.parent.mkdir()
    partial.write_bytes(b"half")

    killed = stack.kill("s3")
    await stack.wait_for_restart("s3", killed)

    found = _bucket(stack.urls).list_objects(names.RESULTS_BUCKET, prefix="batch/", recursive=True)
    assert [item.object_name for item in found] == []
    assert not partial.exists()


async def test_data_and_addresses_survive_graceful_stop(folder: Path, clean_env: dict[str, str]) -> None:
    async with Stack.open(folder, clean_env, guarded=True) as stack:
        urls, pids = stack.urls, [stack.pid(name) for name in SERVERS]
        await _write_data(urls, "orderly")

    assert not any(_is_running(pid) for pid in pids)
    assert running_environment(folder) == {}
    async with Stack.open(folder, clean_env, guarded=True) as stack:
        assert stack.urls == urls
        await _check_data(urls, "orderly")


async def test_new_supervisor_adopts_servers_and_stops_other_processes(
    folder: Path, clean_env: dict[str, str]
) -> None:
    async with _supervisor(folder, clean_env) as supervisor:
        pids = _recorded_pids(folder)
        urls = StackUrls.from_environment(running_environment(folder))
        await _write_data(urls, "adopted")
        supervisor.kill()
        supervisor.wait()

    async with Stack.open(folder, clean_env, guarded=True) as stack:
        assert {name: stack.pid(name) for name in SERVERS} == {name: pids[name] for name in SERVERS}
        assert not _is_running(pids["sleeper"])
        await _check_data(urls, "adopted")
        killed = stack.kill("postgres")
        await stack.wait_for_restart("postgres", killed)


async def test_data_survives_killing_all_processes(folder: Path, clean_env: dict[str, str]) -> None:
    async with _supervisor(folder, clean_env) as supervisor:
        pids = _recorded_pids(folder)
        await _write_data(StackUrls.from_environment(running_environment(folder)), "everything")
        supervisor.kill()
        supervisor.wait()
        for pid in pids.values():
            os.kill(pid, signal.SIGKILL)

    async with Stack.open(folder, clean_env, guarded=True) as stack:
        await _check_data(stack.urls, "everything")


async def test_a_busy_backend_of_a_killed_postgres_does_not_block_its_successor(stack: Stack) -> None:
    connection = await asyncpg.connect(stack.urls.database_owner)
    busy = asyncio.create_task(connection.execute(ENDLESS))
    await _wait_for_query(stack.urls, "END LOOP")

    killed = stack.kill("postgres")
    await asyncio.wait_for(stack.wait_for_restart("postgres", killed), WAIT_S)

    with pytest.raises((asyncpg.PostgresError, asyncpg.InterfaceError, OSError)):
        await busy
    connection.terminate()


@pytest.mark.parametrize(
    "content", ["{reused_pid}\n{rest}", "", "\0" * 80], ids=["reused pid", "empty", "zeros"]
)
async def test_postgres_starts_despite_a_stale_lock(stack: Stack, folder: Path, content: str) -> None:
    env = _postgres_only(stack)
    async with Stack.open(folder, env, guarded=True):
        lock_text = (folder / "postgres" / "data" / "postmaster.pid").read_text()
    stale = folder / "postgres" / "data" / "postmaster.pid"
    stale.write_text(content.format(reused_pid=os.getpid(), rest=lock_text.partition("\n")[2]))
    owner = (folder / "postgres" / "data").stat()
    os.chown(stale, owner.st_uid, owner.st_gid)

    async with Stack.open(folder, env, guarded=True) as restarted:
        assert restarted.pid("postgres")


async def test_roles_have_expected_privileges(stack: Stack) -> None:
    connection = await asyncpg.connect(stack.urls.database_owner)
    rows = await connection.fetch(
        "SELECT rolname, rolsuper, rolbypassrls, rolcanlogin FROM pg_roles WHERE rolname LIKE 'runlane%'"
    )
    await connection.close()

    assert {row["rolname"]: tuple(row)[1:] for row in rows} == {
        "runlane": (False, False, True),
        "runlane_api": (False, False, True),
        "runlane_member": (False, False, False),
        "runlane_system": (False, True, True),
        "runlane_worker": (False, False, False),
        "runlane_backup": (False, True, False),  # It can log in only once it is given a password.
    }
    assert stack.database_admin is not None
    wrong = stack.urls.database_api.replace(":", ":wrong", 2).replace("postgresql:wrong", "postgresql:")
    with pytest.raises(asyncpg.InvalidPasswordError):
        await asyncpg.connect(wrong)


async def test_temporal_has_search_attributes(stack: Stack) -> None:
    client = await Client.connect(stack.urls.temporal_address)
    found = client.list_workflows(f"{names.SA_WORKSPACE} = 'none' AND {names.SA_TOOLS} = 'none'")

    assert [workflow.id async for workflow in found] == []


async def test_new_search_attribute_is_added_to_an_existing_database(
    folder: Path, clean_env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Stack.open(folder, clean_env, guarded=True):
        pass
    monkeypatch.setattr("runlane.local.embedded.temporal.SEARCH_ATTRIBUTES", {"Added": "KeywordList"})
    async with Stack.open(folder, clean_env, guarded=True) as stack:
        operator = (await Client.connect(stack.urls.temporal_address)).operator_service
        found = await operator.list_search_attributes(ListSearchAttributesRequest(namespace="default"))

    assert {"Added", names.SA_TOOLS} <= set(found.custom_attributes)


async def test_occupied_port_is_reassigned(folder: Path, clean_env: dict[str, str]) -> None:
    port = StackState.load(folder).port("s3")
    with socket.create_server((LOOPBACK, port)):
        async with Stack.open(folder, clean_env, guarded=True) as stack:
            assert urlsplit(stack.urls.s3_endpoint).port != port
            await _check_data(stack.urls, "everything")


async def test_external_server_is_not_started(
    stack: Stack, clean_env: dict[str, str], tmp_path: Path
) -> None:
    names_of_others = set(SERVERS) - {"valkey"}
    given = {
        name: value
        for name, value in stack.environment().items()
        if not name.startswith(("RUNLANE_REDIS", "RUNLANE_STATE"))
    }
    async with Stack.open(tmp_path / "second", clean_env | given, guarded=True) as second:
        assert second.urls.database_api == stack.urls.database_api
        assert second.urls.redis != stack.urls.redis
        external = {item.name for item in second.status() if item.state is ProcessState.EXTERNAL}
        assert external == names_of_others
        assert second.database_admin is None
        with pytest.raises(StackError, match="no postgres"):
            second.pid("postgres")
    assert all(item.state is ProcessState.READY for item in stack.status())


async def test_process_that_stops_last_outlives_its_clients(
    stack: Stack, clean_env: dict[str, str], tmp_path: Path
) -> None:
    argv = (sys.executable, "-c", SLOW_TO_STOP)
    async with Stack.open(tmp_path, clean_env | stack.environment()) as second:
        await second.start_process(ProcessSpec("client", (*argv, "0.2")))
        await second.start_process(ProcessSpec("api", (*argv, "0"), stops_last=True))
        logs = [second.log_path(name) for name in ("client", "api")]
        await until(lambda: all(log.read_text() for log in logs))

    client_stopped_at, api_stopped_at = (float(log.read_text().split()[1]) for log in logs)
    assert client_stopped_at < api_stopped_at


async def test_a_second_supervisor_of_the_same_folder_is_refused(
    stack: Stack, clean_env: dict[str, str]
) -> None:
    with pytest.raises(StackBusy):
        async with Stack.open(stack.folder, clean_env):
            pass

    assert all(item.state is ProcessState.READY for item in stack.status())


async def test_processes_get_the_addresses_and_are_restarted(stack: Stack) -> None:
    spec = ProcessSpec("printer", (sys.executable, "-c", PRINTER), {"MARK": "mine"})
    await stack.start_process(spec)
    await stack.wait_for_restart("printer", stack.kill("printer"))
    await stack.stop_process("printer")

    assert set(stack.log_path("printer").read_text().split()) <= {stack.urls.redis, "mine"}
    with pytest.raises(StackError, match="already part"):
        await stack.start_process(spec)
    assert await stack.restart("printer")


async def test_down_stops_the_processes_of_a_killed_supervisor(
    folder: Path, clean_env: dict[str, str]
) -> None:
    async with _supervisor(folder, clean_env) as supervisor:
        supervisor.kill()
        supervisor.wait()

        assert set(await down(folder)) == {*SERVERS, "sleeper"}
        assert await down(folder) == []


@pytest.mark.parametrize("pattern", ["*.incr.aof", "*.base.rdb", "*.manifest"])
async def test_valkey_starts_after_damage_to_its_files(
    stack: Stack, clean_env: dict[str, str], tmp_path: Path, pattern: str
) -> None:
    others = {name: value for name, value in stack.environment().items() if name != "RUNLANE_REDIS_URL"}

    def damage() -> None:
        (path,) = (tmp_path / "valkey/appendonlydir").glob(pattern)
        path.write_bytes(path.read_bytes()[:20] + bytes(512))

    async with Stack.open(tmp_path, clean_env | others) as second:
        damage()
        await second.wait_for_restart("valkey", second.kill("valkey"))
    damage()
    async with Stack.open(tmp_path, clean_env | others) as second:
        assert second.pid("valkey")


async def test_valkey_keeps_its_files_while_another_program_has_its_port(
    stack: Stack, clean_env: dict[str, str], tmp_path: Path
) -> None:
    others = {name: value for name, value in stack.environment().items() if name != "RUNLANE_REDIS_URL"}
    async with Stack.open(tmp_path, clean_env | others) as second:
        (kept := tmp_path / "valkey/appendonlydir/kept").touch()
        killed = second.kill("valkey")
        while not is_port_free(second.port("redis")):  # Without yielding to the monitor.
            pass
        with socket.create_server((LOOPBACK, second.port("redis"))):
            await until(lambda: second.log_path("valkey").read_text().count("Failed listening") > 2)
        await second.wait_for_restart("valkey", killed)

    assert kept.exists()


async def test_valkey_keeps_its_files_after_a_bad_setting_despite_earlier_damage(
    stack: Stack, clean_env: dict[str, str], tmp_path: Path
) -> None:
    others = {name: value for name, value in stack.environment().items() if name != "RUNLANE_REDIS_URL"}
    config = tmp_path / "valkey/valkey.conf"
    async with Stack.open(tmp_path, clean_env | others) as second:
        (tmp_path / "valkey/appendonlydir/appendonly.aof.manifest").write_bytes(b"")
        await second.wait_for_restart("valkey", second.kill("valkey"))
        (kept := tmp_path / "valkey/appendonlydir/kept").touch()
        settings = config.read_text()
        config.write_text("unknown setting")
        killed = second.kill("valkey")
        await until(lambda: second.log_path("valkey").read_text().count("FATAL CONFIG") > 2)
        config.write_text(settings)
        await second.wait_for_restart("valkey", killed)
    async with Stack.open(tmp_path, clean_env | others):
        assert kept.exists()


async def test_down_stops_a_supervisor_in_another_process(folder: Path, clean_env: dict[str, str]) -> None:
    async with _supervisor(folder, clean_env) as supervisor:
        pids = _recorded_pids(folder)

        assert set(await down(folder)) == {*SERVERS, "sleeper"}

        assert await asyncio.to_thread(supervisor.wait, 10) == 0
        assert not any(_is_running(pid) for pid in pids.values())


async def test_watchdog_stops_stack_of_killed_supervisor(folder: Path, clean_env: dict[str, str]) -> None:
    async with _supervisor(folder, clean_env, "guarded") as supervisor:
        pids = _recorded_pids(folder)

        supervisor.kill()
        supervisor.wait()

        async with asyncio.timeout(WAIT_S):
            while any(_is_running(pid) for pid in pids.values()):  # noqa: ASYNC110  # Not our children.
                await asyncio.sleep(0.05)


@pytest.mark.skipif(os.geteuid() != 0, reason="Only root needs to drop privileges.")
async def test_root_runs_postgres_under_private_folder(stack: Stack, tmp_path: Path) -> None:
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)

    async with Stack.open(closed / "stack", _postgres_only(stack), guarded=True) as private:
        assert private.pid("postgres")
        connection = await asyncpg.connect(private.urls.database_owner)
        assert await connection.fetchval("SELECT 1") == 1
        await connection.close()


async def test_conda_forge_servers_keep_their_data_and_their_folder(
    tmp_path: Path, clean_env: dict[str, str]
) -> None:
    await require_conda_servers()
    folder = tmp_path / "spaces, and a comma"
    async with Stack.open(folder, stack_environment(CONDA_FORGE), guarded=True) as stack:
        await _write_data(stack.urls, "conda")
        await stack.wait_for_restart("s3", stack.kill("s3"))

    async with Stack.open(folder, clean_env, guarded=True) as stack:
        await _check_data(stack.urls, "conda")
        programs = {Path(psutil.Process(stack.pid(name)).cmdline()[0]).parent for name in SERVERS}
        assert programs == {conda.prefix(conda.PACKAGES, clean_env) / "bin"}


def _postgres_only(stack: Stack) -> dict[str, str]:
    """Return an environment in which a stack starts PostgreSQL and uses the other servers of `stack`."""
    borrowed = ("RUNLANE_REDIS", "RUNLANE_S3", "RUNLANE_TEMPORAL")
    return stack_environment() | {
        name: value for name, value in stack.environment().items() if name.startswith(borrowed)
    }


def _is_running(pid: int) -> bool:
    return ProcessRecord.from_pid(pid) is not None


def _recorded_pids(folder: Path) -> dict[str, int]:
    return {name: record.pid for name, record in StackState.load(folder).processes.items()}


@asynccontextmanager
async def _supervisor(
    folder: Path, env: Mapping[str, str], *options: str
) -> AsyncIterator[subprocess.Popen[str]]:
    """Run a supervisor in a separate process that the test may kill."""
    argv = (sys.executable, "-c", SUPERVISOR, str(folder), *options)
    process = await asyncio.to_thread(
        lambda: subprocess.Popen(argv, env=env, stdout=subprocess.PIPE, text=True, start_new_session=True)
    )
    with process:
        assert process.stdout is not None
        try:
            lines = iter(process.stdout.readline, "")
            assert await asyncio.to_thread(lambda: any(line == "ready\n" for line in lines))
            yield process
        finally:
            if process.poll() is None:
                process.terminate()


async def _write_data(urls: StackUrls, mark: str) -> None:
    connection = await asyncpg.connect(urls.database_owner)
    await connection.execute("CREATE TABLE IF NOT EXISTS marks (mark text PRIMARY KEY)")
    await connection.execute("INSERT INTO marks VALUES ($1)", mark)
    await connection.close()
    async with redis.asyncio.Redis.from_url(urls.redis) as client:
        await client.xadd("marks", {"mark": mark})
    await asyncio.to_thread(
        lambda: _bucket(urls).put_object(names.RESULTS_BUCKET, mark, BytesIO(mark.encode()), len(mark))
    )
    temporal = await Client.connect(urls.temporal_address)
    await temporal.start_workflow("Ghost", id=mark, task_queue="nobody")


async def _check_data(urls: StackUrls, mark: str) -> None:
    connection = await asyncpg.connect(urls.database_owner)
    assert await connection.fetchval("SELECT mark FROM marks WHERE mark = $1", mark) == mark
    await connection.close()
    async with redis.asyncio.Redis.from_url(urls.redis) as client:
        entries = await client.xrange("marks")
    assert mark in str(entries)
    stat = await asyncio.to_thread(lambda: _bucket(urls).stat_object(names.RESULTS_BUCKET, mark))
    assert stat.size == len(mark)
    temporal = await Client.connect(urls.temporal_address)
    description = await temporal.get_workflow_handle(mark).describe()
    assert description.status is WorkflowExecutionStatus.RUNNING


async def _wait_for_query(urls: StackUrls, text: str) -> None:
    connection = await asyncpg.connect(urls.database_owner)
    query = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE $1 AND state = 'active'"
    async with asyncio.timeout(WAIT_S):
        while await connection.fetchval(query, f"%{text}%") == 0:  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # There is no notification for the start of a query.
    await connection.close()


def _bucket(urls: StackUrls) -> Minio:
    return Minio(
        urlsplit(urls.s3_endpoint).netloc,
        access_key=urls.s3_access_key,
        secret_key=urls.s3_secret_key,
        secure=False,
        http_client=urllib3.PoolManager(timeout=WAIT_S, retries=False),
    )
