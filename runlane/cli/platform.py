"""Run a complete local installation: servers, schema, default workspace and Runlane processes."""

import asyncio
import os
import re
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

import httpx2
from pydantic import SecretStr

from runlane.cli.client import (
    PROFILE_FILE,
    ClientProfile,
    Json,
    as_object,
    get_field,
    read_profile,
    write_profile,
)
from runlane.cli.commands.migration import inspect_installation, migrate_database, print_rebuilds
from runlane.cli.local_credential import ensure_local_credential
from runlane.cli.output import note
from runlane.cli.seed import Seeded, register_connectors, seed_workspace
from runlane.cli.startup import check_values
from runlane.core.errors import Unavailable
from runlane.core.processes import python_argv
from runlane.db.connection import open_connection, open_pool, open_transaction
from runlane.db.errors import DRIVER_ERRORS
from runlane.local.embedded import origin, upgrade_backup
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.fork_server import ForkServer, fork_server_environment
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import check_listening
from runlane.local.embedded.state import STOP_GRACE_S, prepare_folder
from runlane.local.embedded.supervisor import Stack
from runlane.local.scanner_use import is_scanner_used, retire_worker
from runlane.maintenance.restore_detection import check_once, is_access_held, record_restore
from runlane.processes.queue_worker import load_configured_application
from runlane.registry.fleet.service import WorkerStatus
from runlane.registry.releases.registrations import try_out
from runlane.scanning.worker.commands import load_commands
from runlane.scanning.worker.credentials import delete_credential, load_credential
from runlane.settings import Settings, describe_unknown_variables
from runlane.work.applications import LIVE_FOR
from runlane.work.credentials import WorkspaceChoice, build_url, split_url
from runlane.work.runner.process import Program
from runlane.work.worker_scopes import load_own_scope

PROCESSES: Final[Mapping[str, tuple[str, ...]]] = {
    "api": ("admin", "serve", "api"),
    "core": ("admin", "serve", "core"),
    "results": ("admin", "serve", "results"),
    "work": ("worker", "queue"),
    "lanes": ("admin", "serve", "lanes"),
    "gateway": ("admin", "serve", "gateway"),
    "scan": ("worker", "scan"),
}
"""CLI arguments of each process, by name."""
BUILT_IN_WORKER: Final = "built-in"
"""The process for Runlane's own tasks, if `work` is an application's worker."""
SERVICES: Final = "services"
"""The process that runs the API, core, results and lanes of a compact installation."""
SCANNER_CHECK_INTERVAL_S: Final = 0.5
SCANNER_RETRY_S: Final = 10.0

_SERVICE_MODULES: Final = (
    "runlane.cli",
    "api.server",
    "lanes.runner",
    "runlane.processes.queue_worker",
    "runlane.processes.temporal_workers",
    "uvloop",
)
PRELOADED_MODULES: Final = (
    *_SERVICE_MODULES,
    "runlane.processes.gateway.server",
    "runlane.processes.built_in_tasks",
    "runlane.scanning.worker.worker",
)
SERVER_ONLY_VARIABLES: Final = tuple(
    f"RUNLANE_{name.upper()}"
    for name, setting in Settings.model_fields.items()
    if setting.annotation is SecretStr
    or re.fullmatch(r"database_\w*url|redis_url|temporal_address|temporal_tls_\w+_file", name)
)
"""Server settings that the scan worker and the application's worker must not inherit."""
_TIMEOUT_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class PlatformOptions:
    """The state directory and processes of a local installation."""

    state_dir: Path
    allowed_networks: tuple[str, ...] = ()
    """Non-public networks to add to the workspace's allowlist."""
    processes: tuple[str, ...] = tuple(PROCESSES)
    is_compact: bool = False
    """Instead of `processes`, run the services in one process, and the scanner's only once it is used."""
    guarded: bool = False
    """Stop the servers even if this process is killed."""
    replaces_frozen: bool = False
    """Also restart a process that freezes, and not only one that exits."""
    fork_server: ForkServer | None = None
    """A running server of `PRELOADED_MODULES`, which saves consecutive installations from importing them."""
    python: str = ""
    reload: bool = False
    """This and `python` are the queue worker's options of the same names."""
    workspaces: WorkspaceChoice = field(default_factory=WorkspaceChoice)
    """Those that the application's worker serves."""
    enable_noop: bool = False
    """Let runs use the tool for tests, which can hang or flood a scan worker."""
    is_restore: bool = False
    """The operator says that it is a restored copy, and is shown who has access."""
    entry_point: str = "runlane.cli"
    """The module that each process runs. Tests wrap it to change constants."""


@dataclass(frozen=True, slots=True)
class Platform:
    """A running local installation."""

    stack: Stack
    settings: Settings
    profile: ClientProfile

    @property
    def workspace_id(self) -> UUID:
        """The ID of the installation's default workspace."""
        return UUID(self.profile.workspace_id)


def copy_as_fork_server(state_dir: Path) -> ForkServer | None:
    """Fork a compact installation's fork server from this process, so that they share their modules.

    Returns None if the environment has credentials, which the workers must not find in their memory.
    `open_platform` then starts a new interpreter. See `ForkServer.start_as_copy` for when to call this.
    """
    if sys.platform != "linux" or any(map(os.environ.get, SERVER_ONLY_VARIABLES)):
        return None
    folder = prepare_folder(state_dir)
    env = fork_server_environment(os.environ, folder)
    return ForkServer.start_as_copy(_SERVICE_MODULES, env, folder / "logs/fork-server.log")


@asynccontextmanager
async def open_platform(options: PlatformOptions, env: Mapping[str, str]) -> AsyncIterator[Platform]:
    """Run a local installation for the duration of the context. Its data is kept for the next start.

    Raises:
        StackBusy: Another process is using the state directory.
        StackError: A server or process could not be started.
    """
    configured = Settings.load()
    check_values(configured, ())  # Before any server starts.
    for warning in describe_unknown_variables():
        note(f"warning: {warning}")
    commands = load_commands(configured.connector_dir)
    await upgrade_backup.draft_backup(options.state_dir, note)
    async with Stack.open(
        options.state_dir,
        env,
        guarded=options.guarded,
        replaces_frozen=options.replaces_frozen,
        preload=(*(_SERVICE_MODULES if options.is_compact else PRELOADED_MODULES), options.entry_point),
        fork_server=options.fork_server,
        report=note,
    ) as stack:
        if "api" in options.processes:
            stack.check_port("api")
        url = f"http://127.0.0.1:{stack.port('api')}"
        settings = _settings(stack.environment() | {"RUNLANE_API_URL": url})
        try:
            # An application that cannot load, as with an old SDK, must not cost the installation its version.
            program = settings.work_apps and await load_configured_application(settings, options.python)
            await _migrate(stack, settings, enable_noop=options.enable_noop)
        finally:
            upgrade_backup.drop_draft(stack.folder)
        is_held = await _notice_restore(stack.folder, settings, is_announced=options.is_restore)
        seeded = await _seed(options, settings)
        if manifests := [command.manifest for command in commands.values()]:
            await register_connectors(settings, UUID(seeded.profile.workspace_id), manifests)
        if options.workspaces or (settings.work_apps and not settings.database_worker_url):
            worker_url = await ensure_local_credential(settings, stack.folder, options.workspaces)
            stack.export({"RUNLANE_DATABASE_WORKER_URL": worker_url})
            settings = settings.model_copy(update={"database_worker_url": worker_url})
        if program:
            await _check_application(settings, program)
        names, waiting = await _choose_processes(options, settings, seeded, is_held=is_held)
        start = partial(_start_processes, stack, options, seeded)
        await _run_together(stack.start_temporal_ui(), start(names))
        starter = asyncio.create_task(_start_scanner_when_used(stack, settings, waiting, start))
        try:
            yield Platform(stack, settings, seeded.profile)
        finally:
            while starter.cancel():  # asyncpg can swallow a cancellation.
                await asyncio.wait([starter], timeout=1)


async def _migrate(stack: Stack, settings: Settings, *, enable_noop: bool) -> None:
    """Bring the database to this version, and keep the backup if that is an upgrade."""
    state, in_use = await inspect_installation(settings)
    if not (state.is_current or state.is_empty or state.is_interrupted):
        if not (backup := upgrade_backup.keep_draft(stack.folder)):
            raise StackError(
                "The database must be upgraded, but Runlane cannot back it up. Make a backup, run "
                "`runlane admin migrate`, and start again. See docs/operations/upgrading.md."
            )
        note(f"Upgrading. To roll back, restore {backup}.")
    print_rebuilds(in_use, {})
    # In a process of its own, so that Alembic does not stay in the supervisor's memory.
    migration = ProcessSpec("migrate", python_argv("runlane.cli", "admin", "migrate"))
    apply = None if state.is_current else partial(stack.run_once, migration)
    log_path = stack.log_path(migration.name)
    logged = log_path.stat().st_size if log_path.exists() else 0
    await migrate_database(settings, apply, enable_noop=enable_noop)
    if not (state.is_current or state.is_empty):  # Migrations say what they have changed for users.
        for line in log_path.read_bytes()[logged:].decode(errors="replace").splitlines():
            note(line)
    upgrade_backup.record_version(stack.folder)


async def _notice_restore(folder: Path, settings: Settings, *, is_announced: bool) -> bool:
    """Hold the work of a restored installation before any process starts. Return whether access is held."""
    if is_announced or ((folder / "postgres").exists() and origin.is_copy(folder)):
        async with open_transaction(settings.database_system_url, "runlane-cli") as conn:
            await record_restore(conn, holds_access=not is_announced)
    origin.adopt(folder)
    if is_held := await check_once(settings):
        note("warning: After a restore, work and access wait. Run `runlane admin restored --list`.")
    return is_held


async def _choose_processes(
    options: PlatformOptions, settings: Settings, seeded: Seeded, *, is_held: bool
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the processes to start now, and those that wait until the scanner is used."""
    if not options.is_compact:
        has_two_workers = settings.work_apps and "work" in options.processes
        return options.processes + ((BUILT_IN_WORKER,) if has_two_workers else ()), ()
    always = (SERVICES, "work") if settings.work_apps else (SERVICES,)
    # Runlane's own tasks all belong to the scanner: feeds, advisories, sources and tickets.
    scanner = ("gateway", "scan", BUILT_IN_WORKER if settings.work_apps else "work")
    if is_held:  # The scan worker could not join.
        return always, scanner
    folder = options.state_dir / "worker"
    credential = load_credential(folder)
    own_worker_id = UUID(credential.worker_id) if credential else None
    async with open_transaction(settings.database_system_url, "runlane-cli") as conn:
        if await is_scanner_used(conn, own_worker_id):
            return always + scanner, ()
        if own_worker_id:
            await retire_worker(conn, UUID(seeded.profile.workspace_id), own_worker_id)
    delete_credential(folder)
    return always, scanner


async def _start_scanner_when_used(
    stack: Stack,
    settings: Settings,
    names: Sequence[str],
    start: Callable[[Sequence[str]], Awaitable[None]],
) -> None:
    """Start the scanner's processes. A failure is reported and retried, because the workflows must go on."""
    if names:
        await _wait_until_scanner_is_used(settings.database_system_url)
        note("Starting the scanner…")
    reported = ""
    while missing := [name for name in names if name not in {each.name for each in stack.status()}]:
        try:
            await start(missing)
        except (StackError, OSError) as error:
            reason = str(error).partition("\n")[0]  # The log's end, which follows, differs each time.
            if reason != reported:
                note(f"error: The scanner did not start, so scans wait. Runlane keeps trying. {error}")
            reported = reason
            await asyncio.sleep(SCANNER_RETRY_S)


async def _wait_until_scanner_is_used(database_url: str) -> None:
    async with await open_pool(database_url, size=1, min_size=0, name="runlane-cli") as pool:
        while True:
            began = time.monotonic()
            with suppress(Unavailable, *DRIVER_ERRORS):  # The table of processes shows an outage.
                async with pool.acquire() as conn:
                    if await is_scanner_used(conn) and not await is_access_held(conn):
                        return
            # The check reads the waiting tasks. With a large backlog, it must not slow down their workers.
            await asyncio.sleep(
                min(SCANNER_RETRY_S, SCANNER_CHECK_INTERVAL_S + 20 * (time.monotonic() - began))
            )


async def _check_application(settings: Settings, program: Program) -> None:
    """Raise the application's errors here, because otherwise only its worker's log would have them."""
    worker_url = settings.database_worker_url
    async with open_connection(worker_url) as conn:
        scope = await load_own_scope(conn)
    async with open_transaction(settings.database_system_url, "runlane-cli") as conn:
        await try_out(conn, program, scope, urlsplit(worker_url).username or "")


async def _start_processes(
    stack: Stack, options: PlatformOptions, seeded: Seeded, names: Sequence[str]
) -> None:
    if "gateway" in names:
        stack.check_port("gateway")
    await _run_together(*(stack.start_process(_spec(name, stack, options, seeded)) for name in names))


async def _run_together(*starts: Coroutine[None, None, object]) -> None:
    """Wait for all starts. The first failure cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            for start in starts:
                group.create_task(start)
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


def _settings(environment: Mapping[str, str]) -> Settings:
    values = {name.removeprefix("RUNLANE_").lower(): value for name, value in environment.items()}
    return Settings.model_validate({k: v for k, v in values.items() if k in Settings.model_fields})


async def _seed(options: PlatformOptions, settings: Settings) -> Seeded:
    path = options.state_dir / PROFILE_FILE
    known = read_profile(path)
    seeded = await seed_workspace(settings, known, options.allowed_networks)
    if known is None or seeded.profile.enrollment_key != known.enrollment_key:
        # The worker may have been revoked with its key or workspace.
        delete_credential(options.state_dir / "worker")
    write_profile(path, seeded.profile)
    return seeded


def _spec(name: str, stack: Stack, options: PlatformOptions, seeded: Seeded) -> ProcessSpec:
    profile = seeded.profile
    port = str(stack.port("api"))
    env = {"RUNLANE_API_URL": profile.api_url, "RUNLANE_API_PORT": port, "PYTHONUNBUFFERED": "1"}
    settings = _settings(stack.environment())
    if first_port := settings.metrics_port:
        offset = 0 if name == SERVICES else [*PROCESSES, BUILT_IN_WORKER].index(name)
        env["RUNLANE_METRICS_PORT"] = str(first_port + offset)
    ready: Callable[[], Awaitable[None]] | None = None
    commands = {
        **PROCESSES,
        BUILT_IN_WORKER: PROCESSES["work"],
        SERVICES: (*PROCESSES["api"], "--all-services"),
    }
    argv = python_argv(options.entry_point, *commands[name])
    if name in {"api", SERVICES}:
        ready = ApiProbe(profile).ready
    elif name == "gateway":
        ready = partial(check_listening, settings.gateway_port)
    elif name == BUILT_IN_WORKER:
        env["RUNLANE_WORK_APPS"] = ""
    elif name == "work" and settings.work_apps:
        worker_url = settings.database_worker_url
        ready = partial(_check_deployed, settings, datetime.now(UTC)) if "api" in options.processes else None
        env |= dict.fromkeys(SERVER_ONLY_VARIABLES, "")
        env["RUNLANE_DATABASE_WORKER_URL"] = worker_url
        env["RUNLANE_TEMPORAL_ADDRESS"] = settings.temporal_address  # Leaves the sweeps to Temporal.
        if direct_url := settings.database_direct_url:
            env["RUNLANE_DATABASE_DIRECT_URL"] = build_url(direct_url, *split_url(worker_url))
        argv += ("--python", options.python) if options.python else ()
        argv += ("--reload",) if options.reload else ()
    elif name == "scan":
        ready = WorkerProbe(ApiProbe(profile), seeded.last_join).ready
        env |= dict.fromkeys(SERVER_ONLY_VARIABLES, "")
        env["RUNLANE_WORKER_ENROLLMENT_KEY"] = profile.enrollment_key
        if settings.public_url:  # This host may neither reach nor trust a published installation's TLS proxy.
            env["RUNLANE_GATEWAY_PUBLIC_ADDRESS"] = f"127.0.0.1:{settings.gateway_port}"
            env["RUNLANE_S3_PUBLIC_URL"] = settings.s3_endpoint
    drain_s = {"work": settings.queue_drain_s, "scan": settings.scan_drain_s}.get(name, 0)
    if name == BUILT_IN_WORKER:
        drain_s = settings.queue_drain_s
    # A stopping scan worker releases its jobs through the API and reports its batches through the gateway.
    stops_last = name in {"api", SERVICES, "gateway"}
    return ProcessSpec(name, argv, env, ready, stop_grace_s=drain_s + STOP_GRACE_S, stops_last=stops_last)


async def _check_deployed(settings: Settings, started_at: datetime) -> None:
    """Raise `Unavailable` until the queue worker is ready, so that the first run uses its release."""
    statement = """SELECT EXISTS (
      SELECT FROM release_workers WHERE live_until > $1 AND answered_at IS NOT NULL AND refusal IS NULL)"""
    with suppress(*DRIVER_ERRORS):
        async with open_connection(settings.database_system_url) as conn:
            if await conn.fetchval(statement, started_at + LIVE_FOR):
                return
    raise Unavailable("The queue worker has not loaded the application yet.")


@dataclass(frozen=True, slots=True)
class ApiProbe:
    """A readiness probe for the API."""

    profile: ClientProfile

    async def ready(self) -> None:
        """Check that the API accepts requests.

        Raises:
            Unavailable: The process is not ready.
        """
        await self.get("/readyz")

    async def get(self, path: str) -> dict[str, object]:
        """Fetch a JSON object from the API.

        Raises:
            Unavailable: The API is unreachable or returned an error.
        """
        headers = {"Authorization": f"Bearer {self.profile.api_key}"}
        url = self.profile.api_url
        # Loading the system's CA certificates would take 45 ms per probe.
        no_roots = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        async with httpx2.AsyncClient(
            base_url=url, trust_env=False, timeout=_TIMEOUT_S, verify=no_roots
        ) as client:
            try:
                response = await client.get(path, headers=headers)
            except httpx2.TransportError as error:
                raise Unavailable(f"Cannot reach the API: {error}") from error
        if not response.is_success:
            raise Unavailable(f"The API request GET {path} failed with HTTP {response.status_code}.")
        return as_object(response.json())


class WorkerProbe:
    """A readiness probe that waits for a newly started scan worker to register with the API.

    A killed worker can still be listed as online. The probe therefore accepts only a worker that registered
    after `last_join`, the time at which the previous worker registered.
    """

    def __init__(self, api: ApiProbe, last_join: datetime | None) -> None:
        self._api = api
        self._last_join = last_join

    async def ready(self) -> None:
        """Check that a new scan worker has joined and is online.

        Raises:
            Unavailable: The process is not ready.
        """
        page = await self._api.get("/v1/workers?limit=200")
        online = [row for row in get_field(page, "items", list[Json]) if row["status"] == WorkerStatus.ONLINE]
        newest = max((datetime.fromisoformat(str(row["joined_at"])) for row in online), default=None)
        if newest is None or (self._last_join is not None and newest <= self._last_join):
            raise Unavailable("The scan worker that was just started has not come online yet.")
        self._last_join = newest
