"""Background tasks that work through database backlogs, one short transaction per chunk.

They cover blackout interruptions, bulk operations, project membership and target scan events. Any number of
processes can run them concurrently.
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
POLL: Final = timedelta(seconds=10)
"""Polling picks up bulk operations that a crashed process left unfinished."""


async def run_blackouts(pool: Pool, stop: asyncio.Event) -> None:
    while not stop.is_set():
        if jobs := await interrupt_all(pool):
            log.info("jobs_interrupted", jobs=jobs)
        await pause(LOOK, stop)


async def interrupt_all(pool: Pool) -> int:
    """Release the running jobs that an open, interrupting blackout window covers. Return their number."""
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


async def run_operations(pool: Pool, stop: asyncio.Event) -> None:
    async def step() -> bool:
        if chunks := await carry_on(pool, stop):
            log.info("bulk_operations_advanced", chunks=chunks)
        return False

    await run_on_notify(pool, names.OPERATIONS_CHANNEL, step, POLL, stop)


async def carry_on(pool: Pool, stop: asyncio.Event) -> int:
    """Process open bulk operations until none is available, and return the number of chunks."""
    chunks = 0
    while not stop.is_set():
        async with pool.acquire() as conn, conn.transaction():
            if not await bulk.advance(conn):
                break
        chunks += 1
    return chunks


async def evaluate(pool: Pool) -> bool:
    """Evaluate one chunk of assets against a project's rules. Return False if no project is due."""
    async with pool.acquire() as conn, conn.transaction():
        return await membership.evaluate_next_chunk(conn)


async def tell(pool: Pool) -> bool:
    """Emit one chunk of per-target events for a finished run. Return False if none is pending."""
    async with pool.acquire() as conn, conn.transaction():
        return await run_events.emit_scan_events(conn)
