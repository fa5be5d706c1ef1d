"""Entry point of the queue worker, which claims work items and runs their handlers."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Final
from uuid import UUID, uuid4

import structlog

from activities.sweeps import PageAction, PageFinder
from runlane.alerts.integrations.ticket_sync.sync import TicketSyncer
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.backoff import pause
from runlane.core.crypto import Keyring
from runlane.core.errors import Invalid, Refused, Unavailable
from runlane.core.tasks import run_supervised, unless_stopped
from runlane.db import parking
from runlane.db.connection import Connection, Pool, open_pool
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.inventory.lists import task_functions as inventory_functions
from runlane.inventory.scopes import resolve_scope
from runlane.inventory.sources.sync import SourceSyncer
from runlane.knowledge import worker as knowledge
from runlane.knowledge.feeds.loader import FeedLoader
from runlane.maintenance.model import SweepPart
from runlane.processes.temporal_workers import connect_database, monitor_database
from runlane.registry.automation.registrations import Registrar
from runlane.registry.runs import task_functions as run_functions
from runlane.settings import Settings
from runlane.work import applications, sweeps, triggers
from runlane.work.claims import PLANNER_SETTINGS, find_queues
from runlane.work.functions import WorkerFunctions
from runlane.work.kinds import AnyKind, ProcessLimits
from runlane.work.registry import load_kinds
from runlane.work.runner import client_functions
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots, WorkExecutor
from runlane.work.runner.liveness import LOCK_FOLDER, hold_lock, watch_for_dead_workers
from runlane.work.runner.process import Program
from runlane.work.runner.programs import built_in_program, load_application, read_modification_times
from runlane_sdk.kinds import ClaimLane

log = structlog.get_logger(__name__)

RELOAD_INTERVAL: Final = timedelta(seconds=1)
SWEEP_PAGE_SIZE: Final = 1_000

_HANDLER_PROCESSES: Final = parking.Loop("handler processes")


def build_functions(settings: Settings) -> WorkerFunctions:
    """Return the functions, such as database writes, that the queue worker runs on behalf of handlers."""
    functions = WorkerFunctions()
    for module in (client_functions, inventory_functions, run_functions):
        module.register(functions)
    policy = EgressPolicy.from_settings(
        settings.outbound_allowed_networks, settings.platform_urls, settings.outbound_proxy_hosts
    )
    knowledge.register(functions, policy, settings.llm, settings.outbound_ca_file)
    FeedLoader(settings.state_dir / "feed-downloads", policy, settings.outbound_ca_file).register(functions)
    keyring = Keyring.from_passphrases(settings.secret_key_texts)
    SourceSyncer(keyring, policy, settings.outbound_ca_file).register(functions)
    TicketSyncer(keyring, policy, settings.outbound_ca_file).register(functions)
    return functions


async def register_application(settings: Settings, python: str = "") -> Program:
    """Load the application's handler modules (`work_apps`) and register their tasks and workflows.

    From then on, the API accepts items of these kinds. For `python`, see `load_application`.

    Raises:
        Invalid: The modules cannot be loaded, or a name belongs to another application (`kind.application`).
    """
    modules, loader = settings.work_apps.replace(",", " ").split(), uuid4().hex
    limits = ProcessLimits(settings.work_memory_limit_mb)
    program = await load_application(modules, settings.work_app_dir, python, limits, settings.work_app_name)
    async with (
        await connect_database(settings, "runlane-work") as pool,
        pool.acquire() as conn,
        conn.transaction(),
    ):
        for kind in program.kinds:
            await check_scopes(conn, kind)
        await applications.register_kinds(
            conn, program.kinds, loader, program.modules, directory=program.directory
        )
        await applications.mark_stopped(conn, loader)
        if program.workflows:
            await _build_registrar(program, loader).check(conn)
    return program


async def check_scopes(conn: Connection, kind: AnyKind) -> None:
    """Raise `Invalid` (`kind.application`) if no workspace of a task has the names in its scopes."""
    for scope in (each.scope for each in triggers.list_filters(kind) if each.scope):
        problems = []
        for workspace_id in await triggers.find_workspaces(conn, kind, kind.workspace or "*"):
            try:
                await resolve_scope(conn, workspace_id, scope)
            except Refused as error:
                problems.append(error.detail)
            else:
                break
        else:
            problem = problems[0] if problems else "Its workspace does not exist."
            raise Invalid(f"Task {kind.name} has on= with {scope}. {problem}", code="kind.application")


async def run_queue_worker(
    settings: Settings,
    stop: asyncio.Event,
    *,
    python: str = "",
    queues: Sequence[str] = (),
    reload: bool = False,
) -> None:
    """Process work items until `stop` is set, then give running handlers time to finish.

    The keyword arguments are the options of `runlane worker queue`.

    Raises:
        Invalid: The application is invalid (`kind.application`).
    """
    slots = WorkerSlots.with_reservation(settings.work_slots)
    if queues and ClaimLane.EXTRACTION not in queues:
        slots = WorkerSlots(slots.total, extraction=0)
    versions = _load_versions(settings, stop, python, reload=reload)
    application = await unless_stopped(anext(versions), stop)
    while not stop.is_set():
        async with _serve(settings, application, slots, queues, stop):
            application = await anext(versions, None)


async def _load_versions(
    settings: Settings, stop: asyncio.Event, python: str, *, reload: bool
) -> AsyncIterator[Program | None]:
    """Yield the application, and with `reload` each edited version that loads, until `stop` is set."""
    if not (reload and settings.work_apps):
        yield await register_application(settings, python) if settings.work_apps else None
        await stop.wait()
        return
    read_times = partial(read_modification_times, settings.work_app_dir)
    times = await asyncio.to_thread(read_times)
    yield await register_application(settings, python)
    while not stop.is_set():
        previous, times = times, await asyncio.to_thread(read_times)
        if times != previous:
            try:
                yield await register_application(settings, python)
            except Invalid as error:
                log.warning("work_reload_failed", reason=error.detail)
            except DRIVER_ERRORS as error:
                log.warning("work_reload_failed", reason=parking.summarize_error(error))
                times = previous  # Try again.
        await pause(RELOAD_INTERVAL, stop)


async def _keep_registered(
    pool: Pool, executor: WorkExecutor, program: Program, queues: Sequence[str]
) -> None:
    while True:
        await pause(applications.HEARTBEAT_INTERVAL, executor.kinds_changed)
        executor.kinds_changed.clear()
        await _register(pool, executor, program, queues)


async def _register(pool: Pool, executor: WorkExecutor, program: Program, queues: Sequence[str]) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await applications.register_kinds(conn, program.kinds, executor.worker, program.modules, queues)
        executor.add_queues(await find_queues(conn))
        executor.adopt_limits(await load_kinds(conn, [kind.name for kind in program.kinds]))
        if error := executor.start_error:  # The worker looks alive, but takes none of these items.
            await parking.park(conn, _HANDLER_PROCESSES, executor.worker, Unavailable(error))
        else:
            await parking.unpark(conn, _HANDLER_PROCESSES, [executor.worker])


def _build_registrar(program: Program, worker: str) -> Registrar:
    return Registrar(worker, program.application, program.modules, program.workflows)


async def _keep_workflows_registered(pool: Pool, registrar: Registrar) -> None:
    while True:
        async with pool.acquire() as conn, conn.transaction():
            await registrar.renew(conn)
        await asyncio.sleep(applications.HEARTBEAT_INTERVAL.total_seconds())


async def _unregister_workflows(pool: Pool, registrar: Registrar) -> None:
    """Give a draining worker's version no more runs."""
    with suppress(*DRIVER_ERRORS):  # The registration then expires instead.
        async with asyncio.timeout(3), pool.acquire() as conn, conn.transaction():
            await registrar.stop(conn)


async def _sweep_forever(pool: Pool, aging_interval_s: int) -> None:
    """Do the work queue's sweeps after each full minute, as Temporal would. All are safe to run twice."""
    paged: dict[SweepPart, tuple[PageFinder, PageAction[UUID]]] = {
        SweepPart.WAITING_WORK: (
            partial(sweeps.find_overdue, step_s=aging_interval_s),
            partial(sweeps.raise_priorities, step_s=aging_interval_s),
        ),
        SweepPart.ENDED_WORK: (
            partial(sweeps.find_archivable, days=sweeps.ARCHIVE_AFTER_DAYS),
            partial(sweeps.archive_items, days=sweeps.ARCHIVE_AFTER_DAYS),
        ),
    }
    while True:
        async with pool.acquire() as conn:
            async with conn.transaction():
                now = await conn.fetchval("SELECT clock_timestamp()")
                await triggers.enqueue_scheduled(conn, now)
            for part, (find, change) in paged.items():
                ids = [UUID(int=0)]
                while ids := await find(conn, ids[-1], SWEEP_PAGE_SIZE):
                    await parking.isolate_batch(conn, parking.Loop(f"sweep {part}"), ids, change)
        await asyncio.sleep(61 - now.second)


@contextmanager
def _cancelling(tasks: Sequence[asyncio.Task[None]]) -> Iterator[None]:
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()


@asynccontextmanager
async def _serve(
    settings: Settings,
    application: Program | None,
    slots: WorkerSlots,
    queues: Sequence[str],
    stop: asyncio.Event,
) -> AsyncIterator[None]:
    """Run items while the block is open, and then drain."""
    programs = [built_in_program(), *filter(None, [application])]
    if unused := set(queues).difference(kind.queue for program in programs for kind in program.kinds):
        log.warning("work_queues_without_tasks", queues=sorted(unused))
    pool = await unless_stopped(connect_database(settings, "runlane-work", PLANNER_SETTINGS), stop)
    function_pool = await open_pool(
        settings.database_system_url,
        size=min(slots.total, settings.database_pool_size),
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
        process_limits=ProcessLimits(settings.work_memory_limit_mb),
        lock_fd=lock.enter_context(hold_lock(lock_folder, incarnation)),
        queues=queues,
    )
    recover = partial(watch_for_dead_workers, pool, lock_folder)
    report = partial(parking.report_loop_failure, pool)
    supervise = partial(run_supervised, is_transient=is_transient, on_failure=report)
    try:
        async with WorkExecutor.open(pool, config) as executor:
            heartbeats = []
            if application:  # Another application may have taken a name since this one was loaded.
                await _register(pool, executor, application, queues)
                renew = partial(_keep_registered, pool, executor, application, queues)
                heartbeats.append(asyncio.create_task(supervise("kinds", renew)))
            log.info("worker_started", worker="work", slots=slots.total, kinds=len(executor.kinds))
            loops = [asyncio.create_task(executor.claim_forever(claim_lane)) for claim_lane in ClaimLane]
            loops.append(asyncio.create_task(supervise("dead_workers", recover)))
            if registrar := application and _build_registrar(application, incarnation):
                register = partial(_keep_workflows_registered, function_pool, registrar)
                loops.append(asyncio.create_task(supervise("workflows", register)))
            if not settings.temporal_address:
                sweep = partial(_sweep_forever, function_pool, settings.work_aging_interval_s)
                loops.append(asyncio.create_task(supervise("sweeps", sweep)))
            with _cancelling(heartbeats):  # The items of a draining worker are not stalled.
                with _cancelling(loops), monitor_database(pool):
                    yield
                if registrar and registrar.workflows:
                    await _unregister_workflows(function_pool, registrar)
                await executor.drain(timedelta(seconds=settings.queue_drain_s))
        with suppress(*DRIVER_ERRORS):  # The registration then expires instead.
            async with asyncio.timeout(3), pool.acquire() as conn:
                await applications.mark_stopped(conn, incarnation)
        log.info("worker_stopped", worker="work")
    finally:
        lock.close()
        await function_pool.close()
        await pool.close()
