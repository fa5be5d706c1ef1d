"""The commands that run Runlane's server processes."""

import asyncio
import os
import signal
import socket
import threading
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from runlane.cli.client import state_dir
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import AppDir, AppPython, Apps, EnvFile, Reload, export_app_options
from runlane.cli.output import note

if TYPE_CHECKING:
    from runlane.scanning.worker.config import ContainerSettings
    from runlane.scanning.worker.containers.engine import ContainerEngine
    from runlane.settings import Settings

    Process = Callable[[Settings, asyncio.Event], Awaitable[None]]

SHUTDOWN_TIMEOUT_S: Final = 30.0
"""How long a stopping process may take beyond the drain timeouts, for example to wait for a server."""

_WORKER: Final = ("database_system_url", "temporal_address")
_LISTENER: Final = (*_WORKER, "database_direct_url")
REQUIRED_SETTINGS: Final = {
    "api": ("database_system_url", "database_direct_url", "database_api_url", "key_pepper"),
    "gateway": (*_LISTENER, "key_pepper"),
    "lanes": (*_LISTENER, "redis_url"),
    "core": _WORKER,
    "results": (*_WORKER, "s3_endpoint"),
    "queue": ("database_system_url", "database_direct_url"),
    "scan": ("api_url", "state_dir"),
}
"""The settings that each process checks at startup."""
SHARED_SERVICES: Final = ("api", "core", "results", "lanes")
"""The processes that `runlane admin serve api --all-services` replaces."""


def api(
    all_services: Annotated[
        bool,
        typer.Option(
            "--all-services", help="Also run core, results and lanes in this process, as `runlane up` does."
        ),
    ] = False,
) -> None:
    """Run the REST API server."""
    if all_services:
        _run("services", _run_services)
        return
    from api.server import serve
    from runlane.cli.startup import check_servers, require_own_servers

    settings = load_settings(REQUIRED_SETTINGS["api"])
    optional = [name for name in ("temporal_address", "s3_endpoint") if getattr(settings, name)]
    asyncio.run(check_servers(settings, [*REQUIRED_SETTINGS["api"], *optional]))
    asyncio.run(require_own_servers(settings))
    if not settings.temporal_address:
        note("RUNLANE_TEMPORAL_ADDRESS is not set, so this API serves the work queue, but no runs or events.")
    serve(settings)


def gateway() -> None:
    """Run the gateway between scan workers and Temporal."""
    from runlane.processes.gateway.server import run_gateway

    _run("gateway", run_gateway)


def lanes() -> None:
    """Run the event consumers (lanes) and the relays that publish events and send commands to Temporal."""
    from lanes.runner import run_lanes

    _run("lanes", run_lanes)


def core() -> None:
    """Run the Temporal worker that orchestrates workflows, scans and scheduled maintenance."""
    _run("core", _run_core)


def results() -> None:
    """Run the Temporal worker that adds scan results to the inventory."""
    from runlane.processes.temporal_workers import run_results

    _run("results", run_results)


def queue(
    apps: Apps = None,
    app_dir: AppDir = None,
    python: AppPython = None,
    queues: Annotated[
        list[str] | None, typer.Option("--queue", help="Serve only this queue. Repeatable.")
    ] = None,
    release: Annotated[
        str,
        typer.Option(
            "--release",
            envvar="APP_RELEASE",
            metavar="NAME",
            help="A name for this version of your code, such as a Git commit. Defaults to a hash of the "
            "files.",
        ),
    ] = "",
    reload: Reload = False,
    env_file: EnvFile = None,
) -> None:
    """Run a queue worker for an application's steps and tasks, or without --app for Runlane's own tasks."""
    from runlane.processes.queue_worker import run_queue_worker

    export_app_options(apps, app_dir, env_file)
    if default_to_local_installation():
        _default_to_local_credential()
    interrupt = asyncio.Event()
    process = partial(
        run_queue_worker,
        python=python or "",
        queues=queues or (),
        release=release,
        reload=reload,
        interrupt=interrupt,
    )
    _run("queue", process, interrupt)


def scan(
    invitation: Annotated[
        str,
        typer.Option(
            "--invitation", metavar="TOKEN", help="The invitation that `runlane worker invite` printed."
        ),
    ] = "",
    max_replicas: Annotated[
        int,
        typer.Option(
            min=1,
            max=1000,
            help="How many workers may share the state directory. Extra workers are named NAME-2, NAME-3 "
            "and so on.",
        ),
    ] = 1,
) -> None:
    """Run a scan worker on this host."""
    from runlane.cli.invitations import accept_invitation
    from runlane.cli.startup import check_values
    from runlane.settings import Settings

    settings = Settings.load()
    check_values(settings, ["state_dir"])
    os.environ.update(accept_invitation(settings, invitation))
    _run("scan", partial(_run_scan, max_replicas=max_replicas))


def forget_host(host: Annotated[str, typer.Argument(help="The name that `runlane doctor` shows.")]) -> None:
    """Clear the notice about a host that was lost and will not return."""
    from runlane.cli.commands import keys
    from runlane.maintenance import heartbeats

    asyncio.run(keys.in_transaction(keys.load_settings(), partial(heartbeats.forget_host, host=host)))
    note(f"The host {host} is no longer reported.")


async def _run_core(settings: Settings, stop: asyncio.Event) -> None:
    from runlane.processes.temporal_workers import maintain_schedules, run_core

    scheduling = asyncio.create_task(maintain_schedules(settings))
    try:
        await run_core(settings, stop)
    finally:
        # If a library swallowed a single cancellation, the exit would hang.
        while scheduling.cancel():
            await asyncio.wait([scheduling], timeout=1)


async def _run_services(settings: Settings, stop: asyncio.Event) -> None:
    """Run the shared services. If one fails, the process exits, so that its supervisor restarts them all."""
    from api.server import run_api
    from lanes.runner import run_lanes
    from runlane.processes.temporal_workers import run_results

    async def run(name: str, process: Process) -> None:
        # Each keeps its own heartbeat, which a separate process can take over after a crash.
        async with _announce(name, settings, stop):
            await process(settings, stop)

    def stop_others(_: object) -> None:
        # Libraries can swallow the group's cancellation. The signal also sets the shutdown's deadline.
        if not stop.is_set():
            signal.raise_signal(signal.SIGTERM)

    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(run_api(settings, stop)),
            group.create_task(run("core", _run_core)),
            group.create_task(run("results", run_results)),
            group.create_task(run("lanes", run_lanes)),
        ]
        for task in tasks:
            task.add_done_callback(stop_others)


async def _run_scan(settings: Settings, stop: asyncio.Event, *, max_replicas: int) -> None:
    import socket

    from runlane.scanning.worker.config import ScanLimits, ScanSettings
    from runlane.scanning.worker.enrollment import JoinFailed
    from runlane.scanning.worker.worker import run_scan_worker

    scan_settings = ScanSettings(
        api_url=settings.api_url,
        state_dir=settings.state_dir / "worker",
        name=settings.worker_name or socket.gethostname(),
        max_replicas=max_replicas,
        toolsets=settings.worker_slots,
        enrollment_key=settings.worker_enrollment_key.get_secret_value(),
        temporal_address=settings.gateway_public_address,
        upload_url=settings.s3_public_url,
        template_update_hours=settings.template_update_hours,
        connector_dir=settings.connector_dir,
        limits=ScanLimits(drain_s=settings.scan_drain_s),
        containers=_container_settings(settings),
    )
    engine = await _open_engine(scan_settings.containers) if scan_settings.containers else None
    try:
        await run_scan_worker(scan_settings, stop, engine)
    except JoinFailed as error:
        raise CommandError(str(error), ExitCode.REFUSED) from error
    finally:
        if engine is not None:
            engine.close()


def _container_settings(settings: Settings) -> ContainerSettings | None:
    from runlane.scanning.catalog import TOOLSETS
    from runlane.scanning.tools import Toolset
    from runlane.scanning.worker.config import CONTAINERS_PER_SLOT, ContainerSettings, parse_digests

    allowed = parse_digests(settings.container_allowed_images)
    if not allowed:
        return None
    slots = settings.worker_slots.get(Toolset.CONTAINER, TOOLSETS[Toolset.CONTAINER])
    return ContainerSettings(allowed, CONTAINERS_PER_SLOT * slots, settings.container_network)


async def _open_engine(containers: ContainerSettings) -> ContainerEngine | None:
    """Connect to the container engine, or warn and return None if it is unavailable."""
    from runlane.core.errors import Unavailable
    from runlane.scanning.worker.config import engine_url
    from runlane.scanning.worker.containers.engine import ContainerEngine

    try:
        return await ContainerEngine.open(engine_url(), containers.max_concurrent)
    except Unavailable as error:
        note(f"warning: Connectors are disabled on this host: {error.detail}")
        return None


def default_to_local_installation() -> bool:
    """Use a running local installation's settings if no database is configured, and return whether it did."""
    from runlane.local.embedded.urls import adopt_running_stack
    from runlane.settings import Settings

    settings = Settings.load()
    if settings.database_url or settings.process_database_url:
        return False
    adopt_running_stack(state_dir())
    return "RUNLANE_DATABASE_URL" in os.environ


def _default_to_local_credential() -> None:
    from runlane.cli.local_credential import ensure_local_credential
    from runlane.settings import Settings
    from runlane.work.credentials import WorkspaceChoice

    settings = Settings.load()
    if settings.work_apps and not settings.database_worker_url:
        url = asyncio.run(ensure_local_credential(settings, settings.state_dir, WorkspaceChoice()))
        os.environ["RUNLANE_DATABASE_WORKER_URL"] = url


def load_settings(required: Collection[str] = ()) -> Settings:
    from runlane.cli.startup import check_values
    from runlane.core.redaction.scrub import use_redaction
    from runlane.settings import Settings, describe_unknown_variables
    from runlane.telemetry.logs import configure

    settings = Settings.load()
    use_redaction(settings.redaction)
    configure(settings.log_format, settings.log_level)
    for warning in describe_unknown_variables():
        note(f"warning: {warning}")
    check_values(settings, required)
    return settings


def _run(name: str, process: Process, interrupt: asyncio.Event | None = None) -> None:
    """Run a process until a signal stops it. A SIGINT while it is stopping sets `interrupt`."""
    import structlog
    import uvloop

    from runlane.cli.startup import check_values
    from runlane.core.errors import RunlaneError

    settings = load_settings()
    parts = SHARED_SERVICES if name == "services" else (name,)
    required = tuple(dict.fromkeys(each for part in parts for each in REQUIRED_SETTINGS.get(part, ())))
    if (
        name == "queue"
        and settings.work_apps
        and (settings.database_worker_url or not settings.database_system_url)
    ):
        settings = settings.for_application_worker()
        required = ("database_worker_url", "database_direct_url")
    check_values(settings, required)
    os.umask(0o077)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_until_stopped(name, process, settings, required, interrupt))
    except CommandError, RunlaneError, ModuleNotFoundError:
        raise
    except Exception as error:
        # Log through structlog, because the default traceback would not redact credentials.
        structlog.get_logger(__name__).exception("process_failed")
        raise SystemExit(ExitCode.UNEXPECTED) from error


async def _until_stopped(
    name: str,
    process: Process,
    settings: Settings,
    required: Collection[str],
    interrupt: asyncio.Event | None,
) -> None:
    import structlog

    from runlane.cli.startup import check_servers, require_own_servers
    from runlane.core.keepalives import send_keepalives
    from runlane.core.tasks import StoppedDuringStartup, unless_stopped
    from runlane.telemetry.process import open_telemetry

    log, stop = structlog.get_logger(__name__), asyncio.Event()
    timeout_s = SHUTDOWN_TIMEOUT_S + max(settings.queue_drain_s, settings.scan_drain_s)

    def abort() -> None:
        log.error("shutdown_timed_out", timeout_s=timeout_s)
        # Exiting abruptly is safe, because all work is recovered after a crash.
        os._exit(ExitCode.UNEXPECTED)

    def begin_shutdown(signum: signal.Signals) -> None:
        # Not on a second SIGTERM, which a process gets if a service manager also signals its supervisor.
        if interrupt and stop.is_set() and signum == signal.SIGINT:
            interrupt.set()
        stop.set()
        deadline = threading.Timer(timeout_s, abort)  # A thread also covers the event loop's own shutdown.
        deadline.daemon = True
        deadline.start()

    send_keepalives()
    for each in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(each, begin_shutdown, each)
    async with open_telemetry(name, settings.metrics_host, settings.metrics_port):
        try:
            await unless_stopped(check_servers(settings, required), stop)
            if await unless_stopped(_wait_for_schema(settings, stop), stop):
                if "temporal_address" in required:
                    await unless_stopped(require_own_servers(settings), stop)
                async with _announce(name, settings, stop):
                    await process(settings, stop)
        except* StoppedDuringStartup:
            log.info("stopped_during_startup")


def _announce(name: str, settings: Settings, stop: asyncio.Event) -> AbstractAsyncContextManager[None]:
    """Send the heartbeats of a process that uses the database. A scan worker reports to the gateway."""
    if "database_system_url" not in REQUIRED_SETTINGS.get(name, ()):
        return nullcontext()
    from runlane.maintenance.heartbeats import beating

    return beating(settings.process_database_url, socket.gethostname(), name, stop)


async def _wait_for_schema(settings: Settings, stop: asyncio.Event) -> bool:
    """Wait until the database has been migrated. Return False if `stop` is set first.

    Does not wait if no database is configured.
    """
    if not settings.process_database_url:
        return True
    from runlane.maintenance.version_check import wait_for_schema

    return await wait_for_schema(settings.process_database_url, stop)
