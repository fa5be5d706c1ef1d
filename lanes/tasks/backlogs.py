"""Looks for blackout windows that have opened and interrupt: what runs under one is given back.

Carries on operations on many jobs, chunk by chunk, until none is left; woken by notice.

Compares assets with projects whose rules have changed, portion by portion, and with all once an hour.

Tells how the scans of targets ended once their runs are closed, portion by portion.
"""

import asyncio
from datetime import timedelta
from typing import Final

import structlog

from lanes.tasks.runner import work_off
from runlane.core import names
from runlane.core.backoff import pause
from runlane.db.connection import Pool, open_pool
from runlane.db.listener import run_on_notify
from runlane.projects import membership
from runlane.registry.jobs import preemption
from runlane.registry.runs import bulk
from runlane.registry.runs import events as run_events
from runlane.settings import Settings

log = structlog.get_logger(__name__)

LOOK: Final = timedelta(seconds=2)
"""How often. No job is looked at while no window is open, and then only what is in flight."""


async def run_blackouts(settings: Settings, stop: asyncio.Event) -> None:
    """Interrupts until `stop` is set. Several may do so: each job is given back once.

    Raises:
        OSError, asyncpg.PostgresError: the database is away, or a deadlock; the supervisor starts it again.
    """
    pool = await open_pool(settings.database_system_url, size=1, name="runlane-blackouts")
    try:
        while not stop.is_set():
            if jobs := await interrupt_all(pool):
                log.info("jobs_interrupted", jobs=jobs)
            await pause(LOOK, stop)
    finally:
        await pool.close()


async def interrupt_all(pool: Pool) -> int:
    """Gives back what runs under windows that are open and interrupt; answers how many jobs."""
    async with pool.acquire() as conn:
        workspaces = await preemption.find_workspaces(conn)
    given_back = 0
    for workspace_id in workspaces:
        jobs = preemption.CHUNK_SIZE
        while jobs >= preemption.CHUNK_SIZE:
            async with pool.acquire() as conn, conn.transaction():
                jobs = await preemption.preempt_jobs(conn, workspace_id)
            given_back += jobs
    return given_back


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


async def run_target_scans(settings: Settings, stop: asyncio.Event) -> None:
    """Tells until `stop` is set. Several may do so: each has a run of its own.

    Raises:
        OSError, asyncpg.PostgresError: the database is away; the supervisor starts it again.
    """
    await work_off(settings, "runlane-target-scans", tell, stop)


async def tell(pool: Pool) -> bool:
    """Tells of one portion; False when no run waits."""
    async with pool.acquire() as conn, conn.transaction():
        return await run_events.emit_scan_events(conn)
