"""Background tasks that make large database changes in small chunks, one transaction per chunk.

The tasks apply bulk operations, update which assets belong to each project, pass the jobs of task
steps through the work queue, and emit the events of finished runs. Any number of processes can run the tasks
at once.
"""

import asyncio
from datetime import timedelta
from functools import partial
from typing import Final
from uuid import UUID

import structlog

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.backoff import pause
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.listener import run_on_notify
from runlane.inventory.projects import membership
from runlane.registry.jobs import task_jobs
from runlane.registry.runs import bulk, cancel, operations
from runlane.registry.runs import events as run_events

log = structlog.get_logger(__name__)

POLL_INTERVAL: Final = timedelta(seconds=10)
"""New work is announced. Polling picks up what a crashed process left unfinished."""
PROJECTS_POLL: Final = timedelta(seconds=30)
SCAN_EVENTS_DELAY: Final = timedelta(milliseconds=250)
"""Keeps the start events of a run from delaying its first jobs."""
TASK_POLL_INTERVAL: Final = timedelta(milliseconds=500)
"""New jobs of task steps and the ends of their attempts are announced. Polling finds starts and warnings."""
CHANGED_STEP_DELAY: Final = timedelta(milliseconds=100)
"""A step that has just changed may have more jobs than one pass handles."""
LOCKED_STEP_DELAY: Final = timedelta(milliseconds=20)


async def run_operations(pool: Pool, stop: asyncio.Event) -> None:
    async def step() -> bool:
        if chunks := await advance_operations(pool, stop):
            log.info("bulk_operations_advanced", chunks=chunks)
        return False

    await run_on_notify(pool, names.OPERATIONS_CHANNEL, step, POLL_INTERVAL, stop)


async def advance_operations(pool: Pool, stop: asyncio.Event) -> int:
    """Carry out the pending bulk operations, such as cancelling many jobs, one chunk per transaction.

    Stops when no work is left or `stop` is set, and returns the number of chunks processed.
    """
    chunks = 0
    while not stop.is_set():
        before = chunks
        for advance in (bulk.advance, operations.advance):
            async with pool.acquire() as conn, conn.transaction():
                chunks += await advance(conn)
        if chunks == before:
            break
    return chunks


async def run_task_steps(pool: Pool, stop: asyncio.Event) -> None:
    clock, warnings_due = asyncio.get_running_loop().time, 0.0

    async def step() -> bool | timedelta:
        nonlocal warnings_due
        async with pool.acquire() as conn:
            if (steps := await task_jobs.find_steps(conn)) is None:
                return False
            is_complete = all([await _advance_task_step(conn, *each) for each in steps])
            if clock() >= warnings_due:
                warnings_due = clock() + TASK_POLL_INTERVAL.total_seconds()
                await task_jobs.update_warnings(conn)
        if not is_complete:
            return LOCKED_STEP_DELAY
        return CHANGED_STEP_DELAY if steps else TASK_POLL_INTERVAL

    await run_on_notify(pool, names.TASK_STEPS_CHANNEL, step, POLL_INTERVAL, stop)


async def _advance_task_step(conn: Connection, run_id: UUID, step_id: str) -> bool:
    """Return False if the step was locked."""
    async with parking.isolate(conn, task_jobs.LOOP, f"{run_id}/{step_id}") as outcome:
        cancelled = await task_jobs.advance_step(conn, run_id, step_id)
        for each in cancelled or ():
            await cancel.cancel_jobs(conn, each.workspace_id, each.job_ids, AuditContext(reason=each.reason))
    return outcome.is_parked or cancelled is not None


async def run_projects(pool: Pool, stop: asyncio.Event) -> None:
    await run_on_notify(pool, names.PROJECTS_CHANNEL, partial(evaluate_projects, pool), PROJECTS_POLL, stop)


async def evaluate_projects(pool: Pool) -> bool:
    """Update which assets belong to a project.

    One call checks one chunk of assets for one project. Returns False if no project has assets left to check.
    """
    async with pool.acquire() as conn, conn.transaction():
        return await membership.evaluate_next_chunk(conn)


async def run_scan_events(pool: Pool, stop: asyncio.Event) -> None:
    async def step() -> bool:
        await pause(SCAN_EVENTS_DELAY, stop)
        while await emit_scan_events(pool) and not stop.is_set():
            pass
        return False

    await run_on_notify(pool, names.SCAN_EVENTS_CHANNEL, step, POLL_INTERVAL, stop)


async def emit_scan_events(pool: Pool) -> bool:
    """Emit one batch of the events that announce that a run has finished scanning a target.

    Returns False if there was nothing to emit.
    """
    async with pool.acquire() as conn, conn.transaction():
        return await run_events.emit_scan_events(conn)
