"""Connection pools and workspace-scoped transactions. jsonb is read and written as Python objects."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast
from uuid import UUID

import asyncpg
import orjson

from runlane.core.errors import Unavailable
from runlane.db.errors import DRIVER_ERRORS, is_unavailable
from runlane.db.watchdog import Watchdog, WatchedConnection

if TYPE_CHECKING:
    Connection: TypeAlias = (
        asyncpg.Connection[asyncpg.Record] | asyncpg.pool.PoolConnectionProxy[asyncpg.Record]
    )
    Pool: TypeAlias = asyncpg.Pool[asyncpg.Record]
    Record: TypeAlias = asyncpg.Record
else:
    Connection = asyncpg.Connection
    Pool = asyncpg.Pool
    Record = asyncpg.Record


COMMAND_TIMEOUT_S: Final = 60.0
"""The time limit for one statement."""

CONNECT_TIMEOUT_S: Final = 10.0

ACQUIRE_TIMEOUT_S: Final = 10.0
"""How long an API request waits for a connection before it fails with 503."""

IDLE_IN_TRANSACTION_S: Final = 120
"""The server ends transactions that idle this long, because they block vacuum.

It must exceed the longest gap between two statements of a large merge.
"""


def session_settings(name: str) -> dict[str, str]:
    """Return the settings for every session. `name` appears in pg_stat_activity."""
    return {
        "application_name": name,
        "timezone": "UTC",
        "jit": "off",
        "idle_in_transaction_session_timeout": f"{IDLE_IN_TRANSACTION_S}s",
    }


def encode_json(value: object) -> str:
    """Encode a jsonb parameter. External values must first be cleaned of content that PostgreSQL rejects."""
    return orjson.dumps(value, option=orjson.OPT_NON_STR_KEYS).decode()


async def register_json_codecs(connection: "Connection") -> None:
    codec: dict[str, Any] = {"encoder": encode_json, "decoder": orjson.loads, "schema": "pg_catalog"}
    await connection.set_type_codec("jsonb", **codec)
    await connection.set_type_codec("json", **codec)


async def open_pool(
    url: str, *, size: int, name: str = "runlane", min_size: int = 2, planner: Mapping[str, str] | None = None
) -> "Pool":
    """Open a pool of up to `size` connections. `planner` holds extra settings for its sessions.

    Connections that turn read-only or are silently dropped are replaced; see `runlane.db.watchdog`.

    Raises:
        OSError, asyncpg.PostgresError: The first `min_size` connections could not be opened.
    """
    options: dict[str, Any] = {
        "connection_class": WatchedConnection,
        "timeout": CONNECT_TIMEOUT_S,
        "command_timeout": COMMAND_TIMEOUT_S,
        "server_settings": {**session_settings(name), **(planner or {})},
    }

    async def init(conn: "asyncpg.Connection[Record]") -> None:
        cast("WatchedConnection", conn).watchdog = watchdog
        watchdog.expire_if_read_only(conn)
        await register_json_codecs(conn)

    async def reset(conn: "asyncpg.Connection[Record]") -> None:
        # This replaces asyncpg's reset query, since no session state outlives a transaction.
        watchdog.expire_if_read_only(conn)

    pool: Pool = asyncpg.create_pool(
        url, min_size=min(min_size, size), max_size=size, init=init, reset=reset, **options
    )
    watchdog = Watchdog(lambda: asyncpg.connect(url, **options), pool.expire_connections)
    await pool
    return pool


@asynccontextmanager
async def workspace_transaction(pool: "Pool", workspace_id: UUID) -> AsyncIterator["Connection"]:
    """Open a transaction in which row-level security shows the API role only one workspace.

    Raises:
        Unavailable: The database is down or overloaded, or no connection became free in time.
    """
    try:
        async with pool.acquire(timeout=ACQUIRE_TIMEOUT_S) as conn, conn.transaction():
            await conn.execute("SELECT set_config('runlane.workspace', $1, true)", str(workspace_id))
            yield conn
    except DRIVER_ERRORS as error:
        if is_unavailable(error):
            raise Unavailable("The database is unavailable. Try again shortly.") from error
        raise
