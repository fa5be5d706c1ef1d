"""Planner statistics for inventory tables that grow faster than autovacuum can follow.

PostgreSQL caches the plans of prepared statements and of foreign key checks until a table is analyzed. A plan
made for a nearly empty table may read all of it for every inserted row. Autovacuum cannot help while one
transaction inserts many scan results, because it does not see uncommitted rows.
"""

from typing import Final

from runlane.db.connection import Connection

MAX_GROWTH: Final = 4
"""The factor by which a table may outgrow its statistics. Autovacuum normally acts much earlier."""

MIN_PAGES: Final = 8
"""The size in pages up to which a table needs no new statistics, because any plan is cheap."""

_TABLES: Final = (
    "finding_locations", "finding_activity",
    "assets", "ports", "asset_services", "technologies", "urls", "vulnerabilities", "run_observations",
    "asset_addresses", "source_records",
)  # fmt: skip
"""The tables that merges and syncs read. The system role has the MAINTAIN privilege on them."""

_OUTGROWN: Final = """
SELECT name FROM unnest($1::text[]) AS name
WHERE pg_relation_size(name) / current_setting('block_size')::int
  > $2 + $3 * (SELECT relpages::bigint FROM pg_class WHERE oid = name::regclass)
"""


async def analyze_outgrown_tables(conn: Connection) -> None:
    """Run ANALYZE on the inventory tables that have grown severalfold since they were last analyzed.

    The new statistics include this transaction's uncommitted rows. A table that another session is vacuuming
    or analyzing is skipped, so this never waits.
    """
    if rows := await conn.fetch(_OUTGROWN, _TABLES, MIN_PAGES, MAX_GROWTH):
        await conn.execute(f"ANALYZE (SKIP_LOCKED) {', '.join(row['name'] for row in rows)}")


def of_asset_sql(row: str, asset_id: str) -> str:
    """Build the SQL condition `row.asset_id = asset_id`, in a form that makes PostgreSQL use an index.

    If one asset had most of a table's rows at the last ANALYZE, the planner expects every asset to have that
    many and chooses a sequential scan. A redundant BETWEEN in the condition lowers that estimate.
    """
    return f"{row}.asset_id = {asset_id} AND {row}.asset_id BETWEEN {asset_id} AND {asset_id}"
