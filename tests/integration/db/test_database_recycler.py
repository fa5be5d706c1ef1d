"""Every test must start from the template's state, whatever the previous test did."""

import asyncpg
import pytest

from tests.support.databases import DatabaseRecycler

pytestmark = pytest.mark.integration

STATE = """
SELECT (SELECT count(*) FROM workspaces), (SELECT count(*) FROM tools), nextval('notifications_seq'),
       (SELECT (reltuples, relpages) FROM pg_class WHERE relname = 'workspaces')
"""


@pytest.mark.parametrize(
    ("change", "is_reused"),
    [
        ("INSERT INTO workspaces (name) VALUES ('leftover')", True),
        ("BEGIN; INSERT INTO workspaces (name) VALUES ('uncommitted')", True),
        ("DELETE FROM tools", True),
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
