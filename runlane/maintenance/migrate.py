"""The upgrade of a database from any earlier version to this one.

It has three parts, and an interrupted upgrade completes when it is repeated:

1. One transaction fences the database, so that no process can write. A refusal comes before that.
2. Each missing migration is applied.
3. One transaction hands the database to this version.
"""

import asyncio
import threading
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import TYPE_CHECKING, Final

import asyncpg
import structlog

from migrations import survey
from runlane.core.errors import Conflict, Unavailable
from runlane.db.connection import Connection, open_connection
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.db.tables import metadata
from runlane.db.version import is_newer, own_version
from runlane.maintenance.migration_locks import SESSION_NAME, run_unblocked
from runlane.maintenance.version_check import describe_newer

if TYPE_CHECKING:  # Every start of `runlane up` inspects the database, but only migrations need Alembic.
    from alembic.config import Config

log = structlog.get_logger(__name__)

ATTEMPT_WAIT_S: Final = 60.0
"""How long an upgrade waits for running attempts. A killed worker counts as online for half of it."""
_POLL_S: Final = 0.5
_STATEMENT_TIMEOUT_S: Final = 3_600.0
_ALEMBIC_LOCK: Final = threading.Lock()
"""Alembic keeps the current connection in module globals, so concurrent upgrades would mix up databases."""

_EXISTING_TABLES: Final = "SELECT name FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NOT NULL"
_TRIGGER: Final = """
CREATE OR REPLACE TRIGGER check_version BEFORE INSERT OR UPDATE OR DELETE ON {table}
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_check_version();
"""
_SET_VERSION: Final = """
CREATE OR REPLACE FUNCTION runlane_version() RETURNS text LANGUAGE sql STABLE RETURN '{version}'
"""
# The fence has stopped whatever was still online.
_FORGET_PROCESSES: Final = """
UPDATE work_kinds SET live_until = clock_timestamp() WHERE live_until > clock_timestamp();
UPDATE release_workers SET live_until = clock_timestamp() WHERE live_until > clock_timestamp();
DELETE FROM process_heartbeats
"""
_RECORD_UPGRADE: Final = "INSERT INTO upgrades (version) SELECT $1 WHERE EXISTS (SELECT FROM workspaces)"


@dataclass(frozen=True, slots=True)
class DatabaseState:
    """What `upgrade` would find."""

    is_current: bool
    is_empty: bool
    is_interrupted: bool
    """An upgrade has fenced it, so the version that it comes from can no longer run."""


def _config(url: str) -> Config:
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", str(resources.files("migrations")))
    config.attributes["url"] = url
    return config


@cache
def revisions() -> tuple[str, ...]:
    """Return the Alembic revisions of this version, newest first."""
    from alembic.script import ScriptDirectory

    return tuple(each.revision for each in ScriptDirectory.from_config(_config("")).walk_revisions())


def head() -> str:
    """Return the newest Alembic revision of this version."""
    return revisions()[0]


def read_script(name: str) -> str:
    """Return one of the SQL files in `migrations/` that belong to no revision."""
    return resources.files("migrations").joinpath(name).read_text()


async def inspect_database(conn: Connection) -> DatabaseState:
    """Find out whether a database needs an upgrade. It only reads.

    Raises:
        Conflict: `upgrade.roles` or `upgrade.newer`, if the upgrade would be refused.
    """
    if not await conn.fetchval("SELECT to_regrole('runlane_worker') IS NOT NULL"):
        detail = (
            "The database role runlane_worker is missing. The database was not changed. Run this version's "
            "postgres-init.sql as described in docs/operations/managed-services.md, and then migrate again."
        )
        raise Conflict(detail, code="upgrade.roles")
    is_fenced = await conn.fetchval("SELECT to_regproc('runlane_version') IS NOT NULL")
    version = await conn.fetchval("SELECT runlane_version()") if is_fenced else None
    if version and is_newer(version):
        raise Conflict(describe_newer(version), code="upgrade.newer")
    return DatabaseState(
        is_current=version == own_version(),
        is_empty=not await survey.is_installed(conn),
        is_interrupted=is_fenced and version is None,
    )


async def upgrade(url: str) -> None:
    """Bring a database to this version. `url` must connect as the role that owns the schema.

    Raises:
        Conflict: As for `inspect_database` and `run_unblocked`, or `upgrade.workers_running`.
        Unavailable: `upgrade.interrupted`.
    """
    async with _connect(url) as conn:
        state = await inspect_database(conn)
    if state.is_current:  # That file can change without a migration.
        async with _connect(url) as conn:
            await conn.execute(f"SET LOCAL lock_timeout = '5s'; {read_script('member_views.sql')}")
        return
    while True:
        try:
            await run_unblocked(url, _upgrade(url, state))
        except asyncpg.DeadlockDetectedError:  # With a session that still uses the database.
            log.warning("migration_repeated")
        except DRIVER_ERRORS as error:
            if not is_transient(error):
                raise
            detail = f"The migration was interrupted ({error}). Repeat it, and it continues where it stopped."
            raise Unavailable(detail, code="upgrade.interrupted") from error
        else:
            return


def _connect(url: str) -> AbstractAsyncContextManager[Connection]:
    return open_connection(url, SESSION_NAME, statement_timeout_s=_STATEMENT_TIMEOUT_S)


async def _upgrade(url: str, state: DatabaseState) -> None:
    async with _connect(url) as conn:
        await _fence(conn, has_workers=not (state.is_empty or state.is_interrupted))
    await asyncio.to_thread(_apply_migrations, url)  # They start their own event loop.
    async with _connect(url) as conn, conn.transaction():
        await conn.execute("SET LOCAL runlane.migrating = 'on'")
        await _guard_tables(conn)
        await conn.execute(read_script("member_views.sql"))
        await conn.execute(_FORGET_PROCESSES)
        await conn.execute(_RECORD_UPGRADE, own_version())
        await conn.execute(_SET_VERSION.format(version=own_version()))


async def _fence(conn: Connection, *, has_workers: bool) -> None:
    """Refuse all writes, once no attempt is running. Its worker could not store the result any more."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + ATTEMPT_WAIT_S
    while True:
        async with conn.transaction():
            await conn.execute("SET LOCAL runlane.migrating = 'on'")  # Otherwise the owner sees no rows.
            if not (busy := await _lock_out_claims(conn) if has_workers else []):
                await conn.execute(read_script("revision_table.sql"))
                revision = await conn.fetchval("SELECT version_num FROM schema_revision")
                if revision and revision not in revisions():
                    raise Conflict(describe_newer(None), code="upgrade.newer")
                await conn.execute(read_script("fence.sql"))
                await _guard_tables(conn)
                return
        if clock() > deadline:
            detail = (
                f"These queue workers are still running tasks: {', '.join(busy)}. The database was not "
                "changed. Stop them, and then migrate again."
            )
            raise Conflict(detail, code="upgrade.workers_running")
        await asyncio.sleep(_POLL_S)


async def _lock_out_claims(conn: Connection) -> list[str]:
    """Return the workers that are running attempts. If there are none, none can claim until the commit."""
    if busy := await survey.list_busy_workers(conn):
        return busy
    await conn.execute("LOCK work_items IN SHARE ROW EXCLUSIVE MODE")
    return await survey.list_busy_workers(conn)


async def _guard_tables(conn: Connection) -> None:
    if tables := await conn.fetch(_EXISTING_TABLES, sorted(metadata.tables)):
        await conn.execute("".join(_TRIGGER.format(table=name) for (name,) in tables))


def _apply_migrations(url: str) -> None:
    from alembic import command

    try:
        with _ALEMBIC_LOCK:
            command.upgrade(_config(url), "head")
    except Exception as error:  # noqa: BLE001  # SQLAlchemy wraps the driver's errors in unrelated classes.
        cause: BaseException | None = error
        while cause and not isinstance(cause, DRIVER_ERRORS):
            cause = cause.__context__
        raise cause or error from None
