"""Keeps other sessions, such as an application's that enqueue in a transaction, from blocking a migration."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

import asyncpg
import structlog

from runlane.core.errors import Conflict
from runlane.db.connection import Connection, open_connection

log = structlog.get_logger(__name__)

SESSION_NAME: Final = "runlane-migrate"
GRACE_S: Final = 30.0
"""How long another session's transaction may hold up a migration before it is rolled back."""
_POLL_S: Final = 0.2

# PostgreSQL itself interrupts autovacuum, which has no role.
_BLOCKERS: Final = """
SELECT waiter.pid AS waiter, blocker.pid, blocker.usename, blocker.application_name,
  (SELECT min(virtualtransaction) FROM pg_locks WHERE pid = blocker.pid) AS transaction
FROM pg_stat_activity waiter JOIN pg_stat_activity blocker ON blocker.pid = ANY (pg_blocking_pids(waiter.pid))
WHERE waiter.datname = current_database() AND waiter.usename = current_user
  AND waiter.wait_event_type = 'Lock' AND waiter.application_name ^@ $1 AND blocker.usename IS NOT NULL
"""


async def run_unblocked(url: str, migration: Coroutine[Any, Any, None]) -> None:
    """Run a migration, and end each session whose transaction holds it up for `GRACE_S`.

    Raises:
        Conflict: `upgrade.blocked` if the role of `url` may not end such a session.
    """
    task = asyncio.create_task(migration)
    try:
        async with open_connection(url, "runlane-migrate-locks") as conn:
            refusal = await _end_blockers(conn, task)
    except BaseException:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        raise
    try:
        await task
    except asyncpg.QueryCanceledError, asyncpg.AdminShutdownError:
        if refusal:
            raise Conflict(refusal, code="upgrade.blocked") from None
        raise


async def _end_blockers(conn: Connection, migration: asyncio.Task[None]) -> str | None:
    """Watch the migration until it ends. Return why it had to be cancelled, if it was."""
    clock = asyncio.get_running_loop().time
    blocking_since: dict[tuple[int, str], float] = {}
    refusal = None
    while not (await asyncio.wait([migration], timeout=_POLL_S))[0]:
        for row in await conn.fetch(_BLOCKERS, SESSION_NAME):
            if clock() - blocking_since.setdefault((row["pid"], row["transaction"]), clock()) < GRACE_S:
                continue
            session = f"{row['pid']} (role {row['usename']}, application {row['application_name']!r})"
            try:
                await conn.execute("SELECT pg_terminate_backend($1)", row["pid"])
                log.warning("blocking_session_ended", session=session)
            except asyncpg.InsufficientPrivilegeError:
                refusal = (
                    f"The session {session} has blocked the migration for {GRACE_S:g} s, and Runlane may not "
                    f"end it. Run `SELECT pg_terminate_backend({row['pid']})` as an administrator, and "
                    "migrate again."
                )
                await conn.execute("SELECT pg_cancel_backend($1)", row["waiter"])
    return refusal
