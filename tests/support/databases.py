"""Test databases: copied from a migrated template, then reset and reused while that is safe.

Copying and dropping a database costs more than most tests do. A database is therefore replaced only when a
test has changed its schema, privileges or planner statistics, or has stored a lot of data in it.
"""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from io import BytesIO
from typing import Any, Final, Self
from urllib.parse import urlsplit, urlunsplit
from uuid import uuid4

import asyncpg

from runlane.db.connection import SESSION_SETTINGS, Pool, open_pool, register_codecs
from runlane.db.errors import DRIVER_ERRORS
from runlane.local.embedded.selection import read_records
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import invariants
from tests.support.waiting import WAIT_S, until

MAX_REUSED_RELATION_BYTES: Final = 256 * 1024
"""Indexes do not shrink when rows are deleted, and their size affects query plans."""
API_POOLS: Final = ("runlane-api", "runlane-api-system")

_INVARIANTS: Final = [
    each for each in invariants.INVARIANTS if each.when is invariants.InvariantTiming.ALWAYS
]

# Objects with an OID below 16384 are built in.
_CATALOG_VERSION: Final = """
SELECT count(*), sum(hashxid(xmin)) FROM (
  SELECT xmin FROM pg_attribute WHERE attrelid >= 16384
  UNION ALL SELECT xmin FROM pg_constraint
  UNION ALL SELECT xmin FROM pg_trigger
  UNION ALL SELECT xmin FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT xmin FROM pg_policy
  UNION ALL SELECT xmin FROM pg_type WHERE oid >= 16384
  UNION ALL SELECT xmin FROM pg_sequence
  UNION ALL SELECT xmin FROM pg_namespace WHERE nspname !~ '^pg_(toast_)?temp_'
  UNION ALL SELECT xmin FROM pg_default_acl
  UNION ALL SELECT xmin FROM pg_statistic WHERE starelid >= 16384
  UNION ALL SELECT xmin FROM pg_db_role_setting
  UNION ALL SELECT xmin FROM pg_database WHERE datname = current_database()
) catalog_rows
"""
_RELATIONS_VERSION: Final = "SELECT count(*), sum(hashxid(xmin)) FROM pg_class"
"""Separate from the other catalogs, because a reset changes it."""
_TABLES: Final = """
SELECT relname, reltuples >= 0 AS is_analyzed, pg_relation_size(oid) AS bytes
FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind = 'r'
"""
_LARGEST_RELATION: Final = """
SELECT coalesce(max(pg_relation_size(oid)), 0)
FROM (SELECT unnest($1::text[]::regclass[]) AS oid
      UNION ALL SELECT indexrelid FROM pg_index WHERE indrelid = ANY($1::text[]::regclass[])) relations
"""
_WITH_PAGES: Final = "SELECT name FROM unnest($1::text[]) name WHERE pg_relation_size(name) > 0"
_LOCKED_RELATIONS: Final = """
SELECT array_agg(relation::regclass::text) FROM pg_locks WHERE pid = pg_backend_pid() AND relation IS NOT NULL
"""
_TERMINATE_SESSIONS: Final = """
SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid() AND pid <> ALL($1)
"""
_RESET_SESSION: Final = """
CLOSE ALL; UNLISTEN *; DISCARD PLANS; DISCARD TEMP; DISCARD SEQUENCES; RESET ROLE; RESET ALL;
SELECT pg_advisory_unlock_all(), pg_stat_force_next_flush();
"""
_RESET_SEQUENCES: Final = """
SELECT string_agg(format('SELECT setval(%L, %s, %L)', sequencename, coalesce(last_value, start_value),
                         last_value IS NOT NULL), ';')
FROM pg_sequences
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


async def run_postgres_tool(stack: Stack, name: str, *arguments: str, stdin: bytes = b"") -> str:
    """Run a client program of the embedded PostgreSQL, which must succeed, and return its output."""
    program = read_records(stack.folder)["postgres"].path.with_name(name)
    result = await asyncio.to_thread(subprocess.run, [program, *arguments], input=stdin, capture_output=True)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout.decode()


async def tune_for_tests(stack: Stack) -> None:
    """Turn off disk syncs, parallel workers and password stretching. Tests never kill the machine."""
    urls = stack.urls
    logins = [urlsplit(url) for url in (urls.database_owner, urls.database_api, urls.database_system)]
    await execute_as_admin(
        stack,
        "ALTER SYSTEM SET fsync = off",
        "ALTER SYSTEM SET full_page_writes = off",
        # Plans stay the same, but a scan of the outbox's empty partitions no longer forks two processes.
        "ALTER SYSTEM SET max_parallel_workers = 0",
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


@dataclass(slots=True)
class _KeptPool:
    pool: Pool
    options: Mapping[str, Any]
    """The arguments of `open_pool`."""
    pids: Sequence[int] = ()

    async def reset(self) -> bool:
        """Return the sessions to their initial state. Return False if the test has ended some of them."""
        settings = {**SESSION_SETTINGS, **self.options.get("planner", {})}
        if lock_timeout := self.options.get("lock_timeout"):
            settings["lock_timeout"] = lock_timeout
        reset = _RESET_SESSION + ";".join(f"SET {name} = '{value}'" for name, value in settings.items())
        self.pids = pids = []
        if self.pool.is_closing():
            return False
        await until(lambda: self.pool.get_idle_size() == self.pool.get_size(), poll_s=0.002)
        try:
            async with AsyncExitStack() as held:
                for _ in range(self.pool.get_size()):
                    conn = await held.enter_async_context(self.pool.acquire(timeout=WAIT_S))
                    await conn.execute(reset)
                    await register_codecs(conn)  # This also discards the prepared statements.
                    pids.append(conn.get_server_pid())
        except DRIVER_ERRORS:
            return False
        return len(pids) == self.pool.get_size() >= self.pool.get_min_size()


class DatabaseRecycler:
    """Lends a database in the template's state to one test at a time.

    After a test, the changed tables are emptied and the template's rows are copied back. Without
    `can_reset`, for a template with many rows, the database is reused only if no table has changed.
    """

    def __init__(self, stack: Stack, template: str, *, can_reset: bool = True) -> None:
        self._stack = stack
        self._template = template
        self._can_reset = can_reset
        self._name = ""
        self._is_clean = False
        self._conn: asyncpg.Connection[asyncpg.Record] | None = None
        self._pools: dict[str, _KeptPool] = {}
        self._earlier_tasks: set[asyncio.Task[object]] = set()
        self._catalog_version: asyncpg.Record | None = None
        self._relations_version: asyncpg.Record | None = None
        self._contents: dict[str, object] = {}
        self._seed_rows: dict[str, bytes] = {}
        self._reset_sequences = ""
        self._invariant_inputs: dict[invariants.Invariant, set[str]] = {}

    async def acquire(self, *, has_api: bool = False) -> Database:
        if not self._is_clean:
            await self.aclose()
            await self._copy_template()
        if not has_api and self._discard_pools(API_POOLS):
            await self._end_other_sessions()
        self._is_clean = False
        self._earlier_tasks = asyncio.all_tasks()
        return Database.named(self._stack, self._name)

    async def pool(self, planner: Mapping[str, str]) -> Pool:
        """Return a pool as runlane_system."""
        url = Database.named(self._stack, self._name).system
        return await self.lend_pool(url, size=8, name="test", planner=planner)

    async def lend_pool(self, url: str, *, name: str, **options: Any) -> Pool:
        """Like `open_pool`, but the sessions outlive the test, to keep their catalog caches."""
        options |= {"url": url, "name": name}
        if name not in self._pools or self._pools[name].options != options:
            self._discard_pools([name])
            self._pools[name] = _KeptPool(await open_pool(**options), options)
        return self._pools[name].pool

    async def release(self, *, check_invariants: bool = True) -> list[invariants.Violation]:
        """End the test's sessions and reset the database. Return the invariants that the test broke."""
        await self._reset_pools()
        await self._end_other_sessions()
        conn = await self._connection()
        if (
            await conn.fetchrow(_RELATIONS_VERSION) != self._relations_version
            or await conn.fetchrow(_CATALOG_VERSION) != self._catalog_version
        ):
            return await invariants.check(conn, None, at_rest=False) if check_invariants else []
        tables = await conn.fetch(_TABLES)
        contents = await self._read_contents(_names_with_pages(tables) & self._contents.keys())
        changed = {
            name
            for name, is_analyzed, size in tables
            if contents.get(name, size or None) != self._contents.get(name)
            or (is_analyzed and self._can_reset)
        }
        violations = await self._check_invariants(changed) if check_invariants and changed else []
        self._is_clean = not changed or (self._can_reset and await self._reset(sorted(changed)))
        await conn.execute(f"{self._reset_sequences}; SELECT pg_stat_force_next_flush()")
        await conn.execute("SELECT pg_stat_reset()")
        return violations

    async def aclose(self) -> None:
        self._discard_pools(list(self._pools))
        if self._conn is not None:
            await self._conn.close()
            await execute_as_admin(self._stack, f"DROP DATABASE IF EXISTS {self._name} WITH (FORCE)")

    def _discard_pools(self, names: Iterable[str]) -> bool:
        """Return whether there were any."""
        discarded = [self._pools.pop(name) for name in names if name in self._pools]
        for each in discarded:
            each.pool.terminate()
        return bool(discarded)

    async def _reset_pools(self) -> None:
        self._discard_pools([name for name, each in self._pools.items() if not await each.reset()])
        if asyncio.all_tasks() - self._earlier_tasks - {asyncio.current_task()}:
            # A task that the test left running must not reach the next test's data.
            self._discard_pools(list(self._pools))

    async def _end_other_sessions(self) -> None:
        conn = await self._connection()
        kept = [pid for each in self._pools.values() for pid in each.pids]
        await until(lambda: conn.fetchval(_TERMINATE_SESSIONS, kept), poll_s=0.002)

    async def _connection(self) -> asyncpg.Connection[asyncpg.Record]:
        """Return a superuser session without triggers. It stays open to keep its caches warm."""
        if self._conn is None or self._conn.is_closed():
            assert self._stack.database_admin is not None
            self._conn = await asyncpg.connect(
                database_url(self._stack.database_admin, self._name),
                server_settings={"session_replication_role": "replica", "jit": "off"},
            )
        return self._conn

    async def _copy_template(self) -> None:
        self._name = await _copy_database(self._stack, self._template)
        conn = await self._connection()
        self._reset_sequences = await conn.fetchval(_RESET_SEQUENCES)
        self._contents = await self._read_contents(_names_with_pages(await conn.fetch(_TABLES)))
        if self._can_reset and not self._seed_rows:
            for name in self._contents:
                await conn.copy_from_table(name, output=(rows := BytesIO()))
                self._seed_rows[name] = rows.getvalue()
        self._catalog_version = await conn.fetchrow(_CATALOG_VERSION)
        self._relations_version = await conn.fetchrow(_RELATIONS_VERSION)

    async def _read_contents(self, tables: Iterable[str]) -> dict[str, object]:
        """Return the size and a checksum of the row versions of each table."""
        checksums = " UNION ALL ".join(
            f"SELECT '{name}', pg_relation_size('{name}'), count(*), sum(hashxid(xmin)) FROM {name}"  # noqa: S608
            for name in sorted(tables)
        )
        return {name: rest for name, *rest in await (await self._connection()).fetch(checksums)}

    async def _check_invariants(self, changed: set[str]) -> list[invariants.Violation]:
        """Check the invariants that read a `changed` table. The others see only the template's rows."""
        conn = await self._connection()
        violations = []
        for invariant in _INVARIANTS:
            if invariant not in self._invariant_inputs:
                async with conn.transaction():
                    violations += await invariants._check_one(conn, invariant)
                    self._invariant_inputs[invariant] = set(await conn.fetchval(_LOCKED_RELATIONS))
            elif self._invariant_inputs[invariant] & changed:
                violations += await invariants._check_one(conn, invariant)
        return violations

    async def _reset(self, tables: Sequence[str]) -> bool:
        """Return the tables to the template's state. Return whether that was possible."""
        conn = await self._connection()
        if await conn.fetchval(_LARGEST_RELATION, tables) > MAX_REUSED_RELATION_BYTES:
            return False
        # TRUNCATE would recreate hundreds of files.
        await conn.execute(";".join(f"DELETE FROM {name}" for name in tables))  # noqa: S608
        await conn.execute(f"VACUUM (SKIP_DATABASE_STATS, PROCESS_TOAST false) {', '.join(tables)}")
        # VACUUM cannot truncate a table that autovacuum uses, and its size would affect query plans.
        if await conn.fetch(_WITH_PAGES, tables):
            return False
        # The planner treats a table that is known to be empty differently from a new one.
        await conn.execute(_CLEAR_STATISTICS, tables)
        if seeded := self._seed_rows.keys() & tables:
            for name in seeded:
                await conn.copy_to_table(name, source=BytesIO(self._seed_rows[name]))
            self._contents |= await self._read_contents(seeded)
        self._relations_version = await conn.fetchrow(_RELATIONS_VERSION)
        return True


def _names_with_pages(tables: Sequence[asyncpg.Record]) -> set[str]:
    """Return the tables that may have rows."""
    return {name for name, _, size in tables if size}


async def _copy_database(stack: Stack, template: str) -> str:
    name = f"t_{uuid4().hex[:12]}"
    await execute_as_admin(
        stack, f"CREATE DATABASE {name} TEMPLATE {template} OWNER runlane STRATEGY FILE_COPY"
    )
    return name


async def open_loader(stack: Stack, database: Database) -> Pool:
    """Open a pool for fast bulk inserts. It skips foreign key checks and triggers."""
    assert stack.database_admin is not None
    url = database_url(stack.database_admin, urlsplit(database.owner).path.removeprefix("/"))
    return await open_pool(url, size=1, name="loader", planner={"session_replication_role": "replica"})


@asynccontextmanager
async def populated_recycler(
    stack: Stack, template: str, populate: Callable[[Pool], Awaitable[object]]
) -> AsyncIterator[DatabaseRecycler]:
    """Yield a recycler whose databases contain the rows that `populate` inserts with a loader pool.

    Use it in a module's own `database_recycler` fixture, so that large tables are filled only once.
    """
    name = await _copy_database(stack, template)
    async with await open_loader(stack, Database.named(stack, name)) as loader:
        await populate(loader)
        # Without activity counters, autovacuum leaves the planner statistics as they are.
        await loader.execute("SELECT pg_stat_force_next_flush()")
        await loader.execute("SELECT pg_stat_reset()")
    async with aclosing(DatabaseRecycler(stack, name, can_reset=False)) as recycler:
        yield recycler
    await execute_as_admin(stack, f"DROP DATABASE {name} WITH (FORCE)")
