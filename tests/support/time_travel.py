"""Simulated passage of time: stored times move into the past, while the clock stays."""

from typing import Final

from runlane.db.connection import Pool

_TABLES: Final = """vulnerabilities finding_locations finding_activity
    run_observations assets asset_addresses ports asset_services technologies urls service_checks
    job_histories jobs"""

_ASSIGNMENTS: Final = """
SELECT string_agg(format('%1$I = %1$I - %2$s', column_name,
  CASE data_type WHEN 'date' THEN '$1::int' ELSE '$1::int * interval ''24 hours''' END), ', ')
FROM information_schema.columns
WHERE table_name = $1 AND data_type IN ('date', 'timestamp with time zone') AND is_generated = 'NEVER'
  AND column_name <> 'tls_not_after'
"""


async def pass_days(pool: Pool, days: int) -> None:
    """Make the inventory, findings and runs of all workspaces older. No run may be open."""
    async with pool.acquire() as conn, conn.transaction():
        for table in _TABLES.split():
            if assignments := await conn.fetchval(_ASSIGNMENTS, table):
                await conn.execute(f"UPDATE {table} SET {assignments}", days)  # noqa: S608
