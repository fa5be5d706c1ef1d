"""Background tasks that make large database changes in small chunks, one transaction per chunk.

The tasks interrupt jobs when a blackout window begins, apply bulk operations to jobs, update which assets
belong to each project, and emit the events of finished runs. Any number of processes can run the tasks at
once.
"""

import asyncio
from datetime import timedelta
from functools import partial
from typing import Final

import structlog

from runlane.core import names
from runlane.core.backoff import pause
from runlane.db.connection import Pool
from runlane.db.listener import run_on_notify
from runlane.inventory.projects import membership
from runlane.registry.jobs import preemption
from runlane.registry.runs import bulk
from runlane.registry.runs import events as run_events

log = structlog.get_logger(__name__)

BLACKOUT_POLL_INTERVAL: Final = timedelta(seconds=2)
SCAN_EVENTS_POLL_INTERVAL: Final = timedelta(seconds=1)
OPERATION_POLL_INTERVAL: Final = timedelta(seconds=10)
"""Polling picks up bulk operations that a crashed process left unfinished."""


async def run_blackouts(pool: Pool, stop: asyncio.Event) -> None:
    while not stop.is_set():
        if jobs := await interrupt_all(pool):
            log.info("jobs_interrupted", jobs=jobs)
        await pause(BLACKOUT_POLL_INTERVAL, stop)


async def interrupt_all(pool: Pool) -> int:
    """Requeue the running jobs that must stop because a blackout window has begun.

    Returns the number of jobs requeued.
    """
    async with pool.acquire() as conn:
        workspaces = await preemption.find_workspaces(conn)
    released = 0
    for workspace_id in workspaces:
        jobs = preemption.CHUNK_SIZE
        while jobs >= preemption.CHUNK_SIZE:
            async with pool.acquire() as conn, conn.transaction():
                jobs = await preemption.preempt_jobs(conn, workspace_id)
            released += jobs
    return released


async def run_operations(pool: Pool, stop: asyncio.Event) -> None:
    async def step() -> bool:
        if chunks := await advance_operations(pool, stop):
            log.info("bulk_operations_advanced", chunks=chunks)
        return False

    await run_on_notify(pool, names.OPERATIONS_CHANNEL, step, OPERATION_POLL_INTERVAL, stop)


async def advance_operations(pool: Pool, stop: asyncio.Event) -> int:
    """Carry out the pending bulk operations, such as cancelling many jobs, one chunk per transaction.

    Stops when no work is left or `stop` is set, and returns the number of chunks processed.
    """
    chunks = 0
    while not stop.is_set():
        async with pool.acquire() as conn, conn.transaction():
            if not await bulk.advance(conn):
                break
        chunks += 1
    return chunks


async def evaluate_projects(pool: Pool) -> bool:
    """Update which assets belong to a project.

    One call checks one chunk of assets for one project. Returns False if no project has assets left to check.
    """
    async with pool.acquire() as conn, conn.transaction():
        return await membership.evaluate_next_chunk(conn)


async def run_scan_events(pool: Pool, stop: asyncio.Event) -> None:
    step = partial(emit_scan_events, pool)
    await run_on_notify(pool, names.SCAN_EVENTS_CHANNEL, step, SCAN_EVENTS_POLL_INTERVAL, stop)


async def emit_scan_events(pool: Pool) -> bool:
    """Emit one batch of the events that announce that a run has finished scanning a target.

    Returns False if there was nothing to emit.
    """
    async with pool.acquire() as conn, conn.transaction():
        return await run_events.emit_scan_events(conn)
