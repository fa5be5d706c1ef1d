"""Background tasks that make large database changes in small chunks, one transaction per chunk.

The tasks apply bulk operations to jobs, update which assets belong to each project, pass the jobs of task
steps through the work queue, and emit the events of finished runs. Any number of processes can run the tasks
at once.
"""

import asyncio
from datetime import timedelta
from functools import partial
from typing import Final

import structlog

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.db.connection import Pool
from runlane.db.listener import run_on_notify
from runlane.inventory.projects import membership
from runlane.registry.jobs import task_jobs
from runlane.registry.runs import bulk, cancel
from runlane.registry.runs import events as run_events

log = structlog.get_logger(__name__)

_ITEM_CANCELLED: Final = AuditContext(reason="Its work item was cancelled.")

SCAN_EVENTS_POLL_INTERVAL: Final = timedelta(seconds=1)
OPERATION_POLL_INTERVAL: Final = timedelta(seconds=10)
"""Polling picks up bulk operations that a crashed process left unfinished."""
TASK_POLL_INTERVALS: Final = (timedelta(milliseconds=100), timedelta(seconds=1))
"""While a task step is running: the interval after a change, and the longest that it grows to.

New jobs and the ends of their items are announced. Polling finds the rest, such as a start or a lost worker.
"""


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


async def run_task_steps(pool: Pool, stop: asyncio.Event) -> None:
    shortest, longest = TASK_POLL_INTERVALS
    interval = shortest

    async def step() -> bool | timedelta:
        nonlocal interval
        async with pool.acquire() as conn:
            if (steps := await task_jobs.find_steps(conn)) is None:
                return False
            for run_id, step_id in steps:
                async with conn.transaction():
                    for workspace_id, job_ids in (
                        await task_jobs.advance_step(conn, run_id, step_id)
                    ).items():
                        await cancel.cancel_jobs(conn, workspace_id, job_ids, _ITEM_CANCELLED)
        interval = shortest if steps else min(interval * 2, longest)
        return interval

    await run_on_notify(pool, names.TASK_STEPS_CHANNEL, step, OPERATION_POLL_INTERVAL, stop)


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
