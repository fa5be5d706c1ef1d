"""A page of the inventory costs what it shows, however large the inventory is."""

from collections.abc import Awaitable, Callable
from uuid import UUID

import pytest

from benchmarks.growth import count_buffers
from runlane.db.connection import Connection, Pool, open_connection
from runlane.db.pagination import PageRequest
from runlane.inventory.lists.queries import InventoryFilter, list_assets, list_findings, list_services
from runlane.inventory.lists.surface import list_changes
from runlane.inventory.statistics.summaries import get_workspace_summary
from tests.support.databases import Database
from tests.support.factories import LOCATE_FINDINGS, insert_target
from tests.support.registry.merge_harness import MergeHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PER_SEVERITY = 6_000
MAX_BUFFERS = 75  # With the locations and planning. Reading past another severity would take hundreds.
INSERT_FINDINGS = """
INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, first_seen,
                             last_seen)
SELECT $1, $2, 'check', 'Finding', severity, sha256((severity || n)::bytea), now(), now()
FROM unnest('{low,high,critical}'::text[]) severity, generate_series(1, $3) n
"""


@pytest.mark.parametrize("severities", [["high"], ["high", "high"]])
async def test_late_page_of_findings_of_one_severity_costs_no_more_than_the_first(
    pool: Pool, database: Database, merge_harness: MergeHarness, severities: list[str]
) -> None:
    workspace_id, filters = merge_harness.workspace_id, InventoryFilter(severity=severities)
    total = PER_SEVERITY
    async with open_connection(database.owner) as owner, pool.acquire() as conn:
        await conn.execute(INSERT_FINDINGS, workspace_id, merge_harness.asset_id, PER_SEVERITY)
        # The planner reads an empty index again for each query.
        await conn.execute(f"{LOCATE_FINDINGS} AND severity = 'low' LIMIT 1")
        await owner.execute("ANALYZE vulnerabilities")

    async def count_page(page: PageRequest) -> int:
        return await count_buffers(pool, lambda conn: list_findings(conn, workspace_id, filters, page))

    for sort in ("severity", "-severity"):
        async with pool.acquire() as conn:
            most = await list_findings(conn, workspace_id, filters, PageRequest(total - 1_000, sort=sort))
            rest = await list_findings(conn, workspace_id, filters, PageRequest(total, most.next, sort))

        assert len({row.id for row in (*most.items, *rest.items)}) == len(most.items + rest.items) == total
        for _ in range(3):  # PostgreSQL may switch to a generic plan at the sixth execution.
            first, late = [await count_page(PageRequest(2, after, sort)) for after in (None, most.next)]
            assert late < 1.5 * first
            assert first <= MAX_BUFFERS


ADD_HOSTS = """
WITH added AS (
  INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
  SELECT workspace_id, id, 'h' || n || '.' || value, now(), now() FROM targets, generate_series(1, $2) n
  WHERE id = $1 RETURNING workspace_id, id
)
INSERT INTO asset_services (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
SELECT workspace_id, id, '10.0.0.0'::inet + row_number() OVER (), 80, 'tcp', now(), now() FROM added
"""


async def count_rows(pool: Pool, table: str, read: Callable[[Connection], Awaitable[object]]) -> int:
    """Return how many rows of a table and entries of its indexes `read` goes through."""
    statement = """SELECT sum(pg_stat_get_xact_tuples_returned(oid))::int FROM pg_class
      WHERE oid = $1::text::regclass
         OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = $1::regclass)"""
    async with pool.acquire() as conn, conn.transaction():
        before = await conn.fetchval(statement, table)
        await read(conn)
        return int(await conn.fetchval(statement, table) - before)


async def add_target(pool: Pool, database: Database, workspace_id: UUID, name: str, hosts: int) -> UUID:
    target_id = await insert_target(pool, workspace_id, "domain", name)
    await pool.execute(ADD_HOSTS, target_id, hosts)
    async with open_connection(database.owner) as owner:
        await owner.execute("ANALYZE targets, assets, asset_services")
    return target_id


@pytest.mark.parametrize("sort", [None, "port", "-port"])
async def test_page_of_services_reads_only_its_own_rows(
    pool: Pool, database: Database, workspace_id: UUID, sort: str | None
) -> None:
    await add_target(pool, database, workspace_id, "large.test", 6_000)
    args = workspace_id, InventoryFilter()
    async with pool.acquire() as conn:
        first = await list_services(conn, *args, PageRequest(300, sort=sort))
    page = PageRequest(300, first.next, sort)

    assert await count_rows(pool, "asset_services", lambda conn: list_services(conn, *args, page)) < 2_000


async def test_later_page_among_equal_sort_keys_looks_up_no_row_twice(
    pool: Pool, database: Database, workspace_id: UUID
) -> None:
    await add_target(pool, database, workspace_id, "large.test", 6_000)
    args = workspace_id, InventoryFilter()
    async with pool.acquire() as conn:
        first = await list_assets(conn, *args, PageRequest(2, sort="-last_seen"))
    page = PageRequest(2, first.next, "-last_seen")

    assert await count_buffers(pool, lambda conn: list_assets(conn, *args, page)) < 1_000


async def test_workspace_summary_counts_all_findings(
    pool: Pool, database: Database, merge_harness: MergeHarness
) -> None:
    workspace_id = merge_harness.workspace_id
    async with open_connection(database.owner) as owner, pool.acquire() as conn:
        await conn.execute(INSERT_FINDINGS, workspace_id, merge_harness.asset_id, PER_SEVERITY)
        await conn.execute(
            """UPDATE vulnerabilities SET severity = 'medium'
               WHERE id = (SELECT id FROM vulnerabilities WHERE severity = 'low' LIMIT 1)"""
        )
        await owner.execute("ANALYZE vulnerabilities")
        summary = await get_workspace_summary(conn, workspace_id)

    assert summary.findings == {"info": 0, "low": 5_999, "medium": 1, "high": 6_000, "critical": 6_000}


async def test_changes_of_a_large_old_target_are_not_hidden_by_the_ports_of_newer_ones(
    pool: Pool, database: Database, workspace_id: UUID
) -> None:
    old = await add_target(pool, database, workspace_id, "old.test", 3_000)
    small = await add_target(pool, database, workspace_id, "small.test", 1)
    await pool.execute(
        """INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
           SELECT workspace_id, id, 22, 'tcp', now(), now() FROM assets WHERE value = 'h1.old.test'"""
    )
    await add_target(pool, database, workspace_id, "new.test", 6_000)
    async with pool.acquire() as conn:
        changes = await list_changes(conn, workspace_id, old, 5)
        all_changes = await list_changes(conn, workspace_id, small, 5)

    assert (changes[0].port, len(changes)) == (22, 5)
    assert {each.port for each in all_changes} == {None, 80}


async def test_changes_of_a_target_are_found_without_reading_the_other_targets(
    pool: Pool, database: Database, workspace_id: UUID
) -> None:
    old, new = [await insert_target(pool, workspace_id, "domain", name) for name in ("old.test", "new.test")]
    await pool.execute(ADD_HOSTS, old, 500)
    await pool.execute(ADD_HOSTS, new, 6_000)
    async with open_connection(database.owner) as owner:
        await owner.execute("ANALYZE assets, asset_services")

    assert await count_buffers(pool, lambda conn: list_changes(conn, workspace_id, old, 5)) < 5_000
    assert await count_buffers(pool, lambda conn: list_changes(conn, workspace_id, new, 5)) < 1_000
