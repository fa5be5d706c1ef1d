"""A fork server, which imports Runlane once and then forks the processes of a local installation.

Forked processes share memory and start faster, because they skip the imports. The fork server of
`multiprocessing` is not used, because the processes must be able to outlive the process that requested them.

A request consists of two file descriptors, sent to the fork server's stdin: a socket and a log file. The
forked child reads its arguments and environment from that socket, and replies with its PID. When the child
exits, the fork server writes the exit code to the socket. The fork server never sees a child's environment,
so one child's credentials cannot leak to another.

A supervisor that holds no credentials yet can fork the fork server from itself. Both then share the modules
that the supervisor has imported, which saves about 100 MiB.
"""

import asyncio
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from io import TextIOWrapper
from pathlib import Path
from typing import Final, NoReturn, Self, cast

import psutil

from runlane.core.processes import kill_process, prefer_own_packages, python_argv
from runlane.local.embedded.liveness import WatchedProcess
from runlane.local.embedded.state import ProcessRecord

PRELOAD_TIMEOUT_S: Final = 120.0
FORK_TIMEOUT_S: Final = 30.0
_KEEP_ENVIRON: Final = {"SPT_NOENV": "1"}
"""Stops setproctitle from overwriting /proc/PID/environ."""
_TITLE: Final = "runlane.fork_server"
_INTEGER: Final = struct.Struct("i")
_PYTHON: Final = python_argv("")[:-1]
"""The part of a command line before the module name."""


class ForkedProcess:
    """A process that the fork server started, with `pid` and `poll()` like those of `subprocess.Popen`."""

    def __init__(self, pid: int, channel: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._channel = channel
        self._record = ProcessRecord.from_pid(pid)

    def __del__(self) -> None:
        self._channel.close()

    def poll(self) -> int | None:
        """Return the process's exit code, or None while it is running.

        The result is -1 if the exit code is unknown because the fork server died.
        """
        if self.returncode is None:
            with suppress(BlockingIOError):
                if message := self._channel.recv(_INTEGER.size):
                    (self.returncode,) = _INTEGER.unpack(message)
                elif self._record is None or not self._record.is_alive():
                    self.returncode = -1
        return self.returncode


class ForkServer:
    """A handle to a fork server, which forks processes on request. Create one with `start`.

    The fork server exits when the current process does, but the forked processes keep running.
    """

    def __init__(
        self,
        process: subprocess.Popen[bytes] | psutil.Process,
        control: socket.socket,
        modules: Sequence[str],
        env: Mapping[str, str],
    ) -> None:
        self._process = process
        self._record = ProcessRecord.from_pid(process.pid)
        self._control = control
        self._control.setblocking(False)
        self._modules = modules
        self._interpreter_settings = _interpreter_settings(env)
        self._preloaded: asyncio.Task[bytes] | None = None

    @classmethod
    def start(cls, modules: Sequence[str], env: Mapping[str, str], log_path: Path) -> Self:
        """Start a fork server in a new Python interpreter with the environment `env`."""
        control, remote = socket.socketpair()
        with remote, log_path.open("ab") as log_file:
            process = subprocess.Popen(
                python_argv(__name__, *modules, unbuffered=True),
                stdin=remote.fileno(),
                stdout=log_file,
                stderr=subprocess.STDOUT,
                env={**env, **_KEEP_ENVIRON},
                start_new_session=True,
                umask=0o077,
            )
        return cls(process, control, modules, env)

    @classmethod
    def start_as_copy(cls, modules: Sequence[str], env: Mapping[str, str], log_path: Path) -> Self:
        """Fork a fork server from this process. Call this before starting an event loop or a thread.

        Every forked process inherits this process's memory, which must therefore hold no credentials. It also
        inherits the call stack, and leaves it with `SystemExit`, so the caller must have no cleanup pending.
        """
        control, remote = socket.socketpair()
        with remote, log_path.open("ab") as log_file:
            sys.stdout.flush()
            gc.freeze()  # Otherwise garbage collection here would copy the shared memory pages.
            if pid := os.fork():
                return cls(psutil.Process(pid), control, modules, env)
            for descriptor, source in enumerate((remote.fileno(), log_file.fileno(), log_file.fileno())):
                os.dup2(source, descriptor)
        control.close()
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        os.setsid()
        os.umask(0o077)
        os.environ.update(_KEEP_ENVIRON)
        _set_title(_TITLE)  # The first call finds the command line through the original environment.
        os.environ.clear()
        os.environ.update(env)
        cast("TextIOWrapper", sys.stdout).reconfigure(write_through=True)
        return _run(modules)

    @property
    def pid(self) -> int:
        return self._process.pid

    def watch(self) -> WatchedProcess | None:
        """Describe the fork server for a `LivenessWatch`. While it is frozen, no exit is reported."""

        async def wake() -> None:
            kill_process(self.pid, signal.SIGCHLD)

        is_alive = self._record is not None and self._record.is_alive()
        return WatchedProcess("fork-server", self.pid, wake, owns_children=False) if is_alive else None

    async def can_run(self, argv: Sequence[str], env: Mapping[str, str]) -> bool:
        """Return whether this fork server can start the command `argv` with the environment `env`.

        The command must run one of the Python modules that the fork server imports in advance. For such a
        command, this call waits until those imports have finished.
        """
        if not any(tuple(argv[: len(_PYTHON) + 1]) == python_argv(module) for module in self._modules):
            return False
        if _interpreter_settings(env) != self._interpreter_settings:
            return False
        if self._preloaded is None:
            self._preloaded = asyncio.create_task(asyncio.get_running_loop().sock_recv(self._control, 1))
        await asyncio.wait([self._preloaded], timeout=PRELOAD_TIMEOUT_S)
        is_preloaded = self._preloaded.done() and bool(self._preloaded.result())
        return is_preloaded and self._record is not None and self._record.is_alive()

    def fork(
        self, argv: Sequence[str], env: Mapping[str, str], cwd: Path | None, log_fd: int
    ) -> ForkedProcess:
        """Fork a process that runs the command in a new session. Check the command with `can_run` first.

        This method is synchronous, so that a cancellation cannot make the caller lose track of the new
        process.

        Raises:
            OSError: The server has died or cannot fork.
        """
        request = {"argv": list(argv), "env": dict(env), "cwd": str(cwd or Path.cwd())}
        channel, remote = socket.socketpair()
        with channel:
            with remote:
                socket.send_fds(self._control, [b"."], [remote.fileno(), log_fd])
            channel.settimeout(FORK_TIMEOUT_S)
            channel.sendall(json.dumps(request).encode() + b"\n")
            reply = channel.recv(_INTEGER.size)
            # A process that fails before it answers is reported by its exit code, which is at most 1.
            if not reply or (pid := _INTEGER.unpack(reply)[0]) <= 1:
                raise ChildProcessError(
                    "A Runlane process failed to start. Either the fork failed or the new process exited "
                    "immediately."
                )
            channel.setblocking(False)
            return ForkedProcess(pid, channel.dup())

    async def aclose(self) -> None:
        self._process.kill()
        await asyncio.to_thread(self._process.wait)
        if self._preloaded is not None:
            self._preloaded.cancel()
            await asyncio.wait([self._preloaded])
        self._control.close()


def fork_server_environment(env: Mapping[str, str], state_dir: Path) -> dict[str, str]:
    """Return the environment of an installation's fork server: `env` without Runlane's settings."""
    public = {name: value for name, value in env.items() if not name.startswith("RUNLANE_")}
    return {**public, "RUNLANE_STATE_DIR": str(state_dir)}


def _interpreter_settings(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that take effect only when Python starts.

    Changing them in a forked process has no effect. `PYTHONUNBUFFERED` is left out, because the fork server
    always runs unbuffered.
    """
    return {k: v for k, v in env.items() if k.startswith(("PYTHON", "LD_")) and k != "PYTHONUNBUFFERED"}


def _serve() -> tuple[int, int]:
    """Run the fork server's main loop, which forks once per request until the requesting process exits.

    This function returns only in a forked child. It returns two file descriptors: a socket to the requesting
    process, and the child's log file.
    """
    channels: dict[int, int] = {}

    def report_exits(*_: object) -> None:
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                channel = channels.pop(child[0])
                with suppress(OSError):
                    os.write(channel, _INTEGER.pack(os.waitstatus_to_exitcode(child[1])))
                os.close(channel)

    signal.signal(signal.SIGCHLD, report_exits)
    with socket.socket(fileno=os.dup(0)) as control, suppress(ConnectionError):
        control.sendall(b".")
        while descriptors := socket.recv_fds(control, 1, 2)[1]:
            channel, log_fd = descriptors
            # A child must be registered before its exit is handled.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
            if (pid := os.fork()) == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
                for inherited in channels.values():
                    os.close(inherited)
                return channel, log_fd
            channels[pid] = channel
            os.close(log_fd)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    raise SystemExit


def _set_title(title: str) -> None:
    import setproctitle

    setproctitle.setproctitle(title)


def _preload(modules: Sequence[str]) -> None:
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # Otherwise garbage collection in the children would copy the shared memory pages.
    gc.enable()


def _run(modules: Sequence[str]) -> NoReturn:
    """Import the modules and serve requests. In a forked child, run the requested module and exit."""
    prefer_own_packages()
    _preload(modules)
    channel, log_fd = _serve()
    os.setsid()
    with open(os.devnull) as null, open(log_fd, "ab"):
        for descriptor, source in enumerate((null.fileno(), log_fd, log_fd)):
            os.dup2(source, descriptor)
    with open(channel, "rb") as stream:
        request = json.loads(stream.readline())
        # Without the interpreter, because a title cannot be longer than the server's own command line.
        _set_title(" ".join(request["argv"][len(_PYTHON) :]))
        os.chdir(request["cwd"])
        os.write(channel, _INTEGER.pack(os.getpid()))
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = request["argv"][len(_PYTHON) :]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    raise SystemExit


if __name__ == "__main__":
    _set_title(_TITLE)
    _run(sys.argv[1:])
