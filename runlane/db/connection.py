"""Connection pools and workspace-scoped transactions. jsonb is read and written as Python objects."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, cast
from uuid import UUID

import asyncpg
import orjson

from runlane.core.errors import Unavailable
from runlane.db.errors import DRIVER_ERRORS, is_unavailable
from runlane.db.urls import parse_url
from runlane.db.version import own_version
from runlane.db.watchdog import Watchdog, WatchedConnection

if TYPE_CHECKING:
    type Connection = asyncpg.Connection[asyncpg.Record] | asyncpg.pool.PoolConnectionProxy[asyncpg.Record]
    type Pool = asyncpg.Pool[asyncpg.Record]
    type Record = asyncpg.Record
else:
    Connection = asyncpg.Connection
    Pool = asyncpg.Pool
    Record = asyncpg.Record


COMMAND_TIMEOUT_S: Final = 60.0
"""The time limit for one statement."""

CONNECT_TIMEOUT_S: Final = 10.0

ACQUIRE_TIMEOUT_S: Final = 10.0
"""How long an API request waits for a connection before it fails with 503."""

LOCK_TIMEOUT: Final = "5s"
"""How long a statement of an API request waits for a lock."""

IDLE_IN_TRANSACTION_S: Final = 120
"""The server ends transactions that idle this long, because they block vacuum.

It must exceed the longest gap between two statements of a large merge.
"""


SESSION_SETTINGS: Final = {"jit": "off", "idle_in_transaction_session_timeout": f"{IDLE_IN_TRANSACTION_S}s"}
"""PostgreSQL settings of every session. Behind a pooler they come from the role; see `postgres-init.sql`."""

STALL_SETTINGS: Final = {"idle_in_transaction_session_timeout": "25s"}
"""Session settings that release the locks of a frozen process, so that another one can take over."""


_BEGIN_REQUEST: Final = (
    "SELECT set_config('runlane.workspace', $1, true), set_config('lock_timeout', $2, true)"
)
_SET_CONFIG: Final = "SELECT set_config(key, value, false) FROM unnest($1::text[], $2::text[]) s(key, value)"


def connect_options(url: str, name: str, timeout_s: float = CONNECT_TIMEOUT_S) -> dict[str, Any]:
    """Return the arguments of `asyncpg.connect` for a libpq URL.

    pg_stat_activity shows `name` and this process's version, which the database checks on each write.

    Raises:
        ValueError: The URL is invalid.
    """
    parsed = parse_url(url)
    return {
        "dsn": parsed.dsn,
        "timeout": parsed.connect_timeout_s or timeout_s,
        # PgBouncer rejects most other parameters at startup.
        "server_settings": {"application_name": f"{name} {own_version()}", "timezone": "UTC"},
    }


@asynccontextmanager
async def open_connection(
    url: str, name: str = "runlane", timeout_s: float = CONNECT_TIMEOUT_S, *, statement_timeout_s: float = 0
) -> AsyncIterator[Connection]:
    """Open one connection for a task. `timeout_s` limits connecting, and by default each statement."""
    options = connect_options(url, name, timeout_s)
    conn = await asyncpg.connect(
        **options, command_timeout=statement_timeout_s or timeout_s, statement_cache_size=0
    )
    try:
        yield conn
    finally:
        await conn.close(timeout=timeout_s)


async def is_behind_pooler(conn: Connection) -> bool:
    """Return whether the connection goes through a pooler such as PgBouncer.

    With a pooler, the process id reported when connecting differs from `pg_backend_pid()`.
    """
    # Without arguments, the statement is not prepared.
    return await conn.execute(f"SELECT WHERE pg_backend_pid() = {conn.get_server_pid():d}") == "SELECT 0"


def encode_json(value: object) -> str:
    """Encode a value as JSON text for a jsonb parameter.

    The caller must first remove content that PostgreSQL rejects, such as NUL characters, from untrusted
    values.
    """
    return orjson.dumps(value, option=orjson.OPT_NON_STR_KEYS).decode()


async def register_codecs(connection: Connection) -> None:
    """Configure a connection to convert between JSON and Python objects."""
    codec: dict[str, Any] = {"encoder": encode_json, "decoder": orjson.loads, "schema": "pg_catalog"}
    await connection.set_type_codec("jsonb", **codec)
    await connection.set_type_codec("json", **codec)


async def open_pool(
    url: str,
    *,
    size: int,
    name: str = "runlane",
    min_size: int = 2,
    planner: Mapping[str, str] | None = None,
    lock_timeout: str | None = None,
) -> Pool:
    """Open a pool of up to `size` connections.

    `planner` holds query planner settings to apply to each connection. Broken connections are replaced
    automatically; see `runlane.db.watchdog`. `lock_timeout`, such as `5s`, has no effect behind a pooler.

    The pool works behind PgBouncer in transaction mode, as long as `planner` is not set and no connection
    runs LISTEN.

    Raises:
        OSError, asyncpg.PostgresError: The first `min_size` connections could not be opened.
    """
    options: dict[str, Any] = {
        "connection_class": WatchedConnection,
        "command_timeout": COMMAND_TIMEOUT_S,
        "max_cacheable_statement_size": 0,  # No limit. The longest statements cost the most to plan.
        **connect_options(url, name),
    }
    settings = {**SESSION_SETTINGS, **(planner or {})}
    if lock_timeout:
        settings["lock_timeout"] = lock_timeout

    async def init(conn: asyncpg.Connection[Record]) -> None:
        watched = cast("WatchedConnection", conn)
        watched.watchdog = watchdog
        watchdog.expire_if_read_only(conn)
        if is_pooled := await is_behind_pooler(conn):
            watched.disable_statement_cache()
        if planner or not is_pooled:
            await conn.execute(_SET_CONFIG, list(settings), list(settings.values()))
        await register_codecs(conn)

    async def reset(conn: asyncpg.Connection[Record]) -> None:
        # This replaces asyncpg's reset query, since no session state outlives a transaction.
        watchdog.expire_if_read_only(conn)

    pool: Pool = asyncpg.create_pool(
        min_size=min(min_size, size), max_size=size, init=init, reset=reset, **options
    )
    watchdog = Watchdog(lambda: asyncpg.connect(**options, statement_cache_size=0), pool.expire_connections)
    await pool
    return pool


@asynccontextmanager
async def open_transaction(url: str, name: str) -> AsyncIterator[Connection]:
    """Connect for a single transaction, as a command does."""
    async with await open_pool(url, size=1, name=name) as pool, pool.acquire() as conn, conn.transaction():
        yield conn


@asynccontextmanager
async def workspace_transaction(pool: Pool, workspace_id: UUID) -> AsyncIterator[Connection]:
    """Open a transaction that can see only one workspace's rows.

    Row-level security enforces this, provided that the pool connects as the API's database role.

    Raises:
        Unavailable: The database is down or overloaded, or no connection became free in time.
        asyncpg.LockNotAvailableError: A statement waited `LOCK_TIMEOUT` for a lock.
    """
    try:
        async with pool.acquire(timeout=ACQUIRE_TIMEOUT_S) as conn, conn.transaction():
            await conn.execute(_BEGIN_REQUEST, str(workspace_id), LOCK_TIMEOUT)
            yield conn
    except DRIVER_ERRORS as error:
        if is_unavailable(error) and not isinstance(error, asyncpg.LockNotAvailableError):
            raise Unavailable("The database is unavailable. Try again shortly.") from error
        raise
