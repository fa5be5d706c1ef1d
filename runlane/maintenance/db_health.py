"""PostgreSQL diagnostics for the health checks: long transactions, server version and role privileges."""

from dataclasses import dataclass
from typing import Final

from runlane.core.names import WORKER_ROLE_PREFIX
from runlane.db import query
from runlane.db.connection import Connection

MINIMUM_POSTGRES: Final = 18
"""The first version with `uuidv7()` and `RETURNING old.*`."""

_OLDEST: Final = """
SELECT description, extract(epoch FROM clock_timestamp() - began)::float8 AS open_s
FROM (
  SELECT format('%s as %s, pid %s, %s', coalesce(nullif(application_name, ''), '?'), usename, pid, state)
           AS description, xact_start AS began
  FROM pg_stat_activity
  WHERE (datname = current_database() AND backend_type = 'client backend' OR backend_type = 'walsender')
    AND coalesce(backend_xid, backend_xmin) IS NOT NULL AND pid <> pg_backend_pid()
  UNION ALL
  SELECT format('prepared transaction %s of %s', gid, owner), prepared
  FROM pg_prepared_xacts
  WHERE database = current_database()
) AS transactions
WHERE began IS NOT NULL
ORDER BY began
LIMIT 1
"""


@dataclass(frozen=True, slots=True)
class OpenTransaction:
    """An open transaction. It prevents vacuum from removing rows that were deleted after it began."""

    description: str
    """The application, role and pid, or the name of a prepared transaction."""
    open_s: float


async def oldest_transaction(conn: Connection) -> OpenTransaction | None:
    """Return the oldest transaction that is open in another session, or None if there is none.

    Only transactions that are visible to this connection's role are considered.
    """
    return await query.fetch_optional(conn, _OLDEST, OpenTransaction)


async def can_see_all_transactions(conn: Connection) -> bool:
    """Return whether this role can see the transactions of other roles."""
    return bool(await conn.fetchval("SELECT pg_has_role(current_user, 'pg_read_all_stats', 'USAGE')"))


_DESCRIBE: Final = """
SELECT current_setting('server_version_num')::int / 10000, rolname, rolsuper OR rolbypassrls
FROM pg_roles WHERE rolname = current_user
"""


async def find_role_problem(conn: Connection, setting: str) -> str | None:
    """Return why this server or role does not suit a setting such as `database_api_url`, with a remedy."""
    ((major, role, bypasses_rls),) = await conn.fetch(_DESCRIBE)
    if major < MINIMUM_POSTGRES:
        return (
            f"The server is PostgreSQL {major}. Use version {MINIMUM_POSTGRES} or later. "
            "Runlane needs its uuidv7() and RETURNING old.*; see docs/operations/managed-services.md."
        )
    if setting == "database_api_url" and bypasses_rls:
        return "Its role bypasses the row-level security that separates workspaces. Use runlane_api."
    is_worker = role.startswith(WORKER_ROLE_PREFIX) and not bypasses_rls
    if setting == "database_worker_url" and not is_worker:
        return f"Its role {role} is not a worker's. Use the URL from `runlane admin credential create`."
    if setting == "database_direct_url" and is_worker:
        return None
    if setting in ("database_system_url", "database_direct_url") and not bypasses_rls:
        return "Its role lacks BYPASSRLS. Use runlane_system."
    return None


async def is_writable(conn: Connection) -> bool:
    return bool(await conn.fetchval("SELECT current_setting('transaction_read_only') = 'off'"))


async def probe_disk(conn: Connection) -> None:
    """Check that the database has free disk space by writing about 1 MB to a temporary table.

    Raises `asyncpg.DiskFullError` if it has none.
    """
    await conn.execute("SELECT runlane_probe_disk()")
