"""Entry point of the queue worker, which claims work items and runs their handlers."""

import asyncio
import socket
from contextlib import ExitStack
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
from runlane.core.tasks import run_supervised, unless_stopped
from runlane.db.connection import open_pool
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.knowledge import worker as knowledge
from runlane.settings import Settings
from runlane.work.claims import PLANNER_SETTINGS
from runlane.work.functions import WorkerFunctions
from runlane.work.registry import register_kinds
from runlane.work.runner.executor import ExecutorConfig, LaneWatcher, WorkerSlots, WorkExecutor
from runlane.work.runner.liveness import LOCK_FOLDER, hold_lock, watch_for_dead_workers
from runlane.work.runner.process import Program
from runlane.work.runner.programs import built_in_program, load_application
from runlane.worker import BUILD_ID, SHUTDOWN_GRACE, connect_database, connect_temporal, monitor_worker
from runlane_sdk.kinds import ClaimLane
from workflows.starters import request_poll

log = structlog.get_logger(__name__)

CALL_TIMEOUT_S: Final = 10.0

MAX_CONCURRENT_POLLS: Final = 2 * len(ClaimLane)
"""Two polls per lane: the current one, and one that Temporal has abandoned but that is still finishing."""


def build_functions(settings: Settings) -> WorkerFunctions:
    """Return the functions, such as database writes, that the queue worker runs on behalf of handlers."""
    functions = WorkerFunctions()
    policy = EgressPolicy.from_settings(settings.outbound_allowed_networks, settings.platform_urls)
    knowledge.register(functions, policy, settings.llm, settings.outbound_ca_file)
    return functions


async def register_application(settings: Settings) -> Program:
    """Load the application's handler modules (`work_apps`) and register their kinds of work item.

    From then on, the API accepts items of these kinds.

    Raises:
        Invalid: The modules cannot be loaded (`kind.application`).
    """
    modules = settings.work_apps.replace(",", " ").split()
    program = await load_application(
        modules, settings.work_app_dir, settings.work_python, settings.work_process_limits
    )
    async with await connect_database(settings, "runlane-work") as pool, pool.acquire() as conn:
        await register_kinds(conn, program.kinds)
    return program


async def run_queue_worker(settings: Settings, stop: asyncio.Event) -> None:
    """Process work items until `stop` is set, then give running handlers time to finish.

    Raises:
        Invalid: The application (`kind.application`) or the slot settings (`work.slots`) are invalid.
    """
    slots = WorkerSlots.with_defaults(settings.work_slots, settings.work_extraction_slots)
    programs = [built_in_program()]
    if settings.work_apps:
        programs.append(await unless_stopped(register_application(settings), stop))
    client = await unless_stopped(connect_temporal(settings), stop)
    pool = await unless_stopped(connect_database(settings, "runlane-work", PLANNER_SETTINGS), stop)
    function_pool = await open_pool(
        settings.database_system_url,
        size=min(slots.total, settings.database_worker_pool_size),
        name="runlane-work-functions",
        min_size=0,
    )
    host = socket.gethostname()[:60]
    incarnation = f"{host}.{uuid4().hex[:12]}"
    lock_folder, lock = settings.state_dir / LOCK_FOLDER / host, ExitStack()
    config = ExecutorConfig(
        incarnation,
        programs,
        slots,
        settings.work_limits,
        functions=build_functions(settings),
        function_pool=function_pool,
        process_limits=settings.work_process_limits,
        max_prefetch=settings.work_max_prefetch,
        lock_fd=lock.enter_context(hold_lock(lock_folder, incarnation)),
    )
    queue = names.work_queue(incarnation)

    async def start_poll(lane: str) -> None:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await request_poll(client, lane, queue)
        except (RPCError, TimeoutError) as error:
            raise Unavailable(
                "Temporal is unavailable. Check that the Temporal server is running."
            ) from error

    try:
        async with WorkExecutor.open(pool, config) as executor:
            activities = WorkActivities(executor)
            worker = Worker(
                client,
                task_queue=queue,
                activities=[activities.poll],
                max_concurrent_activities=MAX_CONCURRENT_POLLS,
                graceful_shutdown_timeout=SHUTDOWN_GRACE,
                build_id=BUILD_ID,
            )
            watcher = LaneWatcher(pool, executor, start_poll, activities.is_polling)
            async with worker:
                log.info("worker_started", worker="work", slots=slots.total, kinds=len(executor.kinds))
                watch_tasks = [
                    asyncio.create_task(run_supervised(f"watch_{lane}", partial(watcher.run, lane)))
                    for lane in ClaimLane
                ]
                recover = partial(watch_for_dead_workers, pool, lock_folder)
                watch_tasks.append(asyncio.create_task(run_supervised("dead_workers", recover)))
                with monitor_worker(worker, pool):
                    await stop.wait()
                for task in watch_tasks:
                    task.cancel()
                await executor.drain(timedelta(seconds=settings.work_drain_timeout_s))
        log.info("worker_stopped", worker="work")
    finally:
        lock.close()
        await function_pool.close()
        await pool.close()
