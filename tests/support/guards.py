"""Helpers for testing one lock, condition or transaction at a time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import pytest

from runlane.bridge.bus import outbox
from runlane.bridge.bus.outbox_rows import NewRow
from runlane.db.connection import Connection, Pool
from tests.support.waiting import until

type Operation[T] = Callable[[Connection], Awaitable[T]]


class Crash(Exception):
    """An error that a test injects."""


@dataclass(frozen=True, slots=True)
class Race[T]:
    """The result of the second of two overlapping transactions, and whether it waited for the first."""

    result: T
    has_waited: bool


async def commit[T](pool: Pool, operation: Operation[T]) -> T:
    async with pool.acquire() as conn, conn.transaction():
        return await operation(conn)


def sql(statement: str) -> Operation[str]:
    return lambda conn: conn.execute(statement)


async def race[T](pool: Pool, first: Operation[Any], second: Operation[T]) -> Race[T]:
    """Run `second` while `first` is uncommitted. Commit `first` once `second` has ended or waits for it."""
    is_blocking = (
        "SELECT true FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    )
    async with pool.acquire() as conn, conn.transaction():
        await first(conn)
        task = asyncio.create_task(commit(pool, second))
        await until(lambda: task.done() or conn.fetchval(is_blocking))
        has_waited = not task.done()
    return Race(await task, has_waited)


@asynccontextmanager
async def supposing(pool: Pool, statement: str) -> AsyncIterator[Connection]:
    """Yield a transaction in which `statement` has run, and roll it back.

    The statement may create a state that the product never would, so that only one guard applies.
    """
    async with pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        try:
            await conn.execute(statement)
            yield conn
        finally:
            await transaction.rollback()


@asynccontextmanager
async def unchanged(db: Pool | Connection, *tables: str) -> AsyncIterator[None]:
    """Assert that the block leaves these tables as they were, and emits no event."""
    selects = [f"SELECT '{name}', t::text FROM {name} t" for name in (*tables, "outbox_batches")]  # noqa: S608
    statement = " UNION ALL ".join(selects) + " ORDER BY 1, 2"
    before = await db.fetch(statement)
    yield
    assert await db.fetch(statement) == before


@asynccontextmanager
async def crash_after_event(event_type: str) -> AsyncIterator[None]:
    """Raise `Crash` as soon as an event of this type is written. Fail if the block writes none."""
    insert = outbox._insert
    has_crashed = False

    async def insert_and_crash(conn: Connection, rows: Sequence[NewRow], announced_count: int | None) -> None:
        nonlocal has_crashed
        await insert(conn, rows, announced_count)
        if any(event_type in row.types for row in rows):
            has_crashed = True
            raise Crash

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(outbox, "_insert", insert_and_crash)
        try:
            yield
        except Exception:  # The product may have wrapped the crash in another error.
            if not has_crashed:
                raise
    assert has_crashed, f"No {event_type} event was written."


async def count_events(db: Pool | Connection, event_type: str) -> int:
    return int(await db.fetchval("SELECT count(*) FROM outbox WHERE type = $1", event_type))


async def list_subjects(db: Pool | Connection, event_type: str) -> list[tuple[UUID, UUID]]:
    """Return the workspace and the subject's ID of each event of a type, sorted. Events must be distinct."""
    rows = await db.fetch("SELECT workspace_id, subject, event_id FROM outbox WHERE type = $1", event_type)
    assert len({row["event_id"] for row in rows}) == len(rows)
    return sorted((row["workspace_id"], UUID(row["subject"].partition("/")[2])) for row in rows)


async def list_rows(db: Pool | Connection, source: str) -> list[tuple[UUID, UUID]]:
    """Like `list_subjects`, for the rows of a `FROM` clause."""
    rows = await db.fetch(f"SELECT workspace_id, id FROM {source} ORDER BY 1, 2")  # noqa: S608
    return [(row["workspace_id"], row["id"]) for row in rows]
