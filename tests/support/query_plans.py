"""Inspect PostgreSQL query plans."""

from collections.abc import Iterator, Mapping
from typing import Any

from runlane.db import query
from runlane.db.connection import Connection, Pool


async def plan(pool: Pool, sql: str, *args: object, **params: object) -> str:
    """Return the EXPLAIN output of a statement with generic plans forced."""
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SET LOCAL plan_cache_mode = force_generic_plan")
        rows = await query.fetch_records(conn, f"EXPLAIN (COSTS OFF) {sql}", *args, **params)
    return "\n".join(row[0] for row in rows)


async def count_discarded_rows(db: Pool | Connection, sql: str, *args: object, **params: object) -> float:
    """Execute a statement, and return how many rows its filters and joins examined and rejected."""
    (explained,) = await db.fetchval(*query.to_sql(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", *args, **params))
    return sum(_discarded_rows(explained["Plan"]))


async def count_rows_read(
    db: Pool | Connection, table: str, sql: str, *args: object, **params: object
) -> float:
    """Execute a statement, and return how many rows its scans of one table returned."""
    (explained,) = await db.fetchval(*query.to_sql(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", *args, **params))
    scans = (node for node in _nodes(explained["Plan"]) if node.get("Relation Name") == table)
    return float(sum(node["Actual Rows"] * node["Actual Loops"] for node in scans))


def _nodes(node: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    yield node
    for child in node.get("Plans", ()):
        yield from _nodes(child)


def _discarded_rows(root: Mapping[str, Any]) -> Iterator[float]:
    for node in _nodes(root):
        yield from (value * node["Actual Loops"] for name, value in node.items() if "Rows Removed" in name)
