"""The supervisor, which runs a local installation's servers and Runlane's own processes.

It starts the servers, or takes over those that are still running. It restarts processes that crash or
freeze, and finally stops everything in reverse order. The data stays on disk for the next start.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

import structlog

from runlane.core.files import write_private
from runlane.local.embedded.binaries import NANIO, Binary
from runlane.local.embedded.conda import Report
from runlane.local.embedded.errors import ProcessDied, StackError
from runlane.local.embedded.fork_server import ForkServer, fork_server_environment
from runlane.local.embedded.garage import GarageStore
from runlane.local.embedded.liveness import LivenessWatch, WatchedProcess
from runlane.local.embedded.object_store import NanioStore
from runlane.local.embedded.postgres import PostgresServer
from runlane.local.embedded.process_monitor import ProcessMonitor, ProcessState, ProcessStatus, stop_leftover
from runlane.local.embedded.processes import ProcessSpec, format_log_tail, launch
from runlane.local.embedded.selection import select_binaries
from runlane.local.embedded.services import EmbeddedServer
from runlane.local.embedded.shutdown import start_watchdog
from runlane.local.embedded.state import StackState, hold_lock, is_port_free, log_file, prepare_folder
from runlane.local.embedded.temporal import TemporalServer
from runlane.local.embedded.urls import StackUrls, environment_file, is_external
from runlane.local.embedded.valkey import ValkeyServer

SERVERS: Final[Mapping[str, type[EmbeddedServer]]] = {
    "postgres": PostgresServer,
    "valkey": ValkeyServer,
    "s3": GarageStore,
    "temporal": TemporalServer,
}
START_ATTEMPTS: Final = 5
RETRY_S: Final = 0.2

log = structlog.get_logger(__name__)


class Stack:
    """A running local installation: servers such as PostgreSQL and Temporal, and Runlane's own processes.

    Create one with `Stack.open`, and use it only on the event loop that opened it.
    """

    def __init__(
        self, folder: Path, env: Mapping[str, str], state: StackState, binaries: Mapping[str, Binary]
    ) -> None:
        self.folder = folder
        self._env = dict(env)
        self._state = state
        self._monitors: dict[str, ProcessMonitor] = {}
        self._stopped_last: set[str] = set()
        self.fork_server: ForkServer | None = None
        self._services: dict[str, EmbeddedServer] = {}
        for name, server in SERVERS.items():
            if binary := binaries.get(name):
                implementation = NanioStore if binary.product == NANIO else server
                self._services[name] = implementation(folder / name, state, self._env, binary)

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        state_dir: Path,
        env: Mapping[str, str],
        *,
        guarded: bool = False,
        replaces_frozen: bool = False,
        preload: Sequence[str] = (),
        fork_server: ForkServer | None = None,
        report: Report = lambda _: None,
    ) -> AsyncIterator[Self]:
        """Run the servers of the local installation in `state_dir` until the `async with` block ends.

        Args:
            env: Environment variables. A server that they configure as external is not started.
            guarded: Stop the servers if this process is killed. Otherwise they keep running, and the next
                `open` takes them over.
            replaces_frozen: Also restart a process that freezes, and not only one that exits.
            preload: Modules to import once in a fork server (Linux only). Processes that run one of them are
                forked from it, so they start faster.
            fork_server: An existing fork server to use instead of starting one. It is left running.
            report: Receives messages about which server executables are installed and used.

        Raises:
            StackBusy: Another process is using the folder.
            StackError: A server failed to start. The others have been stopped.
        """
        folder = prepare_folder(state_dir)
        with hold_lock(folder):
            state = StackState.load(folder)
            state.save()
            embedded = [name for name in SERVERS if not is_external(name, env)]
            stack = cls(folder, env, state, await select_binaries(folder, embedded, env, report))
            watchdog = await start_watchdog(folder) if guarded else None
            try:
                if fork_server is not None:
                    stack.fork_server = fork_server
                elif preload and sys.platform == "linux":
                    stack._start_fork_server(preload)
                watch = LivenessWatch(stack.list_watched if replaces_frozen else lambda: ())
                async with watch.run() as variables:
                    await stack._start_servers()
                    stack.export(variables)
                    yield stack
            finally:
                await stack._close()
                if stack.fork_server is not None and fork_server is None:
                    await stack.fork_server.aclose()
                if watchdog is not None:
                    await watchdog.communicate(b"\n")

    @property
    def urls(self) -> StackUrls:
        return StackUrls.from_environment(self.environment())

    @property
    def database_admin(self) -> str | None:
        """The superuser URL of the embedded PostgreSQL, or None if PostgreSQL is external."""
        server = self._services.get("postgres")
        return server.admin_url if isinstance(server, PostgresServer) else None

    def environment(self) -> dict[str, str]:
        """Return the RUNLANE_* environment variables that a process needs to use this local installation."""
        defaults = {
            "RUNLANE_STATE_DIR": str(self.folder),
            "RUNLANE_KEY_PEPPER": self._state.secret("key_pepper"),
            "RUNLANE_SECRET_KEYS": self._state.secret("secret_key"),
            "RUNLANE_GATEWAY_PORT": str(self._state.port("gateway")),
        }
        values = defaults | {name: value for name, value in self._env.items() if name.startswith("RUNLANE_")}
        for service in self._services.values():
            values |= service.environment()
        return values

    def export(self, variables: Mapping[str, str]) -> None:
        """Add variables to `environment`, and write them all to the file that other commands read."""
        self._env = {**self._env, **variables}
        write_private(environment_file(self.folder), json.dumps(self.environment(), indent=1).encode())

    def port(self, name: str) -> int:
        """Return RUNLANE_<NAME>_PORT, or else the loopback port that was picked and saved for `name`."""
        return int(self._env.get(_port_variable(name)) or self._state.port(name))

    def check_port(self, name: str) -> None:
        """Raise `StackError` if another program has the port of a process, whose clients may rely on it."""
        predecessor = self._state.processes.get(name)
        if not (is_port_free(self.port(name)) or (predecessor and predecessor.is_alive())):
            raise StackError(
                f"The {name} process needs port {self.port(name)}, which another program is using. "
                f"Stop that program, or set {_port_variable(name)} to a free port."
            )

    def log_path(self, name: str) -> Path:
        return log_file(self.folder, name)

    async def start_process(self, spec: ProcessSpec) -> int:
        """Start and supervise a Runlane process, and return its PID once it is ready.

        Its environment combines, from lowest to highest precedence: the variables passed to `open`, the
        installation's connection variables and `spec.env`.

        Raises:
            StackError: The name is in use, or the process exited or timed out. Includes the end of its log.
        """
        if spec.name in self._monitors:
            raise StackError(f"A process named {spec.name!r} is already part of this Runlane instance.")
        if spec.stops_last:
            self._stopped_last.add(spec.name)
        full_spec = self._with_environment(spec)
        monitor = self._monitors[spec.name] = self._create_monitor(spec.name, lambda: full_spec)
        try:
            await monitor.start()
        except BaseException:
            del self._monitors[spec.name]
            raise
        return monitor.pid

    async def start_temporal_ui(self) -> None:
        """Serve the Web UI at `urls.temporal_ui`, unless Temporal is external."""
        if isinstance(server := self._services.get("temporal"), TemporalServer):
            await self.start_process(server.ui_proxy_spec())

    async def run_once(self, spec: ProcessSpec) -> None:
        """Run a Runlane process to completion, with the same environment as `start_process`.

        Raises:
            StackError: The process failed. Includes the end of its log.
        """
        spec, log_path = self._with_environment(spec), self.log_path(spec.name)
        can_fork = self.fork_server is not None and await self.fork_server.can_run(spec.argv, spec.env)
        process = launch(spec, log_path, self.fork_server if can_fork else None)
        try:
            self._state.record(spec.name, process.record)  # The next supervisor stops it if this one dies.
            code = await process.wait()
        finally:
            await process.stop(spec.stop_signal, spec.stop_grace_s)
            self._state.forget(spec.name)
        if code:
            raise StackError(f"{spec.name} exited with code {code}.\n{format_log_tail(log_path)}")

    async def stop_process(self, name: str) -> None:
        await self._get_monitor(name).stop()

    async def restart(self, name: str) -> int:
        """Stop a process gracefully if it runs, start it, and return its new PID once it is ready."""
        monitor = self._get_monitor(name)
        await monitor.restart()
        return monitor.pid

    def kill(self, name: str) -> int:
        """Simulate a crash with SIGKILL and return the killed PID. The process is restarted."""
        return self._get_monitor(name).kill()

    async def wait_for_restart(self, name: str, old_pid: int) -> int:
        """Wait until the named process has been restarted and is ready, and return its new PID."""
        return await self._get_monitor(name).wait_for_restart(old_pid)

    def pid(self, name: str) -> int:
        """Return a process's PID. Raises `StackError` if it is not running."""
        return self._get_monitor(name).pid

    def status(self) -> list[ProcessStatus]:
        """Return the status of every server and process, in start order."""
        external = [
            ProcessStatus(name, ProcessState.EXTERNAL, None, 0)
            for name in SERVERS
            if name not in self._services
        ]
        return external + [monitor.status() for monitor in self._monitors.values()]

    def list_watched(self) -> list[WatchedProcess]:
        """Return the running processes, for a `LivenessWatch`."""
        owners = (*self._monitors.values(), self.fork_server)
        return [process for owner in owners if owner and (process := owner.watch())]

    def _with_environment(self, spec: ProcessSpec) -> ProcessSpec:
        return replace(spec, env=self._env | self.environment() | dict(spec.env))

    def _start_fork_server(self, modules: Sequence[str]) -> None:
        env = fork_server_environment(self._env, self.folder)
        self.fork_server = ForkServer.start(modules, env, self.log_path("fork-server"))

    async def _start_servers(self) -> None:
        # Adopt only servers. Leftover Runlane processes may be running outdated code.
        clients = [name for name in self._state.processes if name not in self._services]
        await asyncio.gather(*(stop_leftover(self._state, name) for name in reversed(clients)))
        for name, service in self._services.items():
            self._monitors[name] = self._create_monitor(name, service.spec)
        try:
            async with asyncio.TaskGroup() as group:
                for name in self._services:
                    group.create_task(self._start_server(name), name=f"start-{name}")
        except ExceptionGroup as group_error:
            raise group_error.exceptions[0] from None

    async def _start_server(self, name: str) -> None:
        service, monitor = self._services[name], self._monitors[name]
        await service.prepare()
        if not await monitor.adopt():
            await self._start_fresh(service, monitor)
        await service.provision()
        log.info("server_ready", name=name, pid=monitor.pid)

    async def _start_fresh(self, service: EmbeddedServer, monitor: ProcessMonitor) -> None:
        for attempt in range(START_ATTEMPTS):
            if self._reassign_busy_ports(service):
                await service.prepare()
            try:
                await monitor.start()
            except ProcessDied as error:
                # A port was taken after the check, or a killed predecessor is still exiting.
                if attempt == START_ATTEMPTS - 1:
                    raise
                log.warning("server_died_at_start", name=service.name, reason=error.detail)
                await asyncio.sleep(RETRY_S * 2**attempt)
            else:
                return

    def _reassign_busy_ports(self, service: EmbeddedServer) -> bool:
        """Forget a server's saved port numbers if they are in use, so that its next start picks free ones.

        Returns whether any of its ports was in use.
        """
        taken = [name for name in service.port_names if not is_port_free(self._state.port(name))]
        for name in taken:
            log.warning("port_taken", name=name, port=self._state.port(name))
            self._state.release_port(name)
        return bool(taken)

    def _create_monitor(self, name: str, make_spec: Callable[[], ProcessSpec]) -> ProcessMonitor:
        return ProcessMonitor(name, make_spec, self._state, self.log_path(name), self.fork_server)

    def _get_monitor(self, name: str) -> ProcessMonitor:
        monitor = self._monitors.get(name)
        if monitor is None:
            raise StackError(
                f"This Runlane instance has no {name} process. "
                f"Its processes are: {', '.join(self._monitors) or 'none'}."
            )
        return monitor

    async def _close(self) -> None:
        monitors = list(reversed(self._monitors.values()))
        servers = [monitor for monitor in monitors if monitor.name in self._services]
        last = [monitor for monitor in monitors if monitor.name in self._stopped_last]
        clients = [monitor for monitor in monitors if monitor not in (*last, *servers)]
        environment_file(self.folder).unlink(missing_ok=True)
        # Stop the servers only after all of their clients have exited.
        for group in (clients, last, servers):
            await asyncio.gather(*(monitor.stop() for monitor in group))


def _port_variable(name: str) -> str:
    return f"RUNLANE_{name.upper()}_PORT"
