"""The worker's side of the fork server, which `runlane_sdk.runner.forks` describes."""

import asyncio
import json
import os
import signal
import socket
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final, cast
from uuid import uuid4

import structlog

from runlane.core.processes import kill_marked, kill_process
from runlane.work.runner.process import FreshLauncher
from runlane_sdk._transport.rest import HANDLER_MARKER_ENV

log = structlog.get_logger(__name__)

_MAX_ANSWER_BYTES: Final = 16_384
_STDOUT: Final = 1
_HINT: Final = (
    "Each process imports the application by itself, which takes more time and memory. To change that, open "
    "connections and start threads on first use or in a start hook."
)


def report_obstacle(reason: str) -> None:
    log.warning("work_processes_not_forked", reason=reason, hint=_HINT)


class ForkLauncher:
    """Forks a program's processes from a server that has imported it, or else starts them afresh.

    The server starts with the first process, and again if it has died. Its forks do not depend on it.
    """

    def __init__(self, fresh: FreshLauncher, random_states: Sequence[str]) -> None:
        self._fresh = fresh
        self._random_states = random_states
        self._server: asyncio.subprocess.Process | None = None
        self._requests: socket.socket | None = None
        self._is_refused = False
        self._lock = asyncio.Lock()

    async def launch(self, child: asyncio.SubprocessProtocol, marker: str, fds: Mapping[str, int]) -> None:
        async with self._lock:
            if self._server and self._server.returncode is not None:
                await self.close()
            if not (self._requests or self._is_refused):
                await self._start_server()
            if self._requests:
                try:
                    async with asyncio.timeout(self._fresh.limits.import_timeout_s):
                        await _Fork(child).request(self._requests, marker, fds)
                except OSError:  # Includes the timeout.
                    await self.close()
                else:
                    return
        await self._fresh.launch(child, marker, fds)  # If the import fails, this process says why.

    async def _start_server(self) -> None:
        marker = uuid4().hex
        self._requests, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._requests.setblocking(False)
        answer = b""
        try:
            with other_end:
                fds = {"requests_fd": other_end.fileno()}
                self._server = await asyncio.create_subprocess_exec(
                    *self._fresh.build_argv({**fds, "random_states": self._random_states}),
                    # The process that loaded the application has already logged what its import prints.
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=asyncio.subprocess.DEVNULL,
                    stderr=asyncio.subprocess.DEVNULL,
                    **self._fresh.build_options(marker, fds),
                )
            with suppress(TimeoutError):
                async with asyncio.timeout(self._fresh.limits.import_timeout_s):
                    answer = await asyncio.get_running_loop().sock_recv(self._requests, _MAX_ANSWER_BYTES)
        finally:
            if answer != b"null":
                await self.close()
                kill_marked(HANDLER_MARKER_ENV, marker)  # What the import has started.
        if answer != b"null":
            self._is_refused = True
            report_obstacle(json.loads(answer) if answer else "The import has failed once.")

    async def close(self) -> None:
        """Stop the server."""
        server, self._server = self._server, None
        if self._requests:
            self._requests.close()
            self._requests = None
        if server and server.returncode is None:
            kill_process(server.pid)
            await server.wait()


class _Fork(asyncio.SubprocessTransport):
    """Lets a protocol use a process of the fork server as if it were a subprocess of the worker."""

    _pid: int
    _stdin: asyncio.WriteTransport

    def __init__(self, child: asyncio.SubprocessProtocol) -> None:
        super().__init__()
        self._child = child
        self._code: int | None = None
        self._pipes = ExitStack()

    async def request(self, requests: socket.socket, marker: str, fds: Mapping[str, int]) -> None:
        """Have the server fork a process, and connect it. Raises `OSError` if that is not possible."""
        loop = asyncio.get_running_loop()
        status = asyncio.StreamReader()
        with ExitStack() as own_ends, ExitStack() as other_ends:

            def open_pipe(name: str, mode: str) -> Any:
                reader, writer = os.pipe()
                own, sent[name] = (reader, writer) if mode == "rb" else (writer, reader)
                other_ends.callback(os.close, sent[name])
                return own_ends.enter_context(open(own, mode, buffering=0))

            sent = dict(fds)
            stdin = open_pipe("stdin_fd", "wb")
            stdout = open_pipe("stdout_fd", "rb")
            codes = open_pipe("status_fd", "rb")
            message = json.dumps({"marker": marker, "names": list(sent)}).encode()
            socket.send_fds(requests, [message], list(sent.values()))
            other_ends.close()

            transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(status), codes)
            own_ends.callback(transport.close)
            if not (line := await status.readline()):
                raise ChildProcessError("The fork server did not create a process.")
            self._pid = int(line)
            self._stdin, _ = await loop.connect_write_pipe(asyncio.Protocol, stdin)
            own_ends.callback(self._stdin.close)
            transport, _ = await loop.connect_read_pipe(lambda: _Output(self._child), stdout)
            own_ends.callback(transport.close)
            self._pipes = own_ends.pop_all()
        self._child.connection_made(self)
        self._watching = asyncio.create_task(self._watch(status))

    async def _watch(self, status: asyncio.StreamReader) -> None:
        line = await status.read()
        self._code = int(line) if line else -signal.SIGKILL  # The watchdog itself was killed.
        self._child.process_exited()

    def get_pid(self) -> int:
        return self._pid

    def get_returncode(self) -> int | None:
        return self._code

    def get_pipe_transport(self, fd: int) -> asyncio.BaseTransport:  # Only stdin is asked for.
        return cast("asyncio.BaseTransport", self._stdin)

    def close(self) -> None:
        self._pipes.close()


class _Output(asyncio.Protocol):
    def __init__(self, child: asyncio.SubprocessProtocol) -> None:
        self._child = child

    def data_received(self, data: bytes) -> None:
        self._child.pipe_data_received(_STDOUT, data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._child.pipe_connection_lost(_STDOUT, exc)
