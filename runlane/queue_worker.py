"""Entry point of the queue worker, which claims work items and runs their handlers."""

import asyncio
import socket
from datetime import timedelta
from functools import partial
from typing import Final
from uuid import uuid4

import structlog
from temporalio.service import RPCError
from temporalio.worker import Worker

from activities.work import WorkActivities
from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.core.tasks import run_supervised
from runlane.settings import Settings
from runlane.work.claims import PLANNER_SETTINGS
from runlane.work.functions import WorkerFunctions
from runlane.work.kinds import ClaimLane
from runlane.work.registry import load_registry
from runlane.work.runner.executor import ExecutorConfig, LaneWatcher, WorkerSlots, WorkExecutor
from runlane.worker import SHUTDOWN_GRACE, connect_database, connect_temporal
from workflows.starters import request_poll

log = structlog.get_logger(__name__)

CALL_TIMEOUT_S: Final = 10.0

MAX_CONCURRENT_POLLS: Final = 2 * len(ClaimLane)
"""Two polls per lane: the current one, and one that Temporal has abandoned but that is still finishing."""


def build_functions(settings: Settings) -> WorkerFunctions:
    """Return the functions and writers that the built-in handlers use."""
    return WorkerFunctions()


async def run_queue_worker(settings: Settings, stop: asyncio.Event) -> None:
    """Process work items until `stop` is set, then drain.

    Raises:
        Invalid: A handler package (`kind.package`) or the slot settings (`work.slots`) are invalid.
        Unavailable: A handler process failed to start (`work.child`).
    """
    registry = load_registry()
    slots = WorkerSlots.with_defaults(settings.work_slots, settings.work_extraction_slots)
    if not registry.leases:
        log.warning("no_work_handlers", reason="No installed package provides a handler for any work kind.")
        await stop.wait()
        return
    client = await connect_temporal(settings)
    pool = await connect_database(settings, "runlane-work", PLANNER_SETTINGS)
    function_pool = await connect_database(settings, "runlane-work-functions")
    incarnation = f"{socket.gethostname()[:60]}.{uuid4().hex[:12]}"
    config = ExecutorConfig(
        incarnation,
        registry,
        slots,
        registry.leases,
        settings.work_limits,
        functions=build_functions(settings),
        function_pool=function_pool,
        memory_limit_mb=settings.work_memory_limit_mb,
    )
    queue = names.work_queue(incarnation)

    async def start_poll(lane: str) -> None:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await request_poll(client, lane, queue)
        except (RPCError, TimeoutError) as error:
            raise Unavailable("Temporal is unavailable.") from error

    try:
        async with WorkExecutor.open(pool, config) as executor:
            activities = WorkActivities(executor)
            worker = Worker(
                client,
                task_queue=queue,
                activities=[activities.poll],
                max_concurrent_activities=MAX_CONCURRENT_POLLS,
                graceful_shutdown_timeout=SHUTDOWN_GRACE,
            )
            watcher = LaneWatcher(pool, executor, start_poll, activities.is_polling)
            async with worker:
                log.info("worker_started", worker="work", slots=slots.total, kinds=len(registry.leases))
                watch_tasks = [
                    asyncio.create_task(run_supervised(f"watch_{lane}", partial(watcher.run, lane)))
                    for lane in ClaimLane
                ]
                await stop.wait()
                for task in watch_tasks:
                    task.cancel()
                await executor.drain(timedelta(seconds=settings.work_drain_timeout_s))
        log.info("worker_stopped", worker="work")
    finally:
        await function_pool.close()
        await pool.close()
