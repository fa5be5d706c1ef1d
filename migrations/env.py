"""Alembic environment. Connects as the owner role, using `RUNLANE_DATABASE_URL`."""

import asyncio
import os
import re
from typing import Any

from alembic import context
from sqlalchemy import Connection, event
from sqlalchemy.ext.asyncio import create_async_engine

from migrations.sql import execute
from runlane.db.connection import connect_options
from runlane.db.tables import metadata
from runlane.maintenance.migrate import read_script
from runlane.maintenance.migration_locks import SESSION_NAME


def _url() -> str:
    return str(context.config.attributes.get("url") or os.environ["RUNLANE_DATABASE_URL"])


def _include_name(name: str | None, type_: str, _parents: object) -> bool:
    """Exclude outbox partitions, which are created and dropped at run time, from schema comparison."""
    return not (type_ == "table" and re.fullmatch(r"outbox_(default|\d{8})", name or ""))


def _is_autocommit(connection: Connection) -> bool:
    return connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT"


def _admit_all_rows(connection: Connection) -> None:
    """Let data changes reach every workspace. A pooler may give each transaction another session."""
    scope = "SESSION" if _is_autocommit(connection) else "LOCAL"
    connection.exec_driver_sql(f"SET {scope} runlane.migrating = 'on'")


def _drop_member_views(connection: Connection) -> None:
    """Let the transaction alter or drop columns that the views use."""
    if not _is_autocommit(connection):
        connection.exec_driver_sql("DROP VIEW IF EXISTS runlane_member.vulnerabilities CASCADE")


def _create_member_views(connection: Connection) -> None:
    """Restore the views before the transaction commits, so that no other session finds them missing."""
    if not _is_autocommit(connection):
        execute(read_script("member_views.sql"))


def _run(connection: Connection) -> None:
    context.configure(
        connection=connection,
        transaction_per_migration=True,
        version_table="schema_revision",
        target_metadata=metadata,
        include_name=_include_name,
        compare_server_default=True,
        autogenerate_plugins=["alembic.autogenerate.*", "~alembic.autogenerate.comments"],
    )
    if "destination_rev" in context.get_context().opts:  # Commands such as `alembic check` only read.
        driver: Any = connection.connection.dbapi_connection
        driver.run_async(lambda conn: conn.execute(read_script("revision_table.sql")))
        event.listen(connection, "begin", _admit_all_rows)
        event.listen(connection, "begin", _drop_member_views)
        event.listen(connection, "commit", _create_member_views)
    with context.begin_transaction():
        context.run_migrations()


async def _main() -> None:
    uncached = {"statement_cache_size": 0, "prepared_statement_cache_size": 0}  # For poolers.
    options = connect_options(_url(), SESSION_NAME) | uncached
    engine = create_async_engine("postgresql+asyncpg://", connect_args=options)
    try:
        async with engine.connect() as connection:
            await connection.run_sync(_run)
    finally:
        await engine.dispose()


asyncio.run(_main())
