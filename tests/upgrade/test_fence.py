"""An upgrade fences out other versions, waits for running attempts, and lets no other session block it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import UUID

import asyncpg
import pytest

from migrations.survey import list_code_in_use
from runlane.core.errors import Conflict, Unavailable
from runlane.db import tables
from runlane.db.connection import Pool, open_connection
from runlane.db.version import is_newer, own_version
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import migrate, migration_locks
from runlane.maintenance.version_check import require_current
from tests.support.databases import Database, database_url, execute_as_admin
from tests.support.factories import insert_workspace
from tests.support.waiting import until
from tests.support.work.worker_credentials import grant_credential

pytestmark = pytest.mark.integration

EARLIER = "0.3.9/1"
LATER = "99.0.0/999"
REFUSAL = "belongs to another version of Runlane"

_KIND = """
INSERT INTO work_kinds (name, spec, registered_at, worker, modules, lanes, live_until)
VALUES ('shop.bill', '{"application": "shop", "lane": "default", "priority": 0}', now(), $1, '{shop}', '{}',
  now() + interval '1 hour')
"""
_CLAIM = """
UPDATE work_items SET status = 'running', attempt = 1, worker = $1, lease_token = gen_random_uuid(),
  lease_expires_at = now() + interval '1 hour'
"""
_ENQUEUE = "SELECT runlane_enqueue('test', 'shop.bill')"
_MIGRATION_WAITS = """
SELECT count(*) FROM pg_stat_activity
WHERE datname = current_database() AND application_name ^@ 'runlane-migrate ' AND wait_event_type = 'Lock'
"""


async def set_version(database: Database, version: str | None) -> None:
    value = f"'{version}'" if version else "NULL::text"
    async with open_connection(database.owner) as conn:
        await conn.execute(f"CREATE OR REPLACE FUNCTION runlane_version() RETURNS text RETURN {value}")


async def inspect(database: Database) -> migrate.DatabaseState:
    async with open_connection(database.system) as conn:
        return await migrate.inspect_database(conn)


@asynccontextmanager
async def connect_as(url: str, name: str) -> AsyncIterator[asyncpg.Connection]:
    conn = await asyncpg.connect(url, server_settings={"application_name": name})
    try:
        yield conn
    finally:
        conn.terminate()


@pytest.fixture
async def outdated(database: Database, pool: Pool, workspace_id: UUID) -> Database:
    """The database of an earlier version, with an online worker of the task `shop.bill`."""
    await pool.execute(_KIND, "web-1.7-a")
    await set_version(database, EARLIER)
    return database


@pytest.mark.core
@pytest.mark.parametrize("name", ["runlane", "runlane-work", f"runlane-work {EARLIER}", f"runlane {LATER}"])
async def test_process_of_another_version_writes_nothing(database: Database, name: str) -> None:
    worker_url = await grant_credential(database.owner)
    for url in (database.system, database.api, database.owner, worker_url):
        async with connect_as(url, name) as conn:
            assert await conn.fetchval("SELECT count(*) FROM work_items") == 0
            with pytest.raises(asyncpg.ReadOnlySQLTransactionError, match=REFUSAL):
                await conn.execute("UPDATE work_items SET status = 'running'")


async def test_only_the_owner_passes_the_fence_by_saying_that_it_migrates(database: Database) -> None:
    async with connect_as(database.system, "runlane") as conn:
        await conn.execute("SET runlane.migrating = on")
        with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
            await conn.execute("DELETE FROM work_items")


@pytest.mark.parametrize("name", ["psql", f"runlane-api {own_version()} - 10.0.0.7:5432"])
async def test_operator_and_own_version_behind_a_pooler_can_write(database: Database, name: str) -> None:
    async with connect_as(database.system, name) as conn:
        assert await conn.execute("INSERT INTO workspaces (name) VALUES ('ours')") == "INSERT 0 1"


async def test_every_table_is_fenced_for_every_kind_of_write(pool: Pool) -> None:
    before_insert_delete_update = 2 + 4 + 8 + 16
    fenced = await pool.fetch(
        "SELECT tgrelid::regclass::text FROM pg_trigger WHERE tgname = 'check_version' AND tgtype = $1",
        before_insert_delete_update,
    )

    assert {name for (name,) in fenced} == set(tables.metadata.tables)


async def test_process_that_reads_alembics_usual_table_is_told_why_it_cannot_start(
    database: Database,
) -> None:
    for url in (database.system, database.api, database.owner, await grant_credential(database.owner)):
        async with connect_as(url, "runlane") as conn:
            with pytest.raises(asyncpg.PostgresError, match=REFUSAL) as raised:
                await conn.fetchval("SELECT version_num FROM alembic_version")
        assert len(str(raised.value)) <= 200, "Those processes log no more."


@pytest.mark.parametrize(
    ("version", "code"), [(EARLIER, "schema.behind"), (None, "schema.behind"), (LATER, "schema.ahead")]
)
async def test_process_does_not_start_on_another_versions_database(
    database: Database, version: str | None, code: str
) -> None:
    await set_version(database, version)

    async with open_connection(database.system) as conn:
        with pytest.raises(Unavailable) as raised:
            await require_current(conn)

    assert raised.value.code == code


def test_versions_are_ordered_by_migrations_and_then_by_number() -> None:
    package, count = own_version().split("/")

    assert not is_newer(own_version())
    assert is_newer(f"{package}/{int(count) + 1}")
    assert is_newer(f"0.100.0/{count}")
    assert not is_newer(f"0.0.1/{count}")


async def test_later_versions_database_is_refused(database: Database) -> None:
    await set_version(database, LATER)

    with pytest.raises(Conflict, match=f"belongs to Runlane {LATER}"):
        await migrate.upgrade(database.owner)


async def test_interrupted_upgrade_to_a_later_version_is_refused(database: Database) -> None:
    await set_version(database, None)
    async with open_connection(database.owner) as conn:
        await conn.execute("UPDATE schema_revision SET version_num = 'later'")

    with pytest.raises(Conflict, match="belongs to a later version"):
        await migrate.upgrade(database.owner)


async def test_upgrade_is_recorded_once_and_takes_idle_workers_offline(
    outdated: Database, pool: Pool
) -> None:
    for _ in range(2):
        await migrate.upgrade(outdated.owner)

    assert (await inspect(outdated)).is_current
    assert await pool.fetchval("SELECT array_agg(version) FROM upgrades") == [own_version()]
    assert not await pool.fetchval("SELECT bool_or(live_until > now()) FROM work_kinds")


async def test_first_installation_is_no_upgrade(pool: Pool) -> None:
    assert await pool.fetch("SELECT FROM upgrades") == []


async def test_running_attempt_refuses_the_upgrade_until_its_worker_is_gone(
    outdated: Database, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrate, "ATTEMPT_WAIT_S", 0)
    async with open_connection(outdated.owner, "shop") as conn:
        await conn.execute(_ENQUEUE)
    await pool.execute(_CLAIM, "web-1.7-a")

    with pytest.raises(Conflict, match=r"still running tasks: web-1\.7-a\. The database was not changed"):
        await migrate.upgrade(outdated.owner)

    assert not (await inspect(outdated)).is_interrupted
    async with connect_as(outdated.system, f"runlane-work {EARLIER}") as old:
        await old.execute("UPDATE work_kinds SET live_until = now()")
    await migrate.upgrade(outdated.owner)
    assert (await inspect(outdated)).is_current
    await pool.execute("DELETE FROM work_item_details; DELETE FROM work_items")  # It has no attempt's row.


async def test_attempt_that_is_claimed_during_the_check_is_waited_for(outdated: Database, pool: Pool) -> None:
    async with open_connection(outdated.owner, "shop") as conn:
        await conn.execute(_ENQUEUE)
    async with connect_as(outdated.system, f"runlane-work {EARLIER}") as old:
        async with old.transaction():
            await old.execute(_CLAIM, "web-1.7-a")
            upgrade = asyncio.create_task(migrate.upgrade(outdated.owner))
            await until(lambda: pool.fetchval(_MIGRATION_WAITS))

        await old.execute("DELETE FROM work_item_details")
        await old.execute("DELETE FROM work_items")
        await upgrade

    assert (await inspect(outdated)).is_current


@pytest.fixture
async def user_url(stack: Stack, outdated: Database) -> AsyncIterator[str]:
    """The URL of an application's own role, which may enqueue."""
    await execute_as_admin(stack, "CREATE ROLE runlane_shop LOGIN PASSWORD 'shop'")
    async with open_connection(outdated.owner) as conn:
        await conn.execute("GRANT EXECUTE ON FUNCTION runlane_enqueue TO runlane_shop")
    yield f"postgresql://runlane_shop:shop@{outdated.owner.partition('@')[2]}"
    async with open_connection(outdated.owner) as conn:
        await conn.execute("REVOKE EXECUTE ON FUNCTION runlane_enqueue FROM runlane_shop")
    await execute_as_admin(stack, "DROP ROLE runlane_shop")


async def test_users_session_keeps_enqueuing_through_an_upgrade(
    outdated: Database, pool: Pool, user_url: str
) -> None:
    async with connect_as(user_url, "runlane-shop") as user:
        async with user.transaction():
            await user.execute(_ENQUEUE)
            upgrade = asyncio.create_task(migrate.upgrade(outdated.owner))
            await until(lambda: pool.fetchval(_MIGRATION_WAITS))
        await upgrade
        await user.execute(_ENQUEUE)

    assert await pool.fetchval("SELECT count(*) FROM work_items") == 2


async def test_transaction_that_stays_open_is_rolled_back_and_idle_sessions_are_not(
    outdated: Database, pool: Pool, user_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration_locks, "GRACE_S", 0.3)
    async with connect_as(user_url, "shop") as stuck, connect_as(user_url, "shop") as idle:
        await stuck.execute(f"BEGIN; {_ENQUEUE}")

        await migrate.upgrade(outdated.owner)

        await until(stuck.is_closed)
        await idle.execute(_ENQUEUE)
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 1


async def test_blocker_that_cannot_be_ended_is_named_and_nothing_changes(
    stack: Stack, outdated: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration_locks, "GRACE_S", 0.3)
    superuser_url = database_url(stack.database_admin, outdated.owner.rpartition("/")[2])
    async with connect_as(superuser_url, "psql") as admin:
        await admin.execute(f"BEGIN; {_ENQUEUE}")

        with pytest.raises(Conflict, match=rf"pg_terminate_backend\({admin.get_server_pid()}\)"):
            await migrate.upgrade(outdated.owner)

    assert await inspect(outdated) == migrate.DatabaseState(False, is_empty=False, is_interrupted=False)


async def test_only_online_workers_of_applications_are_listed(outdated: Database, pool: Pool) -> None:
    await insert_workspace(pool, "second")
    await pool.execute(_KIND, "web-2.7-a")
    await pool.execute(_KIND.replace("+ interval", "- interval"), "web-3.7-a")

    async with open_connection(outdated.system) as conn:
        (shop,) = await list_code_in_use(conn)

    assert (shop.name, shop.workers, shop.runs) == ("shop", ["web-1.7-a", "web-2.7-a"], [])
