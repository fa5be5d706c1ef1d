"""Outbox partitioning after downtime that outlasted the partitions created in advance."""

import asyncpg
import pytest

from runlane.bridge.bus import outbox
from runlane.db.connection import Pool
from tests.support.databases import Database

pytestmark = pytest.mark.integration

DAYS = "SELECT relname FROM pg_class WHERE relkind = 'r' AND relname ~ '^outbox_[0-9]+$' ORDER BY 1"
EVENT = """
INSERT INTO outbox (workspace_id, event_id, type, subject, data)
VALUES (gen_random_uuid(), gen_random_uuid(), 'job.created', 'test', '{}')
"""


async def test_rows_in_the_default_partition_do_not_block_later_partitions(
    database: Database, pool: Pool
) -> None:
    owner = await asyncpg.connect(database.owner)
    for day in await owner.fetch(DAYS):
        await owner.execute(f"DROP TABLE {day['relname']}")
    await owner.close()
    await pool.execute(EVENT)

    created = await pool.fetchval("SELECT runlane_ensure_outbox_partitions(7)")

    assert created == outbox.PARTITION_DAYS_AHEAD
    assert len(await pool.fetch(DAYS)) == 7
    assert await pool.fetchval("SELECT count(*) FROM outbox_default") == 1
