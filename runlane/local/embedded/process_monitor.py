"""Supervision of one process: starting it or taking it over, restarting it after a crash and stopping it."""

import asyncio
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

import structlog

from runlane.local.embedded.errors import StackError
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.liveness import WatchedProcess
from runlane.local.embedded.processes import READY_TIMEOUT_S, ProcessSpec, RunningProcess, launch, wait_ready
from runlane.local.embedded.state import StackState, find_by_argv, has_argv

FIRST_DELAY_S: Final = 0.1
MAX_DELAY_S: Final = 5.0
STABLE_S: Final = 10.0
"""Uptime after which the restart backoff is reset."""

log = structlog.get_logger(__name__)


class ProcessState(StrEnum):
    STARTING = "starting"
    READY = "ready"
    RESTARTING = "restarting"
    STOPPED = "stopped"
    EXTERNAL = "external"
    """Not managed here, because its URL is set in the environment."""


@dataclass(frozen=True, slots=True)
class ProcessStatus:
    name: str
    state: ProcessState
    pid: int | None
    restarts: int
    """Crashes since this supervisor started."""


class ProcessMonitor:
    """Monitor that keeps one process running between `start()` and `stop()`."""

    def __init__(
        self,
        name: str,
        make_spec: Callable[[], ProcessSpec],
        state: StackState,
        log_path: Path,
        fork_server: ForkServer | None = None,
    ) -> None:
        self.name = name
        self._make_spec = make_spec
        self._state = state
        self._log_path = log_path
        self._fork_server = fork_server
        self._process: RunningProcess | None = None
        self._task: asyncio.Task[None] | None = None
        self._phase = ProcessState.STOPPED
        self._restarts = 0
        self._delay_s = FIRST_DELAY_S
        self._changed = asyncio.Event()
        self._lock = asyncio.Lock()

    @property
    def pid(self) -> int:
        """The current PID. Raises `StackError` if the process is not running."""
        if self._process is None or self._process.exit_code() is not None:
            raise StackError(f"Process {self.name!r} is not running.")
        return self._process.pid

    def status(self) -> ProcessStatus:
        alive = self._process is not None and self._process.exit_code() is None
        pid = self._process.pid if self._process is not None and alive else None
        return ProcessStatus(self.name, self._phase, pid, self._restarts)

    def watch(self) -> WatchedProcess | None:
        """Describe the process for a `LivenessWatch`, or return None if it is not running."""
        pid = self.status().pid
        return WatchedProcess(self.name, pid, self._make_spec().ready) if pid else None

    async def adopt(self, timeout_s: float = 10.0) -> bool:
        """Start monitoring the process if it is still running from an earlier start of Runlane.

        Returns True on success. If the process does not respond or has an unexpected command line, it is
        stopped and the result is False.
        """
        spec = self._make_spec()
        record = self._state.processes.get(self.name)
        if record is None or not record.is_alive():
            # The supervisor may have been killed after starting the process but before recording it.
            record = find_by_argv(spec.argv, spec.stop_signal)
        if record is None:
            return False
        if not has_argv(record.pid, spec.argv):
            await stop_leftover(self._state, self.name)
            return False
        self._register(process := RunningProcess(self.name, record, None))
        try:
            await wait_ready(spec, process, self._log_path, timeout_s)
        except StackError as error:
            log.warning("leftover_replaced", name=self.name, pid=process.pid, reason=error.detail)
            await self.stop()
            return False
        self._start_monitoring()
        log.info("process_adopted", name=self.name, pid=process.pid)
        return True

    async def start(self) -> None:
        """Start the process, wait until it is ready and begin monitoring it.

        Raises:
            StackError: The process exited or timed out. Nothing is left running.
        """
        async with self._lock:
            await self._start()

    async def stop(self) -> None:
        """Stop the process and leave it stopped. Idempotent."""
        async with self._lock:
            await self._stop()

    async def restart(self) -> None:
        """Restart the process gracefully and wait until it is ready."""
        async with self._lock:
            await self._stop()
            await self._start()

    def kill(self) -> int:
        """Simulate a crash with SIGKILL and return the killed PID."""
        pid = self.pid
        os.kill(pid, signal.SIGKILL)
        return pid

    async def wait_for_restart(self, old_pid: int) -> int:
        """Wait until the process has been restarted and is ready, and return its new PID."""
        while True:
            status = self.status()
            if status.state is ProcessState.READY and status.pid not in (None, old_pid):
                return self.pid
            await self._changed.wait()

    async def _start(self) -> None:
        try:
            await self._launch(READY_TIMEOUT_S)
        except BaseException:  # Also clean up on cancellation.
            await self._stop()
            raise
        self._start_monitoring()

    async def _launch(self, timeout_s: float | None) -> None:
        spec = self._make_spec()
        self._set_phase(ProcessState.STARTING)
        can_fork = self._fork_server is not None and await self._fork_server.can_run(spec.argv, spec.env)
        process = launch(spec, self._log_path, self._fork_server if can_fork else None)
        self._register(process)
        await wait_ready(spec, process, self._log_path, timeout_s)
        self._set_phase(ProcessState.READY)

    def _register(self, process: RunningProcess) -> None:
        self._process = process
        self._state.record(self.name, process.record)

    def _start_monitoring(self) -> None:
        self._set_phase(ProcessState.READY)
        self._task = asyncio.create_task(self._monitor(), name=f"monitor-{self.name}")

    async def _monitor(self) -> None:
        while (process := self._process) is not None:
            since = time.monotonic()
            code = await process.wait()
            if time.monotonic() - since > STABLE_S:
                self._delay_s = FIRST_DELAY_S
            self._restarts += 1
            self._set_phase(ProcessState.RESTARTING)
            log.warning("process_died", name=self.name, exit_code=code, restarts=self._restarts)
            await self._restart_with_backoff()

    async def _restart_with_backoff(self) -> None:
        while True:
            await asyncio.sleep(self._delay_s)
            self._delay_s = min(MAX_DELAY_S, self._delay_s * 2)
            try:
                # No timeout: database recovery can be slow, and interrupting it only prolongs it.
                await self._launch(None)
            except Exception as error:  # noqa: BLE001  # Nothing else would restart the process.
                log.warning(
                    "process_restart_failed", name=self.name, reason=str(error), retry_s=self._delay_s
                )
                await self._stop_process()
            else:
                log.info("process_restarted", name=self.name, restarts=self._restarts)
                return

    async def _stop(self) -> None:
        await self._stop_monitoring()
        await self._stop_process()
        self._state.forget(self.name)
        self._set_phase(ProcessState.STOPPED)

    async def _stop_process(self) -> None:
        if self._process is not None:
            spec = self._make_spec()
            await self._process.stop(spec.stop_signal, spec.stop_grace_s)
            self._process = None

    async def _stop_monitoring(self) -> None:
        if self._task is not None:
            task, self._task = self._task, None
            task.cancel()
            await asyncio.wait([task])  # `await task` would confuse its cancellation with our own.

    def _set_phase(self, phase: ProcessState) -> None:
        self._phase = phase
        self._changed.set()  # Wakes only the current waiters.
        self._changed.clear()


async def stop_leftover(state: StackState, name: str) -> None:
    """Stop a process left over from an earlier start of Runlane, and remove it from the state file."""
    record = state.processes.get(name)
    if record is not None and record.is_alive():
        await RunningProcess(name, record, None).stop(signal.Signals(record.stop_signal), record.stop_grace_s)
        log.info("leftover_stopped", name=name, pid=record.pid)
    state.forget(name)
