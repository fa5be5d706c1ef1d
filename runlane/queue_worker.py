"""Entry point of the queue worker, which claims work items and runs their handlers."""

import asyncio
import socket
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from uuid import uuid4

import structlog

from runlane.core.tasks import run_supervised, unless_stopped
from runlane.db.connection import open_pool
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.knowledge import worker as knowledge
from runlane.settings import Settings
from runlane.work.claims import PLANNER_SETTINGS
from runlane.work.functions import WorkerFunctions
from runlane.work.registry import register_kinds
from runlane.work.runner import client_functions
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots, WorkExecutor
from runlane.work.runner.liveness import LOCK_FOLDER, hold_lock, watch_for_dead_workers
from runlane.work.runner.process import Program
from runlane.work.runner.programs import built_in_program, load_application
from runlane.worker import connect_database, monitor_database
from runlane_sdk.kinds import ClaimLane

log = structlog.get_logger(__name__)


def build_functions(settings: Settings) -> WorkerFunctions:
    """Return the functions, such as database writes, that the queue worker runs on behalf of handlers."""
    functions = WorkerFunctions()
    client_functions.register(functions)
    policy = EgressPolicy.from_settings(
        settings.outbound_allowed_networks, settings.platform_urls, settings.outbound_proxy_hosts
    )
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
    recover = partial(watch_for_dead_workers, pool, lock_folder)
    try:
        async with WorkExecutor.open(pool, config) as executor:
            log.info("worker_started", worker="work", slots=slots.total, kinds=len(executor.kinds))
            loops = [asyncio.create_task(executor.claim_forever(lane)) for lane in ClaimLane]
            loops.append(asyncio.create_task(run_supervised("dead_workers", recover)))
            try:
                with monitor_database(pool):
                    await stop.wait()
            finally:
                for loop in loops:
                    loop.cancel()
            await executor.drain(timedelta(seconds=settings.work_drain_timeout_s))
        log.info("worker_stopped", worker="work")
    finally:
        lock.close()
        await function_pool.close()
        await pool.close()
