"""Detection and replacement of database connections that are still open but no longer usable.

This happens in two ways. After a failover, the old primary keeps its sessions but rejects writes. Or a proxy
or firewall drops a connection silently, which looks like a slow statement to the client. To recognize the
second case, the watchdog opens a new connection and asks the server whether the statement is still running.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import asyncpg
import structlog

from runlane.db.errors import DRIVER_ERRORS

log = structlog.get_logger(__name__)

CHECK_AFTER_S: Final = 3.0
"""How long a statement may be unanswered before the first check."""

CONFIRM_AFTER_S: Final = 1.0
"""Time for a response that is already in transit to arrive."""

CLEANUP_TIMEOUT_S: Final = 3.0
"""The time limit for cancelling a statement or closing a connection."""

READ_ONLY_LIFETIME_S: Final = 1.0
"""Read-only connections serve reads for this long, so that not every request has to reconnect."""

# A pooler reports its own process ids ($2 then differs), so any busy session of the same name counts.
_IS_WORKING: Final = """
SELECT EXISTS (
  SELECT FROM pg_stat_activity
  WHERE (pid = $1 OR pg_backend_pid() <> $2) AND pid <> pg_backend_pid()
    AND application_name = current_setting('application_name')
    AND (wait_event = 'ClientRead' AND state_change < clock_timestamp() - make_interval(secs => $3))
      IS NOT TRUE)
"""

_END_SESSION: Final = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE pid = $1 AND pg_backend_pid() = $2 AND pid <> $2 AND usename = current_user
  AND application_name = current_setting('application_name')
"""

if TYPE_CHECKING:
    _Connection = asyncpg.Connection[asyncpg.Record]
else:
    _Connection = asyncpg.Connection


def is_read_only(conn: _Connection | asyncpg.pool.PoolConnectionProxy[asyncpg.Record]) -> bool:
    """Return whether the server last reported the session as read-only. This needs no round trip."""
    reported = conn.get_settings()
    return any(
        getattr(reported, name, "off") == "on" for name in ("in_hot_standby", "default_transaction_read_only")
    )


class Watchdog:
    """Detects and replaces the unusable connections of one pool.

    Args:
        connect: Opens a separate connection, which is used to check whether a slow statement is still
            running. It must use the same database role and application name as the pool.
        expire_pool: Replaces all of the pool's connections. It is called when one connection breaks, because
            the others are probably broken too.
    """

    def __init__(
        self, connect: Callable[[], Awaitable[_Connection]], expire_pool: Callable[[], Awaitable[None]]
    ) -> None:
        self._connect = connect
        self.expire_pool = expire_pool
        self._lock = asyncio.Lock()  # Many blocked statements must not cause many extra connections.
        self._expiry: asyncio.Task[None] | None = None

    def expire_if_read_only(self, conn: _Connection) -> None:
        """Schedule the replacement of all the pool's connections if `conn` has become read-only."""
        if is_read_only(conn) and (self._expiry is None or self._expiry.done()):
            self._expiry = asyncio.create_task(self._expire_later())

    async def _expire_later(self) -> None:
        await asyncio.sleep(READ_ONLY_LIFETIME_S)
        await self.expire_pool()

    async def watch(self, conn: WatchedConnection) -> None:
        """Check periodically that the server is still working on `conn`'s statement, and abort `conn` if not.

        The caller cancels this coroutine when the statement returns.
        """
        while True:
            if await self._is_dropped(conn):
                await asyncio.sleep(CONFIRM_AFTER_S)
                if await self._is_dropped(conn, end_session=True):
                    break
            await asyncio.sleep(2 * CHECK_AFTER_S)
        log.warning("database_connection_dropped")
        await self.expire_pool()
        conn.terminate()

    async def _is_dropped(self, conn: WatchedConnection, *, end_session: bool = False) -> bool:
        """Return whether `conn` was silently dropped while it was waiting for the result of a statement.

        This asks the server over a new connection. If the server is no longer running the statement, `conn`
        counts as dropped. If the server cannot be asked, the result is False.

        With `end_session`, the server session of a dropped connection is terminated to release its locks.
        """
        with suppress(*DRIVER_ERRORS):
            async with self._lock:
                if conn.is_closed() or conn.is_sending():
                    return False
                pid, probe = conn.get_server_pid(), await self._connect()
                try:
                    async with asyncio.timeout(CLEANUP_TIMEOUT_S), probe.transaction():
                        if await probe.fetchval(_IS_WORKING, pid, probe.get_server_pid(), CONFIRM_AFTER_S):
                            return False
                        if end_session:
                            await probe.execute(_END_SESSION, pid, probe.get_server_pid())
                        return True
                finally:
                    probe.terminate()
        return False


class WatchedConnection(_Connection):
    """An asyncpg connection that notices when the network silently drops it, and never hangs in cleanup.

    This class overrides two private methods, because asyncpg has no public hooks for statements or
    cancellations.
    """

    watchdog: Watchdog | None = None
    _transport: asyncio.WriteTransport

    def disable_statement_cache(self) -> None:
        """Stop caching prepared statements, which do not work behind a pooler such as PgBouncer.

        A prepared statement exists in only one server session, but a pooler may switch sessions between
        transactions.
        """
        self._stmt_cache_enabled = False

    def is_sending(self) -> bool:
        return self._transport.get_write_buffer_size() > 0

    async def execute(self, query: str, *args: object, **options: Any) -> str:
        statement = super().execute(query, *args, **options)
        return await (statement if args else self._watch(statement))  # With arguments, it uses `_do_execute`.

    async def _do_execute(self, *args: object, **options: object) -> object:
        return await self._watch(super()._do_execute(*args, **options))  # type: ignore[misc]

    async def _cancel(self, *args: object) -> None:
        # The rollback and the return to the pool both wait until the server confirms the cancellation.
        deadline = asyncio.get_running_loop().call_later(CLEANUP_TIMEOUT_S, self.terminate)
        try:
            await super()._cancel(*args)  # type: ignore[misc]
        finally:
            deadline.cancel()
        if self.is_closed() and self.watchdog is not None:
            await self.watchdog.expire_pool()

    async def close(self, **_options: object) -> None:
        with suppress(*DRIVER_ERRORS):  # asyncpg aborts the connection after any error.
            await super().close(timeout=CLEANUP_TIMEOUT_S)

    async def _watch[ResultT](self, statement: Coroutine[None, None, ResultT]) -> ResultT:
        if (watchdog := self.watchdog) is None:
            return await statement
        pending: asyncio.TimerHandle | asyncio.Task[None]

        def start_checks() -> None:
            nonlocal pending
            pending = asyncio.create_task(watchdog.watch(self))

        pending = asyncio.get_running_loop().call_later(CHECK_AFTER_S, start_checks)
        try:
            return await statement
        except asyncpg.ReadOnlySQLTransactionError:
            await watchdog.expire_pool()
            raise
        finally:
            pending.cancel()
