"""Management of a scan worker's tool processes: starting them, reading their output and killing them.

The worker does not fork these processes itself. It asks the launcher to do so.
"""

import asyncio
import json
import math
import os
import socket
import subprocess
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from io import FileIO
from pathlib import Path
from typing import Final, Self

import structlog

from runlane.core.errors import Unavailable
from runlane.core.processes import kill_group, python_argv
from runlane.scanning.worker.confinement import BLANK_MARK, MARK, ResourceLimits
from runlane.scanning.worker.lines import MAX_LINE_BYTES, LineSplitter

STDERR_TAIL_BYTES: Final = 16 * 1024

_READ_BYTES: Final = 65_536
_EOF_GRACE_S: Final = 2.0  # An unkillable descendant may hold the pipes open after the child exits.

_CLOSE_GRACE_S: Final = 5.0
_START_ATTEMPTS: Final = 3
_START_RETRY_S: Final = 0.2
CHECK_INTERVAL_S: Final = 0.5
"""How often running tools are checked for timeouts."""

IDLE_TIMEOUT_S: Final = 5.0
"""How long a child without work is kept for reuse."""

MAX_IDLE_CHILDREN: Final = 32

START_INTERVAL_S: Final = 0.1
"""The longest time between two starts of interchangeable children while batches are waiting for one."""

log = structlog.get_logger(__name__)


class _StderrBuffer(asyncio.Protocol):
    """An asyncio protocol that keeps only the last part of a child process's stderr."""

    def __init__(self) -> None:
        self.tail = bytearray()
        self.received_bytes = 0
        self.closed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        self.tail += data
        del self.tail[:-STDERR_TAIL_BYTES]

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


def _open_pipe(descriptor: int, mode: str) -> FileIO:
    """Wrap a pipe's file descriptor in a file object for an asyncio transport."""
    # Close the descriptor exactly once, because another thread may reuse its number right away. uvloop closes
    # it itself; under the standard asyncio loop, the file object must close it.
    return FileIO(descriptor, mode, closefd=isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop))


class _ChildPipes:
    """The worker's ends of a child's stdin, stdout and stderr."""

    def __init__(
        self,
        stdin: asyncio.StreamWriter,
        stdout: tuple[asyncio.StreamReader, asyncio.ReadTransport],
        stderr: tuple[_StderrBuffer, asyncio.ReadTransport],
    ) -> None:
        self.stdin = stdin
        self.stderr, self._stderr_transport = stderr
        self._stdout, self._stdout_transport = stdout
        self._is_reading = False

    @classmethod
    async def open(cls) -> tuple[_ChildPipes, tuple[int, int, int]]:
        """Create the stdin, stdout and stderr pipes for a child process.

        Returns this process's ends of the pipes, and the file descriptors of the child's ends, which the
        caller must close.
        """
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        # Each pipe is created just before its transport, which closes this end even if connecting fails.
        with ExitStack() as on_failure:
            stdout, child_stdout = os.pipe()
            on_failure.callback(os.close, child_stdout)
            stdout_transport, _ = await loop.connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(reader), _open_pipe(stdout, "rb")
            )
            on_failure.callback(stdout_transport.close)

            stderr, child_stderr = os.pipe()
            on_failure.callback(os.close, child_stderr)
            stderr_transport, tail = await loop.connect_read_pipe(_StderrBuffer, _open_pipe(stderr, "rb"))
            on_failure.callback(stderr_transport.close)

            child_stdin, stdin = os.pipe()
            on_failure.callback(os.close, child_stdin)
            # StreamReaderProtocol is used only for its write flow control.
            stdin_transport, protocol = await loop.connect_write_pipe(
                lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader()), _open_pipe(stdin, "wb")
            )
            on_failure.pop_all()
        writer = asyncio.StreamWriter(stdin_transport, protocol, None, loop)
        pipes = cls(writer, (reader, stdout_transport), (tail, stderr_transport))
        return pipes, (child_stdin, child_stdout, child_stderr)

    async def read(self) -> bytes:
        """Read the next chunk of stdout, or `b""` at EOF."""
        self._is_reading = True
        try:
            return await self._stdout.read(_READ_BYTES)
        finally:
            self._is_reading = False

    def schedule_eof(self) -> None:
        """Close the pipes of a child process that has exited, after a short delay to read any last output."""
        self._abort_stdin()
        asyncio.get_running_loop().call_later(_EOF_GRACE_S, self._force_eof)

    def close(self) -> None:
        self._abort_stdin()
        self._stdout_transport.close()
        self._stderr_transport.close()

    def _abort_stdin(self) -> None:
        if not self.stdin.is_closing():
            self.stdin.transport.abort()

    def _force_eof(self) -> None:
        self._stderr_transport.close()
        if self._stdout_transport.is_closing():
            return
        if self._is_reading:
            self._stdout_transport.close()
        else:
            # Keep unread output until a reader requests it.
            asyncio.get_running_loop().call_later(_EOF_GRACE_S, self._force_eof)


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """The program, environment and limits with which to start a scan tool's process."""

    attempt: str
    """Value of RUNLANE_ATTEMPT, which marks the process and its descendants. At most 199 bytes."""
    timeout_s: float
    """The time after which the child gets SIGTERM. SIGKILL follows two seconds later."""
    probe: str | None = None
    argv: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    """The child's environment variables besides PATH, LANG and TMPDIR. It inherits no others."""
    cwd: str = "/"
    output_cap_bytes: int = 64 * 1024 * 1024
    """The maximum size of the child's output. It is killed if it writes more."""
    max_line_bytes: int = MAX_LINE_BYTES
    limits: ResourceLimits = field(default_factory=ResourceLimits)


@dataclass(frozen=True, slots=True)
class ExitInfo:
    code: int | None
    """The exit code, -n for signal n, or None if the launcher died before reporting it."""
    wall_exceeded: bool = False
    lost: bool = False
    """Whether the child was killed because the launcher died."""


@contextmanager
def call_periodically(
    callback: Callable[[bool], None], interval_s: float = CHECK_INTERVAL_S
) -> Iterator[None]:
    """Call `callback(was_paused)` every `interval_s` seconds until the `with` block ends.

    `was_paused` is true if the call is more than one interval late, which means that the event loop was
    blocked. No child process's output was read during that time, so the callback should not treat a lack of
    output as a hang.
    """
    periodic = _PeriodicCall(callback, interval_s)
    try:
        yield
    finally:
        periodic.timer.cancel()


# This is a class because a closure that schedules itself would leave a reference cycle behind.
class _PeriodicCall:
    """A timer that calls `callback` every `interval_s` seconds."""

    def __init__(self, callback: Callable[[bool], None], interval_s: float) -> None:
        self._callback = callback
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self._schedule()

    def _schedule(self) -> None:
        self.timer = self._loop.call_later(self._interval_s, self._call, self._loop.time() + self._interval_s)

    def _call(self, due: float) -> None:
        self._schedule()
        self._callback(self._loop.time() - due > self._interval_s)


class ChildProcess:
    """A running child process. Leaving its context kills it if necessary and closes its pipes."""

    def __init__(self, connection: _Connection, child_id: int, spec: ChildSpec, pipes: _ChildPipes) -> None:
        self._connection = connection
        self._number = child_id
        self._pipes = pipes
        self._ended: asyncio.Future[ExitInfo] = asyncio.get_running_loop().create_future()
        self.deadline = asyncio.get_running_loop().time() + spec.timeout_s
        """The event loop time at which the launcher terminates the child."""
        self.pid = 0
        """The process and process group ID, or 0 until the launcher reports it."""
        self._output = LineSplitter(spec.output_cap_bytes, spec.max_line_bytes)
        self.truncated = False
        """Whether the child was killed for exceeding the output or line length limit."""

    @property
    def stderr_tail(self) -> bytes:
        """The last 16 KiB that the child process wrote to stderr. It is complete once `wait` has returned."""
        return bytes(self._pipes.stderr.tail)

    @property
    def received_bytes(self) -> int:
        """The number of bytes received on stdout and stderr."""
        return self._output.received_bytes + self._pipes.stderr.received_bytes

    @property
    def has_ended(self) -> bool:
        return self._ended.done()

    def write(self, data: bytes) -> None:
        """Queue data for the child's stdin. Does nothing if the child has closed it or has exited.

        This never waits, so a child that ignores its input cannot keep the caller from reading its output.
        """
        if not self._pipes.stdin.is_closing():  # uvloop would raise RuntimeError.
            self._pipes.stdin.write(data)

    def close_stdin(self) -> None:
        """Close the child's stdin once the queued data has been written."""
        self._pipes.stdin.close()

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield stdout lines without newlines until the child exits or exceeds its output limit."""
        while chunk := await self._pipes.read():
            lines = self._output.feed(chunk)
            if self._output.limit_exceeded:
                self.truncated = True
                self.kill()
                return
            for line in lines:
                yield line
        for line in self._output.flush():
            yield line

    async def wait(self) -> ExitInfo:
        """Wait for the child to exit. The caller must read its output, or a full pipe will block it."""
        info = await asyncio.shield(self._ended)
        await self._pipes.stderr.closed.wait()
        return info

    def kill(self) -> None:
        """Kill the child's process group, unless the child has already exited."""
        if not self._ended.done():
            self._connection.send({"kill": self._number})

    def close(self) -> None:
        """Kill the child and close its pipes, without waiting for it to exit."""
        self.kill()
        self._pipes.close()

    def reset_output(self) -> None:
        """Clear the output byte counts and saved stderr before reusing this process for a new batch."""
        self._output.received_bytes = self._pipes.stderr.received_bytes = 0
        self._pipes.stderr.tail.clear()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.kill()
        try:
            await asyncio.shield(self._ended)
        finally:
            self._pipes.close()

    def set_exited(self, info: ExitInfo) -> None:
        self._ended.set_result(info)
        self._pipes.schedule_eof()


@dataclass(slots=True)
class _StartPacing:
    """A limit on how often new processes are started for one scan tool and run.

    For `interval_s` seconds after a process starts, batches wait to reuse an existing process instead of
    starting another.
    """

    interval_s: float
    last_start_at: float = -math.inf
    first_in_line: asyncio.Lock = field(default_factory=asyncio.Lock)
    released: asyncio.Event = field(default_factory=asyncio.Event)


class Launcher:
    """A client of the launcher.

    If the launcher crashes, this client restarts it.
    """

    def __init__(self, fingerprints: Path | None = None) -> None:
        self._arguments = [str(fingerprints.absolute())] if fingerprints else []
        self._connection: _Connection | None = None
        self._starting = asyncio.Lock()
        self._idle: dict[ChildProcess, tuple[Hashable, asyncio.TimerHandle]] = {}
        self._pacing: dict[Hashable, _StartPacing] = {}

    async def launch(self, spec: ChildSpec) -> ChildProcess:
        """Start a child process.

        Raises:
            Unavailable: The child could not be started or the launcher crashed. A retry may succeed.
        """
        try:
            connection = await self._ensure_connected()
            return await connection.launch(spec)
        except OSError as error:  # For example, the worker has run out of file descriptors.
            raise Unavailable(f"The child process could not be started: {error}") from error

    async def launch_with_retries(self, spec: ChildSpec) -> ChildProcess:
        for _ in range(_START_ATTEMPTS - 1):
            try:
                return await self.launch(spec)
            except Unavailable as error:
                log.warning("child_start_failed", program=spec.probe or spec.argv[0], detail=error.detail)
            await asyncio.sleep(_START_RETRY_S)
        return await self.launch(spec)

    def keep_idle(self, key: Hashable, child: ChildProcess) -> None:
        """Keep an idle child process so that `wait_for_idle` can return it for the same `key`.

        The process is killed if it is not reused within `IDLE_TIMEOUT_S` seconds.
        """
        if len(self._idle) >= MAX_IDLE_CHILDREN:
            self._remove_idle(next(iter(self._idle))).close()
        timer = asyncio.get_running_loop().call_later(
            IDLE_TIMEOUT_S, lambda: self._remove_idle(child).close()
        )
        self._idle[child] = key, timer
        if pacing := self._pacing.get(key):
            pacing.interval_s = START_INTERVAL_S
            pacing.released.set()

    async def wait_for_idle(self, key: Hashable, timeout_s: float) -> ChildProcess | None:
        """Return an idle child process for reuse, or None if the caller should start a new one.

        A process qualifies if it was passed to `keep_idle` with the same `key`, and will not reach its time
        limit within `timeout_s` seconds.

        This may wait briefly for a busy process to become idle, so that many short batches can share a few
        processes.
        """
        # Each start halves the wait, so the total delay stays below twice START_INTERVAL_S.
        loop = asyncio.get_running_loop()
        pacing = self._get_pacing(key, loop.time())
        async with pacing.first_in_line:
            while (child := self._take_idle(key, timeout_s)) is None:
                if (delay_s := pacing.last_start_at + pacing.interval_s - loop.time()) <= 0:
                    pacing.last_start_at, pacing.interval_s = loop.time(), pacing.interval_s / 2
                    break
                pacing.released.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(delay_s):
                        await pacing.released.wait()
        return child

    def _get_pacing(self, key: Hashable, now: float) -> _StartPacing:
        self._pacing = {
            other: pacing
            for other, pacing in self._pacing.items()
            if pacing.first_in_line.locked() or now < pacing.last_start_at + START_INTERVAL_S
        }
        return self._pacing.setdefault(key, _StartPacing(START_INTERVAL_S))

    def _take_idle(self, key: Hashable, timeout_s: float) -> ChildProcess | None:
        deadline = asyncio.get_running_loop().time() + timeout_s
        for child, (child_key, _) in reversed(self._idle.items()):
            if child_key == key and child.deadline >= deadline and not child.has_ended:
                child.reset_output()
                return self._remove_idle(child)
        return None

    def _remove_idle(self, child: ChildProcess) -> ChildProcess:
        _, timer = self._idle.pop(child)
        timer.cancel()
        return child

    @property
    def pid(self) -> int | None:
        return None if self._connection is None else self._connection.process.pid

    async def __aenter__(self) -> Self:
        await self._ensure_connected()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop the launcher process, which kills all scan tools that it has started."""
        for child in list(self._idle):
            self._remove_idle(child).close()
        if self._connection is not None:
            await self._connection.close()

    async def _ensure_connected(self) -> _Connection:
        async with self._starting:
            if self._connection is None or self._connection.is_lost:
                if self._connection is not None:
                    await self._connection.close()
                self._connection = _Connection(self._arguments)
            return self._connection


class _Connection:
    """The connection to one launcher process. It cannot be reused after that process exits."""

    def __init__(self, arguments: list[str]) -> None:
        self._loop = asyncio.get_running_loop()
        worker_end, remote_end = socket.socketpair()
        worker_end.setblocking(False)
        with remote_end:
            self.process = subprocess.Popen(
                python_argv("runlane.scanning.worker.launcher", str(remote_end.fileno()), *arguments),
                pass_fds=[remote_end.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=_launcher_environment(),
                start_new_session=True,
            )
        self._socket = worker_end
        self._last_id = 0
        self._children: dict[int, ChildProcess] = {}
        self._starting: dict[int, asyncio.Future[int]] = {}
        self._unsent: deque[tuple[bytes, tuple[int, ...]]] = deque()
        self.is_lost = False
        self._reading = asyncio.create_task(self._read_replies(), name="launcher replies")

    async def launch(self, spec: ChildSpec) -> ChildProcess:
        pipes, remote_end = await _ChildPipes.open()
        self._last_id += 1
        child_id = self._last_id
        child = ChildProcess(self, child_id, spec, pipes)
        started: asyncio.Future[int] = self._loop.create_future()
        self._children[child_id] = child
        self._starting[child_id] = started
        self.send(_build_request(child_id, spec), remote_end)
        if self.is_lost:  # The launcher died while the pipes were being opened, so no reply will arrive.
            self._abandon_children()
        try:
            child.pid = await started
        except BaseException:
            # The launch failed or was cancelled. Kill the child in case it starts anyway.
            child.close()
            raise
        finally:
            self._starting.pop(child_id, None)
        return child

    def send(self, message: Mapping[str, object], descriptors: tuple[int, ...] = ()) -> None:
        """Queue a message for the launcher process.

        `descriptors` are file descriptors to attach to the message. They are closed once they are sent.
        """
        self._unsent.append((json.dumps(message).encode() + b"\n", descriptors))
        self._flush()

    async def close(self) -> None:
        self._reading.cancel()
        await asyncio.wait([self._reading])
        if not self.is_lost:
            self._disconnect()  # The reader was cancelled before it started.
        try:
            await asyncio.to_thread(self.process.wait, _CLOSE_GRACE_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            await asyncio.to_thread(self.process.wait)

    def _flush(self) -> None:
        try:
            while self._unsent:
                data, descriptors = self._unsent[0]
                sent = len(data) if self.is_lost else socket.send_fds(self._socket, [data], [*descriptors])
                for descriptor in descriptors:  # They were sent with the first byte.
                    os.close(descriptor)
                self._unsent[0] = (data[sent:], ())
                if sent == len(data):
                    self._unsent.popleft()
        except BlockingIOError:
            self._loop.add_writer(self._socket, self._flush)
            return
        except OSError:
            return  # The launcher has died. The reader detects this and empties the queue.
        if not self.is_lost:
            self._loop.remove_writer(self._socket)

    async def _read_replies(self) -> None:
        rest = b""
        try:
            while data := await self._loop.sock_recv(self._socket, _READ_BYTES):
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    self._handle_reply(json.loads(line))
            log.warning("launcher_lost", pid=self.process.pid, children=len(self._children))
        except OSError as error:
            log.warning("launcher_lost", pid=self.process.pid, children=len(self._children), error=str(error))
        finally:
            self._disconnect()

    def _handle_reply(self, reply: dict[str, object]) -> None:
        match reply:
            case {"id": int(child_id), "pid": int(pid)}:
                if started := self._take_pending_start(child_id):
                    started.set_result(pid)
            case {"id": int(child_id), "error": str(error)}:
                self._children.pop(child_id).set_exited(ExitInfo(None, lost=True))
                if started := self._take_pending_start(child_id):
                    started.set_exception(Unavailable(f"The child process could not be started: {error}"))
            case {"id": int(child_id), "exit": int(code), "wall_exceeded": bool(wall_exceeded)}:
                self._children.pop(child_id).set_exited(ExitInfo(code, wall_exceeded))

    def _take_pending_start(self, child_id: int) -> asyncio.Future[int] | None:
        """Return the future that a launch is waiting for, or None if it has ended or was cancelled."""
        started = self._starting.pop(child_id, None)
        return None if started is None or started.cancelled() else started

    def _disconnect(self) -> None:
        """Close the socket, fail pending launches and kill all children."""
        self.is_lost = True
        self._loop.remove_writer(self._socket)
        self._socket.close()
        self._flush()
        self._abandon_children()

    def _abandon_children(self) -> None:
        for child_id, child in self._children.items():
            if started := self._take_pending_start(child_id):
                started.set_exception(Unavailable("The launcher process exited unexpectedly."))
            if child.pid:
                kill_group(child.pid)  # Children die with the launcher, but their descendants do not.
            child.set_exited(ExitInfo(None, lost=True))
        self._children.clear()


def _build_request(child_id: int, spec: ChildSpec) -> dict[str, object]:
    return {
        "id": child_id,
        "attempt": spec.attempt,
        "timeout_s": spec.timeout_s,
        "probe": spec.probe,
        "argv": list(spec.argv),
        "env": dict(spec.env),
        "cwd": spec.cwd,
        "limits": asdict(spec.limits),
    }


def _launcher_environment() -> dict[str, str]:
    """Return the few environment variables that are passed on to the launcher process and to scan tools."""
    return {
        "PATH": os.environ.get("PATH", os.defpath),
        "LANG": "C.UTF-8",
        "TMPDIR": tempfile.gettempdir(),
        MARK: BLANK_MARK,
    }
