"""Planner statistics for inventory tables that grow faster than autovacuum can follow.

PostgreSQL caches the plans of prepared statements and of foreign key checks until a table is analyzed. A plan
made for a nearly empty table may read all of it for every inserted row. Autovacuum cannot help during a
merge, because it does not see uncommitted rows.
"""

from typing import Final

from runlane.db.connection import Connection

MAX_GROWTH: Final = 4
"""The factor by which a table may outgrow its statistics. Autovacuum normally acts much earlier."""

MIN_PAGES: Final = 8
"""The size in pages up to which a table needs no new statistics, because any plan is cheap."""

_TABLES: Final = (
    "assets", "ports", "asset_services", "technologies", "urls", "vulnerabilities", "run_observations",
)  # fmt: skip
"""The tables that merges read. The system role has the MAINTAIN privilege on them."""

_OUTGROWN: Final = """
SELECT name FROM unnest($1::text[]) AS name
WHERE pg_relation_size(name) / current_setting('block_size')::int
  > $2 + $3 * (SELECT relpages::bigint FROM pg_class WHERE oid = name::regclass)
"""


async def analyze_outgrown_tables(conn: Connection) -> None:
    """Analyze the tables that have outgrown their statistics, including this transaction's rows.

    Never waits: a table is skipped while autovacuum or another merge holds the lock for analyzing it.
    That lock lasts until the transaction ends and blocks neither reads nor writes.
    """
    if rows := await conn.fetch(_OUTGROWN, _TABLES, MIN_PAGES, MAX_GROWTH):
        await conn.execute(f"ANALYZE (SKIP_LOCKED) {', '.join(row['name'] for row in rows)}")


def of_asset_sql(row: str, asset_id: str) -> str:
    """Build a SQL condition that `row` belongs to an asset, in a form that makes PostgreSQL use an index.

    If one host had most of the rows when the table was analyzed, the planner expects that of every host and
    reads the whole table for each job. The redundant range lowers its estimate regardless of statistics.
    """
    return f"{row}.asset_id = {asset_id} AND {row}.asset_id BETWEEN {asset_id} AND {asset_id}"
