"""Launch, readiness checks and termination of a process in the local installation."""

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import structlog

from runlane.core import errors
from runlane.core.processes import kill_group, kill_process
from runlane.local.embedded.errors import ProcessDied, StackError
from runlane.local.embedded.fork_server import ForkedProcess, ForkServer
from runlane.local.embedded.state import STOP_GRACE_S, ProcessRecord

POLL_S: Final = 0.03
MAX_PROBE_INTERVAL_S: Final = 0.25
READY_TIMEOUT_S: Final = 120.0
LOG_ROTATE_BYTES: Final = 10 * 1024 * 1024
TAIL_BYTES: Final = 1500

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """The command, environment and lifecycle hooks of a process in the local installation."""

    name: str
    argv: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    """The full environment for a server, or additions to the stack's for a Runlane process."""
    ready: Callable[[], Awaitable[None]] | None = None
    """Readiness probe that raises `Unavailable` until ready. If None, a running process is ready.

    A process without one must wake up regularly, or it counts as frozen (see `liveness`)."""
    before_start: Callable[[], None] | None = None
    """Called before every start to clean up after a crash."""
    stop_signal: signal.Signals = signal.SIGTERM
    stop_grace_s: float = STOP_GRACE_S
    """Time between the stop signal and killing the process group."""
    stops_last: bool = False
    """Whether other Runlane processes need this one while they shut down."""
    prefix: tuple[str, ...] = ()
    """Wrapper command that execs `argv`, such as `unshare`."""
    user: int | None = None
    """User and group id to run as; None keeps the caller's."""
    cwd: Path | None = None


class RunningProcess:
    """A handle to a process that was either started here or left running by an earlier start of Runlane."""

    def __init__(
        self, name: str, record: ProcessRecord, child: subprocess.Popen[bytes] | ForkedProcess | None
    ) -> None:
        self.name = name
        self.record = record
        self._child = child

    @property
    def pid(self) -> int:
        """The process ID, which is also its process group ID."""
        return self.record.pid

    def exit_code(self) -> int | None:
        """Return the exit code, or None while the process is running.

        The code is -n if signal n killed the process. It is -1 if the real code is unknown because the
        process is not a child of this one.
        """
        if self._child is not None:
            return self._child.poll()
        return None if self.record.is_alive() else -1

    async def wait(self) -> int:
        if hasattr(os, "pidfd_open"):  # Some Linux builds of Python lack it too, such as conda-forge's.
            with suppress(OSError):  # Already exited, or the kernel lacks pidfd. Fall back to polling.
                await _wait_readable(os.pidfd_open(self.pid))
        while (code := self.exit_code()) is None:  # noqa: ASYNC110  # Adopted processes send no SIGCHLD.
            await asyncio.sleep(POLL_S)
        return code

    async def stop(self, signum: signal.Signals, grace_s: float) -> int:
        """Send `signum` to the process, wait for it to exit and return its exit code.

        If it is still running after `grace_s` seconds, its whole process group is killed.
        """
        if self.exit_code() is None:
            kill_process(self.pid, signum)
            kill_process(self.pid, signal.SIGCONT)  # A suspended process would not handle it.
            try:
                return await asyncio.wait_for(self.wait(), grace_s)
            except TimeoutError:
                log.warning("process_killed", name=self.name, pid=self.pid, grace_s=grace_s)
            kill_group(self.pid)
        return await self.wait()


def launch(spec: ProcessSpec, log_path: Path, fork_server: ForkServer | None = None) -> RunningProcess:
    """Start a process in its own session, appending its output to the log.

    Raises:
        StackError: The program cannot be executed or exits immediately.
    """
    log_path.parent.mkdir(mode=0o700, exist_ok=True)  # It may have been deleted to free space.
    rotate_log(log_path)
    if spec.before_start is not None:
        spec.before_start()
    argv = [*spec.prefix, *spec.argv]
    with log_path.open("ab") as log_file:
        try:
            child: subprocess.Popen[bytes] | ForkedProcess
            if fork_server is not None:
                child = fork_server.fork(argv, spec.env, spec.cwd, log_file.fileno())
            else:
                child = subprocess.Popen(
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=log_file,
                    stderr=subprocess.STDOUT,
                    env=dict(spec.env),
                    cwd=spec.cwd,
                    user=spec.user,
                    group=spec.user,
                    extra_groups=None if spec.user is None else [],
                    start_new_session=True,
                    umask=0o077,
                )
        except OSError as error:
            raise StackError(f"Cannot start {spec.name} ({argv[0]}): {error}") from error
    record = ProcessRecord.from_pid(child.pid, spec.stop_signal, spec.stop_grace_s)
    if record is None:
        code = child.wait() if isinstance(child, subprocess.Popen) else child.poll()
        raise ProcessDied(f"{spec.name} exited immediately with code {code}.\n{format_log_tail(log_path)}")
    return RunningProcess(spec.name, record, child)


def rotate_log(path: Path) -> None:
    """Copy a large log to NAME.log.1 and empty it, so that its writers can keep it open for appending."""
    with suppress(OSError):  # A full disk must not stop the supervisor.
        if path.stat().st_size > LOG_ROTATE_BYTES:
            shutil.copy(path, path.with_suffix(".log.1"))
            os.truncate(path, 0)


async def wait_ready(
    spec: ProcessSpec, process: RunningProcess, log_path: Path, timeout_s: float | None = READY_TIMEOUT_S
) -> None:
    """Wait until the process passes its readiness probe.

    Raises:
        StackError: The process exited or was not ready within `timeout_s`.
    """
    reason = "The readiness probe did not finish."
    delay_s = POLL_S
    try:
        async with asyncio.timeout(timeout_s):
            while (problem := await _probe(spec, process, log_path)) is not None:
                reason = problem
                await asyncio.sleep(delay_s)
                delay_s = min(MAX_PROBE_INTERVAL_S, delay_s * 1.5)
    except TimeoutError as error:
        raise StackError(
            f"{spec.name} was not ready after {timeout_s} s: {reason}\n{format_log_tail(log_path)}"
        ) from error
    if (code := process.exit_code()) is not None:
        # Another process on the same port answered the probe.
        raise ProcessDied(
            f"{spec.name} exited with code {code} during its readiness probe.\n{format_log_tail(log_path)}"
        )


async def _probe(spec: ProcessSpec, process: RunningProcess, log_path: Path) -> str | None:
    """Return the reason why the process is not ready, or None if it is."""
    if (code := process.exit_code()) is not None:
        raise ProcessDied(
            f"{spec.name} exited with code {code} before it was ready.\n{format_log_tail(log_path)}"
        )
    if spec.ready is None:
        return None
    try:
        await spec.ready()
    except errors.Unavailable as error:
        return error.detail
    return None


def format_log_tail(log_path: Path) -> str:
    """Return a log's path and last lines for use in an error message."""
    try:
        content = log_path.read_bytes()[-TAIL_BYTES:].decode(errors="replace")
    except FileNotFoundError:
        content = ""
    return f"--- {log_path}\n{content}"


async def _wait_readable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    try:
        loop.add_reader(descriptor, ended.set)
        try:
            await ended.wait()
        finally:
            loop.remove_reader(descriptor)
    finally:
        os.close(descriptor)
