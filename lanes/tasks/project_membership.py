"""Compares assets with projects whose rules have changed, portion by portion, and with all once an hour."""

import asyncio

from lanes.tasks.runner import work_off
from runlane.db.connection import Pool
from runlane.projects import membership
from runlane.settings import Settings


async def run_evaluations(settings: Settings, stop: asyncio.Event) -> None:
    """Evaluates until `stop` is set. Several may do so: each has a project of its own.

    Raises:
        OSError, asyncpg.PostgresError: the database is away; the supervisor starts it again.
    """
    await work_off(settings, "runlane-projects", evaluate, stop)


async def evaluate(pool: Pool) -> bool:
    """Compares one portion; False when no project is due."""
    async with pool.acquire() as conn, conn.transaction():
        return await membership.evaluate_next_chunk(conn)
