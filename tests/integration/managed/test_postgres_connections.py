"""libpq URLs, TLS and PgBouncer. The embedded PostgreSQL has no TLS, so PgBouncer terminates it."""

import asyncio
import ssl
from collections.abc import Iterator
from pathlib import Path

import asyncpg
import pytest

from api.health.model import CheckLevel
from runlane.db.connection import SESSION_SETTINGS, Pool, open_connection, open_pool
from runlane.db.version import own_version
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.migrate import upgrade
from runlane.settings import Settings
from tests.support.api_harness import open_api
from tests.support.databases import Database
from tests.support.health import run_check
from tests.support.servers.pgbouncer import PgBouncer, run_pgbouncer
from tests.support.servers.tls import Authority
from tests.support.waiting import until

pytestmark = pytest.mark.integration

LIBPQ_PARAMETERS = (
    "sslmode=prefer&connect_timeout=20&keepalives=1&keepalives_idle=30&application_name=other"
    "&channel_binding=prefer&gssencmode=disable&target_session_attrs=read-write&options=-c%20work_mem%3D7MB"
)


@pytest.fixture
def pooler(database: Database, authority: Authority) -> Iterator[PgBouncer]:
    with run_pgbouncer([database.owner, database.api, database.system], authority.issue()) as running:
        yield running


def through(pooler: PgBouncer, settings: Settings, **more: str) -> Settings:
    names = ("database_api_url", "database_system_url")
    urls = {name: f"{pooler.url(getattr(settings, name))}?sslmode=verify-full" for name in names}
    return settings.model_copy(update=urls | more)


async def test_pools_and_migrations_accept_libpq_urls(database: Database) -> None:
    owner, system = (
        f"{url.replace('postgresql:', 'postgres:')}?{LIBPQ_PARAMETERS}"
        for url in (database.owner, database.system)
    )

    await upgrade(owner)

    async with await open_pool(system, size=1, name="mine") as pool:
        assert await pool.fetchval("SHOW work_mem") == "7MB"
        assert await pool.fetchval("SHOW application_name") == f"mine {own_version()}"


async def test_direct_connections_get_session_settings_and_cache_statements(database: Database) -> None:
    async with await open_pool(database.system, size=1, planner={"enable_sort": "off"}) as pool:
        names = ("jit", "idle_in_transaction_session_timeout", "enable_sort")
        assert [await pool.fetchval(f"SHOW {name}") for name in names] == ["off", "2min", "off"]
        assert await pool.fetchval("SELECT count(*) FROM pg_prepared_statements WHERE statement = 'SHOW jit'")


async def test_roles_default_to_the_session_settings(stack: Stack) -> None:
    for url in (stack.urls.database_api, stack.urls.database_system):
        async with open_connection(url) as conn:
            for name, value in SESSION_SETTINGS.items():
                default = await conn.fetchval(f"SHOW {name}")
                assert default == await conn.fetchval("SELECT set_config($1, $2, true)", name, value)


async def test_server_certificate_is_verified(
    pooler: PgBouncer, database: Database, authority: Authority, tmp_path: Path
) -> None:
    async def connect(query: str, host: str = "127.0.0.1") -> None:
        url = pooler.url(database.system).replace("127.0.0.1", host)
        await (await open_pool(f"{url}?{query}", size=1)).close()

    await connect("sslmode=require")
    await connect(f"sslmode=verify-full&sslrootcert={authority.ca_file}")
    await connect("sslmode=verify-ca", "localhost")
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        await connect("sslmode=verify-full", "localhost")
    with pytest.raises(ssl.SSLCertVerificationError):
        await connect(f"sslmode=verify-full&sslrootcert={Authority(tmp_path / 'other').ca_file}")
    with pytest.raises(asyncpg.PostgresError, match="SSL required"):
        await connect("sslmode=disable")


async def test_migrations_connect_with_tls_through_a_pooler(pooler: PgBouncer, database: Database) -> None:
    await upgrade(f"{pooler.url(database.owner)}?sslmode=verify-full")


async def test_api_keeps_workspaces_apart_behind_a_transaction_pooler(
    pooler: PgBouncer, settings: Settings, pool: Pool
) -> None:
    pooled = through(pooler, settings, database_direct_url=settings.database_system_url)
    async with open_api(pooled, pool) as api, api.caller("a") as first, api.caller("b") as second:
        callers = {"a.test": first, "b.test": second}
        await asyncio.gather(*(api.add_target(caller, value) for value, caller in callers.items()))

        values = list(callers) * 15
        responses = await asyncio.gather(*(callers[value].http.get("/v1/targets") for value in values))

        assert {response.status_code for response in responses} == {200}
        assert [[item["value"] for item in each.json()["items"]] for each in responses] == [
            [value] for value in values
        ]
        listening = "SELECT application_name FROM pg_stat_activity WHERE datname = current_database() "
        listening += "AND query LIKE 'LISTEN %'"
        await until(lambda: pool.fetchval(listening))
        assert await pool.fetchval(listening) == f"runlane-api-listener {own_version()}"


async def test_doctor_asks_for_a_direct_url_behind_a_pooler(pooler: PgBouncer, settings: Settings) -> None:
    async def failures(**more: str) -> list[str]:
        check = await run_check(through(pooler, settings, **more), "postgres")
        return [check.detail] if check.level is CheckLevel.FAIL else []

    (detail,) = await failures()

    assert "Set RUNLANE_DATABASE_DIRECT_URL" in detail
    assert await failures(database_direct_url=settings.database_system_url) == []
