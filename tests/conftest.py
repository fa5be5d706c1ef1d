"""Fixtures of all tests: one embedded stack per session, an empty database per test."""

import asyncio
import gc
import logging
import os
import random
import socket
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zlib import crc32

import asyncpg
import httpx2
import pytest
import pytest_asyncio
import structlog
from hypothesis import HealthCheck
from hypothesis import settings as hypothesis_settings
from redis.asyncio import Redis
from temporalio.client import Client
from xdist.scheduler import LoadFileScheduling

from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool, open_pool
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.built_in_tools import seed_tools
from runlane.maintenance.migrate import upgrade
from runlane.settings import Settings
from runlane.telemetry.logs import QUIET_LOGGERS
from tests.support.bus.redis_servers import EMBEDDED, INSTALLED, installed_server, run_server
from tests.support.databases import Database, DatabaseRecycler, database_url, tune_for_tests
from tests.support.factories import insert_workspace
from tests.support.reruns import checking_invariants
from tests.support.servers.sources import WHEELS
from tests.support.temporal_namespaces import TemporalNamespaces
from tests.support.work.worker_credentials import CREATE_ROLES

# Time limits fail on a busy machine. With `CI` set, Hypothesis would also ignore `--hypothesis-seed`.
hypothesis_settings.register_profile(
    "runlane", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow]
)
hypothesis_settings.load_profile("runlane")

TEMPLATE = "runlane_template"
TEST_REDIS_DB = 9
FIRST_USER_OID = 16384
E2E_GROUPS = {
    **dict.fromkeys(
        (
            "test_bus_chaos",
            "test_chaos",
            "test_managed_services",
            "test_run_visibility",
        ),
        "load",
    ),
    **dict.fromkeys(("test_cli_local", "test_wheel"), "commands"),
}
"""The groups of end-to-end modules. The remaining modules mostly wait for timeouts and form a third group.

Tests that saturate the CPU are in one group, so that they never overlap.
"""
LONGEST_GROUPS = ("e2e-waiting", "e2e-commands", "tests/integration/scanning/checks/test_real_servers.py")
"""These keep a worker busy for most of a run, so they start first."""
CONTAINER_TESTS = "tests/integration/scanning/containers/"
"""These tests run in one worker, so that they share one container engine and its images."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", type=int, metavar="SEED", help="Run the test files in a random order.")


def pytest_configure() -> None:
    """Trade memory for less garbage collection, in this process and in the servers written in Go."""
    gc.set_threshold(50_000)
    os.environ.setdefault("GOGC", "400")
    # Otherwise every Python subprocess reads the metadata of all development packages to look for plugins.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")
    # A developer's proxy is needed for installing servers, but cannot reach those that the tests start.
    for name in ("https_proxy", "no_proxy"):
        if name in os.environ:
            os.environ[name.upper()] = os.environ.pop(name)
    if os.environ.get("HTTPS_PROXY"):
        os.environ["NO_PROXY"] = f"test,example.com,{os.environ.get('NO_PROXY', '')}"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run busy end-to-end tests late, because their processes would starve tests that use short timeouts.

    Synchronous unit tests have no such timeouts. They go last, to use the CPU time that those leave idle.
    Fast tests mix their files in a fixed order, because neighbors would all wait at the same time.
    """
    async_files = {item.path for item in items if pytest_asyncio.is_async_test(item)}

    def phase(item: pytest.Item) -> int:
        if (group := _group_of(item.nodeid)) in LONGEST_GROUPS:
            return 0
        if group.startswith("tests/unit/") and item.path not in async_files:
            return 3
        return 2 if group.startswith("e2e-") else 1

    paths = sorted({item.path for item in items})
    if config.getoption("tier") != "all" or config.getoption("markexpr") == "not slow":
        paths.sort(key=lambda path: crc32(path.name.encode()))
    if (seed := config.getoption("shuffle")) is not None:
        random.Random(seed).shuffle(paths)
    positions = {path: position for position, path in enumerate(paths)}
    items.sort(key=lambda item: (phase(item), positions[item.path]))


def _group_of(nodeid: str) -> str:
    """Return a test's file, or a common name for the files that must run in one worker."""
    path = nodeid.partition("::")[0]
    if path.startswith("tests/e2e/"):
        return f"e2e-{E2E_GROUPS.get(Path(path).stem, 'waiting')}"
    return "containers" if path.startswith(CONTAINER_TESTS) else path


class FileScheduling(LoadFileScheduling):  # type: ignore[misc]  # xdist has no type information.
    """Distributes whole files, and keeps files that would disturb each other in one worker."""

    def _split_scope(self, nodeid: str) -> str:
        return _group_of(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> FileScheduling:
    return FileScheduling(config, log)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from rescanning the modules and thousands of collected tests."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _clean_environment() -> Iterator[None]:
    """A developer's own RUNLANE_* settings must not leak into tests, which use the wheels' servers."""
    kept = {name: value for name, value in os.environ.items() if name.startswith("RUNLANE_")}
    for name in kept:
        del os.environ[name]
    os.environ.update(WHEELS)
    yield
    os.environ.update(kept)


@pytest.fixture(scope="session", autouse=True)
def _shared_trust_store() -> Iterator[None]:
    """Load the system's CA certificates once. Each new HTTP client would otherwise spend 45 ms on it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("httpx2._transports.default.create_ssl_context", cache(httpx2.create_ssl_context))
        yield


@pytest.fixture(scope="session", autouse=True)
def _fixed_build_id() -> Iterator[None]:
    """Temporal's default build id is a hash of all loaded modules, which takes seconds to compute."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("temporalio.worker._worker._default_build_id", "test")
        yield


@pytest.fixture(scope="session", autouse=True)
def _shared_type_descriptions() -> Iterator[None]:
    """Describe PostgreSQL's built-in types once. asyncpg asks on each connection, at 8 ms per array type."""
    introspect = vars(asyncpg.Connection)["_introspect_types"]
    known: dict[frozenset[int], Any] = {}

    async def introspect_once(conn: Any, oids: set[int], timeout: float | None) -> Any:  # noqa: ASYNC109
        # Without a statement cache, as behind a pooler, the question has side effects that tests must see.
        if not conn._stmt_cache_enabled or max(oids) >= FIRST_USER_OID:
            return await introspect(conn, oids, timeout)
        if (key := frozenset(oids)) not in known:
            types, statement = await introspect(conn, oids, timeout)
            known[key] = types, SimpleNamespace(name=statement.name)
        return known[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncpg.Connection, "_introspect_types", introspect_once)
        yield


@pytest.fixture(scope="session", autouse=True)
def _uncached_loggers() -> Iterator[None]:
    """A cached logger would keep one test's configuration, and `capture_logs` would miss its later lines."""
    configure = structlog.configure

    def configure_uncached(**options: Any) -> None:
        configure(**options)
        configure(cache_logger_on_first_use=False)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(structlog, "configure", configure_uncached)
        yield


@pytest.fixture(scope="session", autouse=True)
def _no_connections_leaked_by_asyncio() -> Iterator[None]:
    """asyncio leaks a connection if its server closes between accepting it and creating its transport."""
    start_transport = vars(asyncio.selector_events.BaseSelectorEventLoop)["_accept_connection2"]

    async def start_unless_closed(
        loop: asyncio.AbstractEventLoop,
        factory: object,
        connection: socket.socket,
        *options: object,
        **named: object,
    ) -> None:
        if any(isinstance(option, asyncio.Server) and not option.sockets for option in options):
            connection.close()
        else:
            await start_transport(loop, factory, connection, *options, **named)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "asyncio.selector_events.BaseSelectorEventLoop._accept_connection2", start_unless_closed
        )
        yield


@pytest.fixture(autouse=True)
def _restored_logging() -> Iterator[None]:
    """Undo any logging configuration that a test applies."""
    root = logging.getLogger()
    handlers = list(root.handlers)
    levels = {logger: logger.level for logger in (root, *map(logging.getLogger, QUIET_LOGGERS))}
    # The default renderer takes seconds to draw a traceback with its local variables.
    renderer = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
    structlog.configure(processors=[*structlog.get_config()["processors"][:-1], renderer])
    yield
    root.handlers[:] = handlers
    for logger, level in levels.items():
        if logger.level != level:  # Setting a level visits every logger.
            logger.setLevel(level)
    structlog.reset_defaults()


@pytest_asyncio.fixture(scope="session")
async def stack(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stack]:
    """Real PostgreSQL, Valkey, S3 and Temporal for the whole session."""
    folder = tmp_path_factory.mktemp("stack")
    env = {**os.environ, "ZONEINFO": str(folder / "zones")}  # Tests can add time zones for Temporal there.
    async with Stack.open(folder, env, guarded=True) as running:
        await tune_for_tests(running)
        yield running


@pytest_asyncio.fixture(scope="session")
async def template(stack: Stack) -> str:
    """A migrated and seeded database that tests are copied from."""
    assert stack.database_admin is not None
    admin = await asyncpg.connect(stack.database_admin)
    await admin.execute(f"CREATE DATABASE {TEMPLATE} OWNER runlane")
    # Query plan tests run ANALYZE, which only warns without this privilege.
    await admin.execute("GRANT pg_maintain TO runlane_system")
    await admin.execute(CREATE_ROLES)
    await admin.close()
    await upgrade(database_url(stack.urls.database_owner, TEMPLATE))
    pool = await open_pool(database_url(stack.urls.database_system, TEMPLATE), size=1)
    await seed_tools(pool, enable_noop=True)
    await pool.close()
    return TEMPLATE


@pytest_asyncio.fixture(scope="session")
async def database_recycler(stack: Stack, template: str) -> AsyncIterator[DatabaseRecycler]:
    async with aclosing(DatabaseRecycler(stack, template)) as recycler:
        yield recycler


@pytest_asyncio.fixture
async def database(
    database_recycler: DatabaseRecycler, request: pytest.FixtureRequest
) -> AsyncIterator[Database]:
    """An empty, migrated database. Invariants are checked afterwards, unless marked `breaks_invariants`."""
    yield await database_recycler.acquire(has_api="api" in request.fixturenames)
    is_exempt = request.node.get_closest_marker("breaks_invariants") is not None
    violations = await database_recycler.release(check_invariants=not is_exempt)
    with checking_invariants():
        assert not violations


@pytest.fixture
def planner() -> Mapping[str, str]:
    """The planner settings of `pool`. Folders and modules can override them."""
    return {}


@pytest_asyncio.fixture
async def pool(database: Database, database_recycler: DatabaseRecycler, planner: Mapping[str, str]) -> Pool:
    """A pool as runlane_system on the test's database."""
    return await database_recycler.pool(planner)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run tests marked `each_redis` on both the embedded server and the installed redis-server."""
    if "redis_server" in metafunc.fixturenames:
        marks = {mark.name for mark in metafunc.definition.iter_markers()}
        is_marked = "each_redis" in marks and "embedded_redis" not in marks
        servers = [EMBEDDED, pytest.param(INSTALLED, marks=pytest.mark.slow)] if is_marked else [EMBEDDED]
        metafunc.parametrize("redis_server", servers, indirect=True, scope="session")


@pytest_asyncio.fixture(scope="session")
async def redis_server(
    request: pytest.FixtureRequest, stack: Stack, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[str]:
    """The URL of a Redis-compatible server, without a database number."""
    if request.param == EMBEDDED:
        yield stack.urls.redis
        return
    if installed_server() is None:
        pytest.skip("no redis-server on this machine")
    async with run_server(INSTALLED, tmp_path_factory.mktemp("redis")) as server:
        yield server.url


@pytest_asyncio.fixture
async def redis(redis_server: str) -> AsyncIterator[Redis]:
    """An empty Redis database."""
    client: Redis = Redis.from_url(f"{redis_server}/{TEST_REDIS_DB}", protocol=2)
    await client.flushdb()
    yield client
    await client.flushdb()
    await client.aclose()


@pytest_asyncio.fixture(scope="session")
async def temporal_namespaces(stack: Stack) -> TemporalNamespaces:
    return TemporalNamespaces(await Client.connect(stack.urls.temporal_address))


@pytest_asyncio.fixture
async def settings(
    stack: Stack,
    temporal_namespaces: TemporalNamespaces,
    database: Database,
    redis: Redis,
    redis_server: str,
    tmp_path: Path,
) -> Settings:
    """Settings of a process on the test's database, Redis database and Temporal namespace."""
    values = {k.removeprefix("RUNLANE_").lower(): v for k, v in stack.environment().items()}
    values |= {
        "database_url": database.owner,
        "database_api_url": database.api,
        "database_system_url": database.system,
        "redis_url": f"{redis_server}/{TEST_REDIS_DB}",
        "temporal_namespace": await temporal_namespaces.acquire(),
        "state_dir": str(tmp_path / "state"),
    }
    settings = Settings.model_validate(values)
    await Storage(settings.storage).discard([names.MARK_OBJECT])  # Each test is an installation of its own.
    return settings


@pytest_asyncio.fixture
async def workspace_id(pool: Pool) -> UUID:
    """A workspace that may scan 127/8."""
    return await insert_workspace(pool, "test", ["127.0.0.0/8"])
