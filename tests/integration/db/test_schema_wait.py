"""Processes that start before the database is reachable or migrated."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from urllib.parse import urlsplit
from uuid import uuid4

import asyncpg
import httpx2
import pytest
import pytest_asyncio

from runlane.db.version import own_version
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.migrate import upgrade
from runlane.maintenance.version_check import SCHEMA_BEHIND_CODE, wait_for_schema
from runlane.settings import Settings
from tests.support.databases import Database
from tests.support.ports import free_port
from tests.support.scanner.worker_harness import serve_api
from tests.support.tcp import serve_proxy

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest_asyncio.fixture
async def old_database(stack: Stack) -> AsyncIterator[Database]:
    """A database that lacks the baseline migration."""
    assert stack.database_admin is not None
    name = f"t_{uuid4().hex[:12]}"
    await _administer(stack.database_admin, f"CREATE DATABASE {name} OWNER runlane")
    urls = (stack.urls.database_owner, stack.urls.database_api, stack.urls.database_system)
    created = Database(*(urlsplit(url)._replace(path=f"/{name}").geturl() for url in urls))
    yield created
    await _administer(stack.database_admin, f"DROP DATABASE {name} WITH (FORCE)")


async def _administer(url: str, statement: str) -> None:
    admin = await asyncpg.connect(url)
    await admin.execute(statement)
    await admin.close()


def served(settings: Settings, **more: object) -> Settings:
    port = free_port()
    return settings.model_copy(update={"api_port": port, "api_url": f"http://127.0.0.1:{port}", **more})


def via_port(port: int, url: str) -> str:
    """The same database, reached through another port."""
    parts = urlsplit(url)
    user = parts.netloc.rpartition("@")[0]
    return parts._replace(netloc=f"{user}@127.0.0.1:{port}").geturl()


@asynccontextmanager
async def forwarded(port: int, url: str) -> AsyncIterator[None]:
    """Forward a local port to the database."""
    at = urlsplit(url)
    async with serve_proxy(str(at.hostname), at.port or 0, port=port):
        yield


async def status(settings: Settings, path: str) -> tuple[int, object]:
    """Return the HTTP status and error code of a request."""
    async with httpx2.AsyncClient(base_url=settings.api_url, trust_env=False) as http:
        response = await http.get(path, headers={"Authorization": "Bearer nobody"})
    return response.status_code, response.json().get("code")


async def test_api_returns_503_until_the_database_is_reachable(
    settings: Settings,
) -> None:
    port = free_port()
    offline = served(
        settings,
        database_api_url=via_port(port, settings.database_api_url),
        database_system_url=via_port(port, settings.database_system_url),
    )
    # The proxy outlives the API, which would otherwise lose its connections just as it shuts down.
    async with AsyncExitStack() as proxy, serve_api(offline):
        assert await status(offline, "/healthz") == (200, None)
        assert await status(offline, "/readyz") == (503, None)
        assert await status(offline, "/v1/targets") == (503, "unavailable")

        await proxy.enter_async_context(forwarded(port, settings.database_system_url))
        assert await status(offline, "/readyz") == (200, None)
        assert await status(offline, "/v1/targets") == (401, "key.invalid")


async def test_api_on_an_older_schema_refuses_until_it_is_migrated(
    settings: Settings, old_database: Database
) -> None:
    old = served(
        settings,
        database_api_url=old_database.api,
        database_system_url=old_database.system,
    )
    async with serve_api(old):
        assert await status(old, "/healthz") == (200, None)
        assert await status(old, "/readyz") == (503, None)
        assert await status(old, "/v1/targets") == (503, SCHEMA_BEHIND_CODE)

        await upgrade(old_database.owner)

        assert await status(old, "/readyz") == (200, None)
        assert await status(old, "/v1/targets") == (401, "key.invalid")


async def test_process_on_an_older_schema_waits_until_it_is_migrated(old_database: Database) -> None:
    stop = asyncio.Event()
    waiting = asyncio.create_task(wait_for_schema(old_database.system, stop))
    assert await asyncio.wait([waiting], timeout=0.5) == (set(), {waiting})

    await upgrade(old_database.owner)

    assert await waiting is True


async def test_process_that_waits_for_its_schema_can_be_stopped(old_database: Database) -> None:
    stop = asyncio.Event()
    waiting = asyncio.create_task(wait_for_schema(old_database.system, stop))

    stop.set()

    assert await waiting is False


async def test_migrate_check_reports_by_exit_code(settings: Settings, old_database: Database) -> None:
    before = await run_migrate_check(old_database)
    await upgrade(old_database.owner)
    after = await run_migrate_check(old_database)

    assert before == 10
    assert after == 0


async def run_migrate_check(database: Database) -> int | None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "runlane.cli", "admin", "migrate", "--check"),
        env={"PATH": os.environ["PATH"], "RUNLANE_DATABASE_SYSTEM_URL": database.system},
        stderr=asyncio.subprocess.PIPE,
    )
    _, stderr = await process.communicate()
    assert (own_version() in stderr.decode()) or process.returncode == 0, stderr.decode()
    return process.returncode
