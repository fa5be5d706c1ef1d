"""A late page of an inventory list costs about as much as its first page."""

from uuid import UUID

import pytest

from benchmarks.growth import count_buffers
from runlane.db.connection import Pool, open_connection
from runlane.db.pagination import PageRequest
from runlane.inventory.queries import InventoryFilter, list_findings
from runlane.inventory.surface import list_changes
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
INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
SELECT workspace_id, id, 80, 'tcp', now(), now() FROM added
"""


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
