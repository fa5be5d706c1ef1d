"""The supervisor of the embedded servers and Runlane processes.

It starts or adopts the servers, restarts crashed processes and stops everything in reverse order. Data
persists in the state folder between runs.
"""

import asyncio
import json
import signal
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

import structlog

from runlane.core.files import write_private
from runlane.embedded.errors import ProcessDied, StackError
from runlane.embedded.object_store import ObjectStore
from runlane.embedded.postgres import PostgresServer
from runlane.embedded.process_monitor import Keeper, ProcessState, ProcessStatus, stop_leftover
from runlane.embedded.processes import ProcessSpec
from runlane.embedded.services import Service
from runlane.embedded.shutdown import start_watchdog
from runlane.embedded.state import State, hold_lock, is_port_free, prepare_folder
from runlane.embedded.temporal import TemporalServer
from runlane.embedded.urls import StackUrls, environment_file, is_external, running_environment
from runlane.embedded.valkey import ValkeyServer

__all__ = ["SERVERS", "Stack", "running_environment", "stop_requested"]

SERVERS: Final[Mapping[str, type[Service]]] = {
    "postgres": PostgresServer,
    "valkey": ValkeyServer,
    "s3": ObjectStore,
    "temporal": TemporalServer,
}
START_ATTEMPTS: Final = 5
RETRY_S: Final = 0.2

log = structlog.get_logger(__name__)


class Stack:
    """A running stack, created by `Stack.open` and bound to that event loop."""

    def __init__(self, folder: Path, env: Mapping[str, str], state: State) -> None:
        self.folder = folder
        self._env = dict(env)
        self._state = state
        self._keepers: dict[str, Keeper] = {}
        self._is_detached = False
        self._services: dict[str, Service] = {
            name: server(folder / name, state, self._env)
            for name, server in SERVERS.items()
            if not is_external(name, env)
        }

    @classmethod
    @asynccontextmanager
    async def open(
        cls, state_dir: Path, env: Mapping[str, str], *, guarded: bool = False
    ) -> AsyncIterator[Self]:
        """Run a state folder's servers for the duration of the block.

        Servers that are configured in `env` (see `EXTERNAL_VARIABLES`) are not started. If this process is
        killed, the servers keep running for the next `open` to adopt, unless `guarded` is set.

        Raises:
            StackBusy: Another process is using the folder.
            StackError: A server failed to start. The others have been stopped.
        """
        folder = prepare_folder(state_dir)
        with hold_lock(folder):
            state = State.load(folder)
            state.save()
            stack = cls(folder, env, state)
            guard = await start_watchdog(folder) if guarded else None
            try:
                await stack._start_servers()
                write_private(environment_file(folder), json.dumps(stack.environment(), indent=1).encode())
                yield stack
            finally:
                await stack._close()
                if guard is not None:
                    await guard.communicate(b"\n")

    @property
    def urls(self) -> StackUrls:
        return StackUrls.from_environment(self.environment())

    @property
    def database_admin(self) -> str | None:
        """The superuser URL of the embedded PostgreSQL, or None if PostgreSQL is external."""
        server = self._services.get("postgres")
        return server.admin_url if isinstance(server, PostgresServer) else None

    def environment(self) -> dict[str, str]:
        """Return the RUNLANE_* variables for connecting to this stack, including the caller's."""
        own = {
            "RUNLANE_STATE_DIR": str(self.folder),
            "RUNLANE_KEY_PEPPER": self._state.secret("key_pepper"),
            "RUNLANE_SECRET_KEYS": self._state.secret("secret_key"),
            "RUNLANE_GATEWAY_PORT": str(self._state.port("gateway")),
        }
        values = own | {name: value for name, value in self._env.items() if name.startswith("RUNLANE_")}
        for service in self._services.values():
            values |= service.environment()
        return values

    def port(self, name: str) -> int:
        """Return the named loopback port, allocating a free one on first use."""
        return self._state.port(name)

    def log_path(self, name: str) -> Path:
        return self.folder / "logs" / f"{name}.log"

    async def start_process(self, spec: ProcessSpec) -> int:
        """Start and supervise a Runlane process, and return its PID once it is ready.

        `spec.env` overrides the stack's environment, which overrides the caller's.

        Raises:
            StackError: The name is in use, or the process exited or timed out. Includes the end of its log.
        """
        if spec.name in self._keepers:
            raise StackError(f"Process {spec.name!r} is already part of this stack.")
        whole = replace(spec, env=self._env | self.environment() | dict(spec.env))
        keeper = self._keepers[spec.name] = self._keeper(spec.name, lambda: whole)
        try:
            await keeper.start()
        except BaseException:
            del self._keepers[spec.name]
            raise
        return keeper.pid

    async def stop_process(self, name: str) -> None:
        await self._keeper_of(name).stop()

    async def resume_process(self, name: str) -> int:
        """Start a stopped process and return its PID once it is ready."""
        keeper = self._keeper_of(name)
        await keeper.start()
        return keeper.pid

    async def restart(self, name: str) -> int:
        """Restart a process gracefully and return its new PID once it is ready."""
        keeper = self._keeper_of(name)
        await keeper.restart()
        return keeper.pid

    def kill(self, name: str) -> int:
        """Simulate a crash with SIGKILL and return the killed PID. The process is restarted."""
        return self._keeper_of(name).kill()

    async def recovered(self, name: str, old_pid: int) -> int:
        """Wait until a replacement for `old_pid` is ready and return its PID."""
        return await self._keeper_of(name).recovered(old_pid)

    def pid(self, name: str) -> int:
        """Return a process's PID. Raises `StackError` if it is not running."""
        return self._keeper_of(name).pid

    def status(self) -> list[ProcessStatus]:
        """Return the status of every server and process, in start order."""
        external = [
            ProcessStatus(name, ProcessState.EXTERNAL, None, 0, adopted=False)
            for name in SERVERS
            if name not in self._services
        ]
        return external + [keeper.status() for keeper in self._keepers.values()]

    def detach(self) -> None:
        """Leave all processes running when the block exits."""
        self._is_detached = True

    async def _start_servers(self) -> None:
        # Adopt only servers. Leftover Runlane processes may be running outdated code.
        products = [name for name in self._state.processes if name not in self._services]
        await asyncio.gather(*(stop_leftover(self._state, name) for name in reversed(products)))
        for name, service in self._services.items():
            self._keepers[name] = self._keeper(name, service.spec)
        try:
            async with asyncio.TaskGroup() as group:
                for name in self._services:
                    group.create_task(self._start_server(name), name=f"start-{name}")
        except ExceptionGroup as group_error:
            raise group_error.exceptions[0] from None

    async def _start_server(self, name: str) -> None:
        service, keeper = self._services[name], self._keepers[name]
        await service.prepare()
        if not await keeper.adopt():
            await self._start_fresh(service, keeper)
        await service.finish()
        log.info("server_ready", name=name, pid=keeper.pid)

    async def _start_fresh(self, service: Service, keeper: Keeper) -> None:
        for attempt in range(START_ATTEMPTS):
            if self._settle_ports(service):
                await service.prepare()
            try:
                await keeper.start()
            except ProcessDied as error:
                # A port was taken after the check, or a killed predecessor is still exiting.
                if attempt == START_ATTEMPTS - 1:
                    raise
                log.warning("server_died_at_start", name=service.name, reason=error.detail)
                await asyncio.sleep(RETRY_S * 2**attempt)
            else:
                return

    def _settle_ports(self, service: Service) -> bool:
        """Reassign ports that other processes are using, and return whether there were any."""
        taken = [name for name in service.port_names if not is_port_free(self._state.port(name))]
        for name in taken:
            log.warning("port_taken", name=name, port=self._state.port(name))
            self._state.forget_port(name)
        return bool(taken)

    def _keeper(self, name: str, make_spec: Callable[[], ProcessSpec]) -> Keeper:
        return Keeper(name, make_spec, self._state, self.log_path(name))

    def _keeper_of(self, name: str) -> Keeper:
        keeper = self._keepers.get(name)
        if keeper is None:
            raise StackError(
                f"This stack has no {name} process. It has: {', '.join(self._keepers) or 'none'}."
            )
        return keeper

    async def _close(self) -> None:
        keepers = list(reversed(self._keepers.values()))
        if self._is_detached:
            await asyncio.gather(*(keeper.detach() for keeper in keepers))
            return
        products = [keeper for keeper in keepers if keeper.name not in self._services]
        servers = [keeper for keeper in keepers if keeper.name in self._services]
        environment_file(self.folder).unlink(missing_ok=True)
        # Stop the servers only after all of their clients have exited.
        for wave in (products, servers):
            await asyncio.gather(*(keeper.stop() for keeper in wave))


async def stop_requested() -> None:
    """Wait for SIGINT or SIGTERM."""
    loop = asyncio.get_running_loop()
    asked = asyncio.Event()
    signals = (signal.SIGINT, signal.SIGTERM)
    for each in signals:
        loop.add_signal_handler(each, asked.set)
    try:
        await asked.wait()
    finally:
        for each in signals:
            loop.remove_signal_handler(each)
