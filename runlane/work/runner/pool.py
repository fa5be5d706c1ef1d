"""The pool of handler processes: one per slot, replaced whenever it exits."""

import asyncio
import json
import os
from collections.abc import Callable
from typing import Final, cast
from uuid import uuid4

import structlog

from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.core.processes import kill_group, kill_marked, python_argv
from runlane.core.tasks import new_backoff
from runlane.work.runner.ipc import (
    AttemptRequest,
    CallMessage,
    ChildMessage,
    ExtendMessage,
    FailureMessage,
    FrameDecoder,
    ProgressMessage,
    ReadyMessage,
    SuccessMessage,
    frame,
    parse_message,
)

log = structlog.get_logger(__name__)
START_TIMEOUT_S: Final = 60.0
_SETTINGS_PREFIX: Final = "RUNLANE_"
_OUTPUT_GRACE_S: Final = 1.0
_KILL_TIMEOUT_S: Final = 10.0
_STDIN, _STDOUT = 0, 1


class HandlerProcessLost(Exception):
    """A handler process exited or violated the protocol."""


MessageCallback = Callable[[ProgressMessage | ExtendMessage | CallMessage], None]


class HandlerProcess(asyncio.SubprocessProtocol):
    """The worker's handle to one handler process, which runs in its own session."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.marker = uuid4().hex
        self.lost: asyncio.Future[None] = loop.create_future()  # Resolved once the process is unusable.
        self._exited: asyncio.Future[None] = loop.create_future()
        self._frames = FrameDecoder()
        self._ready: asyncio.Future[None] = loop.create_future()
        self._result: asyncio.Future[SuccessMessage | FailureMessage] | None = None
        self._on_message: MessageCallback | None = None
        self._is_killed = False

    @classmethod
    async def start(cls, *arguments: str) -> "HandlerProcess":
        """Start a process and wait until it has imported all handler packages.

        It does not inherit the `RUNLANE_*` variables, which contain addresses and secrets.

        Raises:
            Unavailable: The process cannot be created, exits, or is not ready in time (`work.child`).
        """
        child = cls()
        try:
            await asyncio.get_running_loop().subprocess_exec(
                lambda: child,
                # Children are always killed, which would discard buffered output.
                *python_argv("runlane.work.runner.child", *arguments, unbuffered=True),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=None,
                start_new_session=True,
                env={
                    name: value for name, value in os.environ.items() if not name.startswith(_SETTINGS_PREFIX)
                }
                | {names.HANDLER_MARKER_ENV: child.marker},
            )
        except (OSError, RuntimeError) as error:  # Out of memory, processes or threads.
            raise Unavailable("Cannot create a handler process.", code="work.child") from error
        is_ready = False
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                await child._ready
            is_ready = True
        except (HandlerProcessLost, TimeoutError) as error:
            exit_status = await child.kill()
            raise Unavailable(
                f"A handler process failed to start ({exit_status}).", code="work.child"
            ) from error
        finally:
            if not is_ready:  # Also covers cancellation, which happens when another child fails to start.
                await child.kill()
        return child

    @property
    def pid(self) -> int:
        """The process id, which is also the process group id."""
        return self._transport.get_pid()

    @property
    def is_alive(self) -> bool:
        return not self.lost.done()

    async def run(
        self, request: AttemptRequest, on_message: MessageCallback
    ) -> SuccessMessage | FailureMessage:
        """Run one attempt, passing progress and extension messages to `on_message`.

        Raises:
            HandlerProcessLost: The process ended before the handler did.
        """
        if not self.is_alive:
            raise HandlerProcessLost
        self._on_message = on_message
        self._result = asyncio.get_running_loop().create_future()
        self._write({"run": request.model_dump(mode="json")})
        try:
            return await self._result
        finally:
            self._result = None

    def request_stop(self) -> None:
        self._write({"stop": True})

    def reply_to_extension(self, *, is_held: bool) -> None:
        """Reply to a lease extension request."""
        self._write({"held": is_held})

    def reply(self, call_id: int, **outcome: object) -> None:
        self._write({"reply": call_id, **outcome})

    async def kill(self) -> str:
        """Kill the process and its descendants, and describe its exit status. Idempotent."""
        self._mark_lost()
        if not self._is_killed:  # Signal only once: the pid may be reused later.
            self._is_killed = True
            kill_group(self.pid)
        await asyncio.wait({self._exited}, timeout=_KILL_TIMEOUT_S)
        kill_marked(names.HANDLER_MARKER_ENV, self.marker)
        code = self._transport.get_returncode()
        self._transport.close()
        if code is None:
            return "still running after SIGKILL"
        return f"signal {-code}" if code < 0 else f"exit code {code}"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)

    def pipe_data_received(self, fd: int, data: bytes | str) -> None:
        """Dispatch the child's messages. Invalid data, which a handler can write, marks the child as lost."""
        try:
            for body in self._frames.feed(cast("bytes", data)):
                self._dispatch(parse_message(body))
        except ValueError:
            self._mark_lost()

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        if fd == _STDOUT:
            self._mark_lost()

    def process_exited(self) -> None:
        """Wait briefly for remaining output. A descendant may keep the pipe open, so EOF may never come."""
        if not self._exited.done():
            self._exited.set_result(None)
        asyncio.get_running_loop().call_later(_OUTPUT_GRACE_S, self._mark_lost)

    def _dispatch(self, message: ChildMessage) -> None:
        result, on_message = self._result, self._on_message
        match message:
            case ReadyMessage() if not self._ready.done():
                self._ready.set_result(None)
            case ProgressMessage() | ExtendMessage() | CallMessage() if (
                on_message is not None and result is not None and not result.done()
            ):
                on_message(message)
            case SuccessMessage() | FailureMessage() if result is not None and not result.done():
                result.set_result(message)
            case _:
                raise ValueError(f"Unexpected {message.type} message from a handler process.")

    def _mark_lost(self) -> None:
        if not self.lost.done():
            self.lost.set_result(None)
            for waiting in (self._ready, self._result):
                if waiting is not None and not waiting.done():
                    waiting.set_exception(HandlerProcessLost())

    def _write(self, message: dict[str, object]) -> None:
        pipe = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(_STDIN))
        if self.is_alive and not pipe.is_closing():
            pipe.write(frame(json.dumps(message).encode()))


class ProcessPool:
    """A set of handler processes. `on_change` is called after each attempt to replace one."""

    def __init__(self, on_change: Callable[[], None], *arguments: str) -> None:
        self._arguments = arguments
        self._on_change = on_change
        self._members: set[HandlerProcess] = set()
        self._idle: list[HandlerProcess] = []

    @property
    def alive(self) -> int:
        """The number of usable processes."""
        return sum(child.is_alive for child in self._members)

    def acquire(self) -> HandlerProcess | None:
        """Take an idle process, or return None if all are busy or being replaced."""
        while self._idle:
            child = self._idle.pop()
            if child.is_alive:
                return child
        return None

    def release(self, child: HandlerProcess) -> None:
        """Return a process to the pool, unless it has died."""
        if child.is_alive:
            self._idle.append(child)

    async def start(self, size: int) -> list[HandlerProcess]:
        """Start `size` processes concurrently.

        Raises:
            Unavailable: One of them failed to start (`work.child`).
        """
        try:
            async with asyncio.TaskGroup() as starts:
                started = [starts.create_task(self._start()) for _ in range(size)]
        except ExceptionGroup as failures:
            await self.close()
            raise failures.exceptions[0] from None
        return [task.result() for task in started]

    async def supervise(self, child: HandlerProcess) -> None:
        """Replace a process, and then each replacement, whenever it is lost."""
        while True:
            await asyncio.wait({child.lost})
            await self._remove(child)
            child = await self._replace()

    async def close(self) -> None:
        """Kill all processes, including busy ones."""
        await asyncio.gather(*map(self._remove, list(self._members)))

    async def _start(self) -> HandlerProcess:
        child = await HandlerProcess.start(*self._arguments)
        self._members.add(child)
        self._idle.append(child)
        return child

    async def _replace(self) -> HandlerProcess:
        backoff = new_backoff()
        while True:
            try:
                return await self._start()
            except Unavailable as error:
                log.warning("work_child_not_started", reason=error.detail, alive=self.alive)
            finally:
                self._on_change()
            await asyncio.sleep(backoff.next().total_seconds())

    async def _remove(self, child: HandlerProcess) -> None:
        await child.kill()
        self._members.discard(child)
        if child in self._idle:
            self._idle.remove(child)
