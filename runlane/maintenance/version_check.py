"""The check with which every process starts: the database must belong to the process's own version."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Final

import asyncpg
import structlog

from runlane.core.backoff import Backoff, Stopped, retry
from runlane.core.errors import Unavailable
from runlane.db.connection import Connection, open_connection
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.version import is_newer, own_version

log = structlog.get_logger(__name__)

SCHEMA_BEHIND_CODE: Final = "schema.behind"
SCHEMA_AHEAD_CODE: Final = "schema.ahead"

_MIN_RETRY_DELAY: Final = timedelta(milliseconds=200)
_MAX_RETRY_DELAY: Final = timedelta(seconds=2)


async def require_current(conn: Connection) -> None:
    """Check that the database belongs to this version.

    Raises:
        Unavailable: `schema.ahead` if it belongs to a later version, and otherwise `schema.behind`.
    """
    try:
        found: str | None = await conn.fetchval("SELECT runlane_version()")
    except asyncpg.UndefinedFunctionError:
        found = None
    if found and is_newer(found):
        raise Unavailable(describe_newer(found), code=SCHEMA_AHEAD_CODE)
    if found != own_version():
        detail = f"The database has not been migrated to Runlane {own_version()}."
        raise Unavailable(f"{detail} Run `runlane admin migrate`.", code=SCHEMA_BEHIND_CODE)


def describe_newer(version: str | None) -> str:
    owner = f"Runlane {version}" if version else "a later version of Runlane"
    return (
        f"The database belongs to {owner}, but this is {own_version()}. Install that version here or rebuild "
        "this image with it. To roll back, restore the backup."
    )


async def wait_for_schema(url: str, stop: asyncio.Event) -> bool:
    """Wait until the database is reachable and migrated. Return False if `stop` is set first."""
    return await retry_check(partial(_connect_and_check, url), stop)


async def retry_check(check: Callable[[], Awaitable[None]], stop: asyncio.Event) -> bool:
    """Retry a schema check until it passes, logging each failure. Return False if `stop` is set first."""
    backoff = Backoff(_MIN_RETRY_DELAY, _MAX_RETRY_DELAY)
    try:
        await retry(check, (Unavailable, *DRIVER_ERRORS), backoff, on_retry=_log_failure, stop=stop)
    except Stopped:
        return False
    return True


def _log_failure(error: Exception, _delay: timedelta) -> None:
    if isinstance(error, Unavailable):
        log.warning(error.code.replace(".", "_"), detail=error.detail)
    else:
        log.warning("server_unavailable", server="postgresql", error=str(error)[:200])


async def _connect_and_check(url: str) -> None:
    async with open_connection(url) as conn:
        await require_current(conn)
