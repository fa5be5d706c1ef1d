"""Schema migration, and the startup check that the schema is recent enough.

The check accepts a schema that is newer than the code, which allows rolling upgrades. It rejects an older
schema, which may lack tables or columns that the code needs.
"""

import asyncio
import re
import threading
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import cache, partial
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Final

import asyncpg
import structlog

from runlane.core.backoff import Backoff, pause
from runlane.core.errors import Unavailable
from runlane.db.connection import Connection, open_connection
from runlane.db.errors import DRIVER_ERRORS
from runlane.maintenance.upgrade_check import require_upgradable

if TYPE_CHECKING:  # Every process checks the schema, but only migrations need Alembic.
    from alembic.config import Config

log = structlog.get_logger(__name__)

SCHEMA_BEHIND_CODE: Final = "schema.behind"

LOCK_TIMEOUT: Final = "5s"
"""A migration that waits for a lock blocks all queries behind it, so it gives up quickly."""

_MIN_RETRY_DELAY: Final = timedelta(milliseconds=200)
_MAX_RETRY_DELAY: Final = timedelta(seconds=2)
_REVISION: Final = re.compile(r"""^revision\b[^=]*=\s*["'](\w+)""", re.MULTILINE)
_DOWN_REVISION: Final = re.compile(r"""^down_revision\b[^=]*=\s*["'](\w+)""", re.MULTILINE)
_ALEMBIC_LOCK: Final = threading.Lock()
"""Alembic keeps the current connection in module globals, so concurrent upgrades would mix up databases."""


def _config(url: str) -> Config:
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", str(resources.files("migrations")))
    config.attributes["url"] = url
    return config


async def check_upgrade(url: str) -> None:
    """Raise the errors of `require_upgradable`. `url` must connect as the role that owns the schema."""
    async with open_connection(url) as conn:
        await require_upgradable(conn, await get_revision(conn), revisions())


async def upgrade(url: str) -> None:
    """Apply the missing migrations. `url` must connect as the role that owns the schema.

    Alembic runs in a thread, because the migrations start their own event loop.

    Raises:
        Conflict: As for `require_upgradable`. No migration has been applied.
    """
    from alembic import command

    await check_upgrade(url)

    def run() -> None:
        with _ALEMBIC_LOCK:
            command.upgrade(_config(url), "head")

    await asyncio.to_thread(run)


async def is_at_head(url: str) -> bool:
    """Return whether the database has all of this release's migrations, without importing Alembic.

    After a rollback it also has a newer release's, which Alembic would reject.
    """
    async with open_connection(url) as conn:
        return not is_behind(await get_revision(conn))


def read_member_views() -> str:
    """Return the script that recreates the views for members who are limited to projects."""
    return resources.files("migrations").joinpath("member_views.sql").read_text()


async def refresh_member_views(url: str) -> None:
    """Recreate the members' views, whose file can change without a migration, unless the schema is newer."""
    async with open_connection(url) as conn:
        if await get_revision(conn) == head():
            await conn.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'; {read_member_views()}")


@cache
def revisions() -> tuple[str, ...]:
    """Return the Alembic revisions of this release, newest first, without importing the migration files."""
    folder = Path(str(resources.files("migrations"))) / "versions"
    texts = [path.read_text() for path in folder.glob("*.py")]
    parents = {_first_match(_REVISION, text): _first_match(_DOWN_REVISION, text) for text in texts}
    (newest,) = parents.keys() - parents.values()
    chain = [newest]
    while earlier := parents[chain[-1]]:
        chain.append(earlier)
    return tuple(chain)


def head() -> str:
    """Return the newest Alembic revision of this release."""
    return revisions()[0]


def is_behind(revision: str | None) -> bool:
    """Return whether a schema lacks migrations. An unknown revision is assumed to be a newer release's."""
    return revision is None or revision in revisions()[1:]


async def get_revision(conn: Connection) -> str | None:
    """Return the database's revision, or None if it has never been migrated."""
    try:
        revision: str | None = await conn.fetchval("SELECT version_num FROM alembic_version")
    except asyncpg.UndefinedTableError:
        return None
    return revision


async def require_current(conn: Connection) -> None:
    """Check that the database has all of this release's migrations.

    Raises:
        Unavailable: `schema.behind` if migrations are missing.
    """
    found = await get_revision(conn)
    if is_behind(found):
        detail = f"The schema revision is {found or 'missing'}, but {head()} is required."
        raise Unavailable(f"{detail} Run `runlane admin migrate`.", code=SCHEMA_BEHIND_CODE)


async def wait_for_schema(url: str, stop: asyncio.Event) -> bool:
    """Wait until the database is reachable and migrated. Return False if `stop` is set first."""
    return await retry_check(partial(_connect_and_check, url), stop)


async def retry_check(check: Callable[[], Awaitable[None]], stop: asyncio.Event) -> bool:
    """Retry a schema check until it passes, logging each failure. Return False if `stop` is set first."""
    backoff = Backoff(_MIN_RETRY_DELAY, _MAX_RETRY_DELAY)
    while not stop.is_set():
        try:
            await check()
        except Unavailable as error:
            log.warning("schema_behind", detail=error.detail)
        except DRIVER_ERRORS as error:
            log.warning("server_unavailable", server="postgresql", error=str(error)[:200])
        else:
            return True
        await pause(backoff.next(), stop)
    return False


async def _connect_and_check(url: str) -> None:
    async with open_connection(url) as conn:
        await require_current(conn)


def _first_match(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return match[1] if match else ""
