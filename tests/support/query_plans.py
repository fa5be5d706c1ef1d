"""Inspect PostgreSQL query plans."""

from runlane.db.connection import Pool


async def plan(pool: Pool, sql: str, *args: object) -> str:
    """Return the EXPLAIN output of a statement with generic plans forced."""
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SET LOCAL plan_cache_mode = force_generic_plan")
        rows = await conn.fetch(f"EXPLAIN (COSTS OFF) {sql}", *args)
    return "\n".join(row[0] for row in rows)
