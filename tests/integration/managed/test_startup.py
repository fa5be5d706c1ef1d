"""Processes stop at startup if a server rejects a setting, and wait interruptibly if it does not answer."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from pkgutil import resolve_name
from typing import Any
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

import asyncpg
import pytest
from pydantic import SecretStr
from structlog.testing import capture_logs

from lanes.runner import run_lanes
from runlane.cli import startup
from runlane.cli.commands.processes import REQUIRED_SETTINGS, SHUTDOWN_TIMEOUT_S
from runlane.core.errors import Invalid
from runlane.core.tasks import StoppedDuringStartup
from runlane.db.connection import Connection, open_connection
from runlane.db.errors import is_transient
from runlane.local.embedded.supervisor import Stack
from runlane.processes.database import connect_database
from runlane.processes.gateway.server import run_gateway
from runlane.processes.queue_worker import run_queue_worker
from runlane.processes.temporal_workers import run_core, run_results
from runlane.scanning.worker import poller
from runlane.scanning.worker.credentials import CurrentToken
from runlane.settings import Settings
from tests.support.databases import database_url
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.tls import Authority
from tests.support.tcp import serve_tcp
from tests.support.waiting import WAIT_S, until
from tests.support.work.work_runner_harness import APP, queue_worker, run_worker
from tests.support.work.worker_credentials import grant_credential

pytestmark = pytest.mark.integration

WRONG = "hunter2"
EVERYTHING = {name for required in REQUIRED_SETTINGS.values() for name in required}


@pytest.fixture(autouse=True)
def _patient_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "CHECK_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(startup, "SDK_SHUTDOWN_DELAY_S", 0)


async def rejection(settings: Settings, **changes: object) -> str:
    """Return the reason why a process would not start with these changes."""
    with pytest.raises(Invalid) as raised:
        await startup.check_servers(settings.model_copy(update=changes), EVERYTHING)
    assert WRONG not in raised.value.detail
    return raised.value.detail


def with_wrong_password(url: str) -> str:
    return url.replace(f":{urlsplit(url).password}@", f":{WRONG}@")


async def poll_gateway(settings: Settings, stop: asyncio.Event) -> None:
    await poller.connect(
        poller.GatewayConfig(settings.gateway_address, "default", "test", CurrentToken("t"), "1"), stop
    )


async def test_correct_settings_and_unreachable_servers_pass(settings: Settings) -> None:
    unreachable = {
        "database_api_url": "postgres://127.0.0.1:1/x",
        "database_system_url": "postgres://127.0.0.1:1/x",
        "redis_url": "redis://127.0.0.1:1",
        "s3_endpoint": "http://127.0.0.1:1",
        "temporal_address": "127.0.0.1:1",
        "api_url": "https://127.0.0.1:1",
    }

    await startup.check_servers(settings, EVERYTHING)
    await startup.check_servers(settings.model_copy(update=unreachable), EVERYTHING)


async def test_rejected_settings_are_named(settings: Settings) -> None:
    api, system = settings.database_api_url, settings.database_system_url
    for name, value, remedy in (
        ("database_api_url", with_wrong_password(api), "password authentication failed"),
        ("database_api_url", system, "Use runlane_api"),
        ("database_system_url", api, "Use runlane_system"),
        ("database_system_url", database_url(system, "missing"), '"missing" does not exist'),
        ("database_direct_url", f"{system}?sslmode=require", "TLS parameters"),
        ("redis_url", with_wrong_password(settings.redis_url), "rejected the credentials"),
        ("redis_url", f"{settings.redis_url}?sslmode=require", "'sslmode'"),
        ("s3_secret_key", SecretStr(WRONG), "SignatureDoesNotMatch"),
        ("temporal_namespace", "missing", "no namespace 'missing'"),
        ("temporal_address", f"https://{settings.temporal_address}", "does not use TLS"),
    ):
        message = await rejection(settings, **{name: value})

        assert f"RUNLANE_{name.upper()}" in message
        assert remedy in message


@pytest.mark.parametrize("closed", [3, startup.TEMPORAL_ATTEMPTS])
async def test_closed_temporal_connection_is_retried_for_its_cause(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, closed: int
) -> None:
    errors = [RuntimeError('hyper::Error(Canceled, "connection closed")')] * closed
    connect = AsyncMock(side_effect=[*errors, RuntimeError('GoAway(b"", FRAME_SIZE_ERROR, Library)')])
    monkeypatch.setattr("runlane.clients.temporal.connect", connect)

    if closed < startup.TEMPORAL_ATTEMPTS:
        assert "Use https://" in await rejection(settings)
    else:  # A proxy whose server is still starting closes every connection.
        await startup.check_servers(settings, ["temporal_address"])


async def test_pooler_problems_are_named(settings: Settings, authority: Authority, tmp_path: Path) -> None:
    with run_pgbouncer([settings.database_system_url], authority.issue()) as pooler:
        url = pooler.url(settings.database_system_url)
        untrusted = f"{url}?sslmode=verify-full&sslrootcert={Authority(tmp_path / 'other').ca_file}"

        assert "Set RUNLANE_DATABASE_DIRECT_URL" in await rejection(settings, database_system_url=url)
        assert "authentication failed" in await rejection(
            settings, database_system_url=f"{with_wrong_password(url)}?sslmode=require"
        )
        assert "is not trusted" in await rejection(settings, database_system_url=untrusted)


@pytest.mark.parametrize(
    ("run", "name", "form"),
    [
        *((run, "temporal_address", "{}") for run in (run_core, run_results)),
        *((run, "database_direct_url", "postgres://{}/x") for run in (run_queue_worker, run_gateway)),
        pytest.param(run_lanes, "temporal_address", "{}", marks=pytest.mark.slow),
        (poll_gateway, "gateway_public_address", "{}"),
    ],
)
async def test_process_stops_while_a_server_is_silent(
    settings: Settings, run: Callable[[Settings, asyncio.Event], Awaitable[None]], name: str, form: str
) -> None:
    stop, connected = asyncio.Event(), asyncio.Event()

    async def stay_silent(_reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
        stop.set()
        connected.set()
        await asyncio.Event().wait()

    async with serve_tcp(stay_silent) as port:
        try:
            async with asyncio.timeout(SHUTDOWN_TIMEOUT_S - 5):
                await run(settings.model_copy(update={name: form.format(f"127.0.0.1:{port}")}), stop)
        except* StoppedDuringStartup:
            pass

    assert connected.is_set()


def interrupt_once(monkeypatch: pytest.MonkeyPatch, step: str, statement: str) -> list[str]:
    """Run a statement before the first call of a function, on its connection. Return the calls so far."""
    original = resolve_name(step)
    calls: list[str] = []

    async def interrupted(conn: Connection, *args: object, **options: object) -> object:
        calls.append(step)
        if len(calls) == 1:
            await conn.execute(statement)
        return await original(conn, *args, **options)

    monkeypatch.setattr(step, interrupted)
    return calls


@pytest.mark.parametrize(
    ("step", "changes"),
    [
        ("runlane.work.applications.register_kinds", {}),
        ("runlane.processes.queue_worker.release_workers.is_admitted", {}),
        ("runlane.processes.queue_worker.load_versions", {}),
        ("runlane.work.applications.list_overridden", {"work_apps": ""}),
    ],
    ids=["before_admission", "during_admission", "after_admission", "built_in_tasks"],
)
async def test_queue_worker_starts_although_it_loses_its_connection(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, step: str, changes: dict[str, Any]
) -> None:
    calls = interrupt_once(monkeypatch, step, "SELECT pg_terminate_backend(pg_backend_pid())")

    with capture_logs() as lines:
        async with queue_worker(settings, **changes):
            await until(lambda: "worker_started" in [line["event"] for line in lines])

    assert len(calls) > 1


async def test_connecting_waits_until_a_host_has_the_wanted_role(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    roles = iter(["standby", "primary"])

    async def open_with_role(url: str, **_options: object) -> asyncpg.Pool:
        options: dict[str, Any] = {"target_session_attrs": next(roles), "min_size": 1}
        return await asyncpg.create_pool(url, **options)

    monkeypatch.setattr("runlane.processes.database.open_pool", open_with_role)

    async with await connect_database(settings, "test") as pool:
        assert await pool.fetchval("SELECT 1") == 1


async def test_closed_database_is_an_outage_but_a_statement_that_is_out_of_order_is_not(
    settings: Settings, stack: Stack
) -> None:
    allow = f'ALTER DATABASE "{urlsplit(settings.database_url).path[1:]}" ALLOW_CONNECTIONS '
    async with open_connection(str(stack.database_admin)) as admin:
        await admin.execute(allow + "false")
        try:
            with pytest.raises(asyncpg.ObjectNotInPrerequisiteStateError) as closed:
                await asyncpg.connect(settings.database_url)
        finally:
            await admin.execute(allow + "true")
        with pytest.raises(asyncpg.ObjectNotInPrerequisiteStateError) as misused:
            await admin.execute("SELECT lastval()")

    assert (is_transient(closed.value), is_transient(misused.value)) == (True, False)


@pytest.mark.ci
async def test_queue_worker_stops_if_the_database_falls_silent_during_its_start(settings: Settings) -> None:
    url = await grant_credential(settings.database_url)
    server, stop = urlsplit(url), asyncio.Event()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while (data := await reader.read(65_536)) and not stop.is_set():
            if b"INSERT INTO release_workers" in data:
                stop.set()
            else:
                writer.write(data)
        if stop.is_set():
            await asyncio.Event().wait()
        writer.close()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        inner_reader, inner_writer = await asyncio.open_connection(server.hostname, server.port)
        with closing(inner_writer):
            await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

    async with serve_tcp(relay) as port, asyncio.timeout(SHUTDOWN_TIMEOUT_S - 5):
        changes = APP | {"database_worker_url": url.replace(f":{server.port}/", f":{port}/")}
        await run_worker(settings.model_copy(update=changes), stop, python=sys.executable)

    assert stop.is_set()


@pytest.mark.parametrize("step", ["applications.register_kinds", "release_workers.is_admitted"])
async def test_queue_worker_does_not_wait_for_a_missing_privilege(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    interrupt_once(monkeypatch, f"runlane.processes.queue_worker.{step}", "SELECT FROM pg_authid")

    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        async with asyncio.timeout(WAIT_S):
            await run_worker(settings.model_copy(update=APP), asyncio.Event(), python=sys.executable)
