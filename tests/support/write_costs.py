"""The statements, rows and WAL that one database costs, as recorded by PostgreSQL itself.

Statements are counted in the server's log, and rows and bytes in its WAL. Other databases, vacuum, page
pruning and full-page images are left out, because they depend on timing.
"""

import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

from runlane.db.connection import Connection, Pool, open_connection
from runlane.local.embedded.supervisor import Stack

_LOGGED_STATEMENT: Final = re.compile(rb"LOG:  (?:statement|execute [^:]*): \s*(.{1,60})")

# A record that changes several blocks has one row per block.
_WAL_RECORDS: Final = """
SELECT DISTINCT ON (start_lsn) relfilenode, resource_manager, record_type, description,
  record_length - sum(block_fpi_length) OVER (PARTITION BY start_lsn) AS bytes
FROM pg_get_wal_block_info($1, pg_current_wal_flush_lsn(), false)
WHERE reldatabase = (SELECT oid FROM pg_database WHERE datname = $2)
  AND relfilenode >= 16384 -- Not a system catalog.
  AND xid <> 0 AND resource_manager <> 'XLOG' AND record_type NOT LIKE 'PRUNE%'
ORDER BY start_lsn, block_id
"""
_RELATIONS: Final = "SELECT relfilenode, relname FROM pg_class"


@dataclass(frozen=True, slots=True)
class WriteCosts:
    statements: Counter[str] = field(default_factory=Counter)
    """By the start of their text."""
    rows: Counter[str] = field(default_factory=Counter)
    """Inserted, updated and deleted, by table."""
    wal_bytes: Counter[str] = field(default_factory=Counter)
    """By table or index. Commit records belong to no database and are not included."""


@asynccontextmanager
async def record_write_costs(stack: Stack, pool: Pool) -> AsyncIterator[WriteCosts]:
    """Yield costs that are filled in after the block. They cover `pool` and sessions that the block opens."""
    costs, log = WriteCosts(), stack.log_path("postgres")
    name = await pool.fetchval("SELECT current_database()")
    assert stack.database_admin is not None
    async with open_connection(stack.database_admin, timeout_s=60) as admin:
        await admin.execute("CREATE EXTENSION IF NOT EXISTS pg_walinspect")
        await admin.execute(f"ALTER DATABASE {name} SET log_statement = 'all'")
        await admin.execute(f"ALTER DATABASE {name} SET log_parameter_max_length = 0")
        await pool.expire_connections()
        await admin.execute("CHECKPOINT")  # Postpones the next one, which would delete the WAL.
        start_lsn, log_size = await admin.fetchval("SELECT pg_current_wal_insert_lsn()"), log.stat().st_size
        yield costs
        costs.statements.update(
            text.decode() for text in _LOGGED_STATEMENT.findall(log.read_bytes()[log_size:])
        )
        await _read_wal(admin, start_lsn, name, dict(map(tuple, await pool.fetch(_RELATIONS))), costs)


async def _read_wal(
    admin: Connection, start_lsn: int, database: str, relations: dict[int, str], costs: WriteCosts
) -> None:
    await admin.execute("SELECT pg_logical_emit_message(false, '', '', flush => true)")
    for node, manager, record_type, description, size in await admin.fetch(_WAL_RECORDS, start_lsn, database):
        relation = relations.get(node, "dropped relation")
        costs.wal_bytes[relation] += size
        if record_type.startswith("MULTI_INSERT"):
            costs.rows[relation] += int(re.findall(r"ntuples: (\d+)", description)[0])
        elif manager == "Heap" and record_type.startswith(("INSERT", "UPDATE", "HOT_UPDATE", "DELETE")):
            costs.rows[relation] += 1
