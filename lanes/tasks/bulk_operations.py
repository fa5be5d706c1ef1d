"""Carries on operations on many jobs, chunk by chunk, until none is left; woken by notice."""

import asyncio
from datetime import timedelta
from typing import Final

import structlog

from runlane.core import names
from runlane.db.connection import Pool, open_pool
from runlane.db.listener import run_on_notify
from runlane.registry.runs import bulk
from runlane.settings import Settings

log = structlog.get_logger(__name__)

POLL: Final = timedelta(seconds=10)
"""How often open operations are looked for when nobody calls: one whose carrier died is taken over."""


async def run_operations(settings: Settings, stop: asyncio.Event) -> None:
    """Carries operations on until `stop` is set.

    Raises:
        OSError, asyncpg.PostgresError: the database is away, or a deadlock; the supervisor starts it again.
    """
    pool = await open_pool(settings.database_system_url, size=2, name="runlane-operations")

    async def step() -> bool:
        if chunks := await carry_on(pool, stop):
            log.info("operations_carried_on", chunks=chunks)
        return False

    try:
        await run_on_notify(pool, names.OPERATIONS_CHANNEL, step, POLL, stop)
    finally:
        await pool.close()


async def carry_on(pool: Pool, stop: asyncio.Event) -> int:
    """Does chunks of open operations until none is left that nobody else holds; answers how many."""
    chunks = 0
    while not stop.is_set():
        async with pool.acquire() as conn, conn.transaction():
            if not await bulk.advance(conn):
                break
        chunks += 1
    return chunks
