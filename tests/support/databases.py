"""Test databases: copied from a migrated template, then reset and reused while that is safe.

Copying and dropping a database costs more than most tests do. A database is therefore replaced only when a
test has changed its schema, privileges or planner statistics, or has stored a lot of data in it.
"""

from dataclasses import dataclass
from io import BytesIO
from typing import Final, Self
from urllib.parse import urlsplit, urlunsplit
from uuid import uuid4

import asyncpg

from runlane.embedded.supervisor import Stack
from runlane.maintenance import invariants
from tests.support.waiting import until

MAX_REUSED_RELATION_BYTES: Final = 256 * 1024
"""Indexes do not shrink when rows are deleted, and their size affects query plans."""

_CATALOG_VERSION: Final = """
SELECT count(*), sum(xmin::text::bigint) FROM (
  SELECT xmin FROM pg_class
  UNION ALL SELECT xmin FROM pg_attribute
  UNION ALL SELECT xmin FROM pg_constraint
  UNION ALL SELECT xmin FROM pg_trigger
  UNION ALL SELECT xmin FROM pg_proc
  UNION ALL SELECT xmin FROM pg_policy
  UNION ALL SELECT xmin FROM pg_type
  UNION ALL SELECT xmin FROM pg_sequence
  UNION ALL SELECT xmin FROM pg_namespace
  UNION ALL SELECT xmin FROM pg_default_acl
  UNION ALL SELECT xmin FROM pg_statistic
  UNION ALL SELECT xmin FROM pg_db_role_setting
  UNION ALL SELECT xmin FROM pg_database WHERE datname = current_database()
) catalog_rows
"""
_USED_RELATIONS: Final = """
SELECT relname, relkind = 'r' AS is_table, bytes FROM pg_class, pg_relation_size(oid) bytes
WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'i') AND (bytes > 0 OR reltuples >= 0)
"""
_TERMINATE_SESSIONS: Final = """
SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()
"""
_SEQUENCES: Final = """
SELECT sequencename::text, coalesce(last_value, start_value), last_value IS NOT NULL FROM pg_sequences
"""
_CLEAR_STATISTICS: Final = "SELECT pg_clear_relation_stats('public', name) FROM unnest($1::text[]) name"


def database_url(url: str, name: str) -> str:
    """Replace the database name in a connection URL."""
    return urlunsplit(urlsplit(url)._replace(path=f"/{name}"))


async def execute_as_admin(stack: Stack, *statements: str) -> None:
    """Run statements as the superuser in the maintenance database."""
    conn = await asyncpg.connect(stack.database_admin)
    try:
        for statement in statements:
            await conn.execute(statement)
    finally:
        await conn.close()


async def tune_for_tests(stack: Stack) -> None:
    """Turn off disk syncs and password stretching. Tests kill servers, but never the machine."""
    urls = stack.urls
    logins = [urlsplit(url) for url in (urls.database_owner, urls.database_api, urls.database_system)]
    await execute_as_admin(
        stack,
        "ALTER SYSTEM SET fsync = off",
        "ALTER SYSTEM SET full_page_writes = off",
        "SELECT pg_reload_conf()",
        "SET scram_iterations = 1",
        *(f"ALTER ROLE {login.username} PASSWORD '{login.password}'" for login in logins),
    )


@dataclass(frozen=True, slots=True)
class Database:
    """Connection URLs of a test database, by role."""

    owner: str
    api: str
    system: str

    @classmethod
    def named(cls, stack: Stack, name: str) -> Self:
        urls = stack.urls
        return cls(
            owner=database_url(urls.database_owner, name),
            api=database_url(urls.database_api, name),
            system=database_url(urls.database_system, name),
        )


class DatabaseRecycler:
    """Lends a database in the template's state to one test at a time."""

    def __init__(self, stack: Stack, template: str) -> None:
        self._stack = stack
        self._template = template
        self._name = ""
        self._is_clean = False
        self._conn: asyncpg.Connection[asyncpg.Record] | None = None
        self._catalog_version: asyncpg.Record | None = None
        self._seed_rows: dict[str, bytes] = {}
        self._sequences: list[tuple[object, ...]] = []

    async def acquire(self) -> Database:
        if not self._is_clean:
            await self.aclose()
            await self._copy_template()
        self._is_clean = False
        return Database.named(self._stack, self._name)

    async def release(self) -> list[invariants.Violation]:
        """End the test's sessions and reset the database. Return the invariants that the test broke."""
        conn = await self._connection()
        await until(lambda: conn.fetchval(_TERMINATE_SESSIONS), poll_s=0.002)
        violations = await invariants.check(conn, None, at_rest=False)
        relations = await conn.fetch(_USED_RELATIONS)
        is_small = all(row["bytes"] <= MAX_REUSED_RELATION_BYTES for row in relations)
        if is_small and await conn.fetchrow(_CATALOG_VERSION) == self._catalog_version:
            await self._reset([row["relname"] for row in relations if row["is_table"]])
            self._is_clean = True
        return violations

    async def aclose(self) -> None:
        if self._conn is not None:
            await self._conn.close()
            await execute_as_admin(self._stack, f"DROP DATABASE IF EXISTS {self._name} WITH (FORCE)")

    async def _connection(self) -> "asyncpg.Connection[asyncpg.Record]":
        """Return a superuser session without triggers. It stays open to keep its caches warm."""
        if self._conn is None or self._conn.is_closed():
            assert self._stack.database_admin is not None
            self._conn = await asyncpg.connect(
                database_url(self._stack.database_admin, self._name),
                server_settings={"session_replication_role": "replica", "jit": "off"},
            )
        return self._conn

    async def _copy_template(self) -> None:
        self._name = f"t_{uuid4().hex[:12]}"
        await execute_as_admin(
            self._stack,
            f"CREATE DATABASE {self._name} TEMPLATE {self._template} OWNER runlane STRATEGY FILE_COPY",
        )
        conn = await self._connection()
        for row in await conn.fetch(_USED_RELATIONS):
            if row["is_table"]:
                rows = BytesIO()
                await conn.copy_from_table(row["relname"], output=rows)
                self._seed_rows[row["relname"]] = rows.getvalue()
        self._sequences = [tuple(row) for row in await conn.fetch(_SEQUENCES)]
        self._catalog_version = await conn.fetchrow(_CATALOG_VERSION)

    async def _reset(self, tables: list[str]) -> None:
        conn = await self._connection()
        # TRUNCATE would cascade to nearly every table and recreate hundreds of files.
        await conn.execute(";".join(f"DELETE FROM {table}" for table in tables))  # noqa: S608
        await conn.execute(f"VACUUM (SKIP_DATABASE_STATS) {', '.join(tables)}")
        # The planner treats a table that is known to be empty differently from a new one.
        await conn.execute(_CLEAR_STATISTICS, tables)
        for table, rows in self._seed_rows.items():
            await conn.copy_to_table(table, source=BytesIO(rows))
        await conn.executemany("SELECT setval($1::text, $2, $3)", self._sequences)
        await conn.execute("SELECT pg_stat_force_next_flush()")
        await conn.execute("SELECT pg_stat_reset()")
        self._catalog_version = await conn.fetchrow(_CATALOG_VERSION)
