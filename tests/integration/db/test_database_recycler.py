"""Every test must start from the template's state, whatever the previous test did."""

import asyncpg
import pytest

from tests.support.databases import DatabaseRecycler
from tests.support.factories import insert_pending_run, insert_workspace

pytestmark = pytest.mark.integration

STATE = """
SELECT (SELECT count(*) FROM workspaces), (SELECT count(*) FROM tools WHERE enabled),
       nextval('notifications_seq'), (SELECT (reltuples, relpages) FROM pg_class WHERE relname = 'workspaces')
"""


@pytest.mark.parametrize(
    ("change", "is_reused"),
    [
        ("INSERT INTO workspaces (name) VALUES ('leftover')", True),
        ("BEGIN; INSERT INTO workspaces (name) VALUES ('uncommitted')", True),
        ("DELETE FROM tools", True),
        ("UPDATE tools SET enabled = NOT enabled", True),
        ("CREATE TEMPORARY TABLE scratch ()", True),
        ("ANALYZE workspaces", True),
        ("ANALYZE tools", False),
        ("INSERT INTO workspaces (name) SELECT n::text FROM generate_series(1, 5000) n", False),
        ("ALTER TABLE workspaces ADD CHECK (false)", False),
        ("REVOKE INSERT ON outbox FROM runlane_api", False),
    ],
)
async def test_change_does_not_reach_the_next_test(
    database_recycler: DatabaseRecycler, change: str, is_reused: bool
) -> None:
    role = "owner" if change.startswith(("ALTER", "REVOKE")) else "system"
    first = await database_recycler.acquire()
    leaked = await asyncpg.connect(getattr(first, role))
    before = await leaked.fetchrow(STATE)
    await leaked.execute(change)
    await database_recycler.release()
    await leaked.close()

    second = await database_recycler.acquire()
    conn = await asyncpg.connect(getattr(second, role))
    after = await conn.fetchrow(STATE)
    await conn.close()
    await database_recycler.release()

    assert after == before
    assert (second == first) is is_reused


SESSION_STATE = """
SELECT current_setting('work_mem'), current_setting('jit'),
       (SELECT count(*) FROM pg_listening_channels()),
       (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
       (SELECT max(generic_plans + custom_plans) FROM pg_prepared_statements)
"""


@pytest.mark.parametrize(
    "change",
    [
        "SET work_mem = '77MB'; SET jit = on; LISTEN channel; SELECT pg_advisory_lock(1)",
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
        " WHERE datname = current_database() AND usename = current_user AND pid <> pg_backend_pid()",
    ],
    ids=["session state", "lost session"],
)
async def test_pool_is_like_new_in_the_next_test(database_recycler: DatabaseRecycler, change: str) -> None:
    states = []
    for _ in range(2):
        await database_recycler.acquire()
        pool = await database_recycler.pool({})
        async with pool.acquire() as first, pool.acquire() as second:
            states += [await first.fetchrow(SESSION_STATE), await second.fetchrow(SESSION_STATE)]
        # asyncpg may raise if a connection is lost just as it is released, so the other one must be idle.
        await pool.execute(change)
        await database_recycler.release()

    assert states == [states[0]] * 4


async def test_violation_is_reported_after_every_test(database_recycler: DatabaseRecycler) -> None:
    for _ in range(2):
        await database_recycler.acquire()
        pool = await database_recycler.pool({})
        await insert_pending_run(pool, await insert_workspace(pool, "test"), 1)
        await pool.execute("UPDATE jobs SET failures = 1")

        assert [violation.name for violation in await database_recycler.release()] == ["I4.failure_count"]


async def test_rows_do_not_survive_a_vacuum_that_cannot_truncate(database_recycler: DatabaseRecycler) -> None:
    for vacuum_truncate in ("off", "on", "on"):
        await database_recycler.acquire()
        pool = await database_recycler.pool({})
        assert await pool.fetchval("SELECT count(*) FROM workspaces") == 0
        await insert_workspace(pool, "test", [])
        await pool.execute("UPDATE bus_state SET last_seq = last_seq")
        await (await database_recycler._connection()).execute(f"SET vacuum_truncate = {vacuum_truncate}")
        await database_recycler.release()
