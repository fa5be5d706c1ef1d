"""How a long-running process connects to PostgreSQL, and reports that connection in its readiness check."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from typing import Final

import asyncpg
import structlog

from runlane.core.backoff import Backoff, retry
from runlane.core.tasks import raise_if_cancelled
from runlane.db.connection import Pool, open_pool
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.maintenance.db_health import is_writable
from runlane.settings import Settings
from runlane.telemetry import health

log = structlog.get_logger(__name__)

MIN_RETRY_DELAY: Final = timedelta(milliseconds=100)
MAX_RETRY_DELAY: Final = timedelta(seconds=2)


async def connect_database(settings: Settings, name: str, planner: Mapping[str, str] | None = None) -> Pool:
    """Open a connection pool for the process's database role, retrying until it succeeds.

    `planner` holds PostgreSQL query planner settings to apply to each connection. If it is given, the pool
    connects to PostgreSQL directly, because a pooler such as PgBouncer would lose session settings.
    """
    url = settings.session_database_url if planner else settings.process_database_url
    connect = partial(
        open_pool, url, size=settings.database_pool_size, name=name, min_size=1, planner=planner
    )
    # `InternalClientError` means that none of several hosts is the primary, as during a failover.
    errors = (OSError, RuntimeError, asyncpg.PostgresError, asyncpg.InternalClientError)
    return await retry_forever("postgresql", connect, errors)


async def wait_out_outage[ResultT](step: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Repeat a step of a process's start until no temporary database error interrupts it."""
    return await retry_forever("postgresql", step, DRIVER_ERRORS, only_if=is_transient)


async def retry_forever[ResultT](
    server: str,
    step: Callable[[], Awaitable[ResultT]],
    errors: tuple[type[Exception], ...],
    *,
    only_if: Callable[[Exception], bool] = lambda _: True,
) -> ResultT:
    """Repeat a step until `server` is available, logging each failure."""

    def should_retry(error: Exception) -> bool:
        raise_if_cancelled(error)
        return only_if(error)

    def report(error: Exception, delay: timedelta) -> None:
        retry_s = round(delay.total_seconds(), 2)
        log.warning("server_unavailable", server=server, error=str(error)[:200], retry_s=retry_s)

    backoff = Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    return await retry(step, errors, backoff, only_if=should_retry, on_retry=report)


def monitor_database(pool: Pool) -> AbstractContextManager[None]:
    """Make this process's readiness check require that `pool` can write, until the `with` block ends."""

    async def check() -> list[str]:
        if pool.get_size() == pool.get_max_size() and not pool.get_idle_size():
            return []  # Busy. The watchdog closes connections that are dead.
        async with pool.acquire() as conn:
            return [] if await is_writable(conn) else ["postgresql.read_only"]

    return health.register_check("postgresql", check)
