"""The pool of handler processes: one per slot, replaced whenever it exits."""

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast
from uuid import uuid4

import structlog

from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.core.processes import kill_marked, python_argv
from runlane.core.tasks import new_backoff
from runlane.work.runner.ipc import Broke, Done, Extend, Frames, Order, Ready, Told, Word, encode, read_word

log = structlog.get_logger(__name__)
START_S: Final = 60.0
_OURS: Final = "RUNLANE_"
_LAST_WORDS_S: Final = 1.0
_DEATH_S: Final = 10.0
_STDIN, _STDOUT = 0, 1


class ChildLost(Exception):
    """A handler process exited or violated the protocol."""


Heard = Callable[[Told | Extend], None]


class Child(asyncio.SubprocessProtocol):
    """The worker's handle to one handler process, which runs in its own session."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.mark = uuid4().hex
        self.lost: asyncio.Future[None] = loop.create_future()  # Resolved once the process is unusable.
        self._exited: asyncio.Future[None] = loop.create_future()
        self._frames = Frames()
        self._ready: asyncio.Future[None] = loop.create_future()
        self._answer: asyncio.Future[Done | Broke] | None = None
        self._hear: Heard | None = None
        self._is_ended = False

    @classmethod
    async def start(cls) -> "Child":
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
                *python_argv("runlane.work.runner.child", unbuffered=True),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=None,
                start_new_session=True,
                env={name: value for name, value in os.environ.items() if not name.startswith(_OURS)}
                | {names.HANDLER_MARKER_ENV: child.mark},
            )
        except (OSError, RuntimeError) as error:  # Out of memory, processes or threads.
            raise Unavailable("Cannot create a handler process.", code="work.child") from error
        is_ready = False
        try:
            async with asyncio.timeout(START_S):
                await child._ready
            is_ready = True
        except (ChildLost, TimeoutError) as error:
            how = await child.end()
            raise Unavailable(f"A handler process failed to start ({how}).", code="work.child") from error
        finally:
            if not is_ready:  # Also covers cancellation, which happens when another child fails to start.
                await child.end()
        return child

    @property
    def pid(self) -> int:
        """The process id, which is also the process group id."""
        return self._transport.get_pid()

    @property
    def is_alive(self) -> bool:
        return not self.lost.done()

    async def run(self, order: Order, hear: Heard) -> Done | Broke:
        """Run one attempt, passing progress and extension messages to `on_message`.

        Raises:
            HandlerProcessLost: The process ended before the handler did.
        """
        if not self.is_alive:
            raise ChildLost
        self._hear = hear
        self._answer = asyncio.get_running_loop().create_future()
        self._write({"run": order.model_dump(mode="json")})
        try:
            return await self._answer
        finally:
            self._answer = None

    def ask_to_stop(self) -> None:
        self._write({"stop": True})

    def say_whether_held(self, *, is_held: bool) -> None:
        """Reply to a lease extension request."""
        self._write({"held": is_held})

    async def end(self) -> str:
        """Kill the process and its descendants, and describe its exit status. Idempotent."""
        self._lose()
        if not self._is_ended:  # Signal only once: the pid may be reused later.
            self._is_ended = True
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        await asyncio.wait({self._exited}, timeout=_DEATH_S)
        kill_marked(names.HANDLER_MARKER_ENV, self.mark)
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
                self._take(read_word(body))
        except ValueError:
            self._lose()

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        if fd == _STDOUT:
            self._lose()

    def process_exited(self) -> None:
        """Wait briefly for remaining output. A descendant may keep the pipe open, so EOF may never come."""
        if not self._exited.done():
            self._exited.set_result(None)
        asyncio.get_running_loop().call_later(_LAST_WORDS_S, self._lose)

    def _take(self, word: Word) -> None:
        asked, hear = self._answer, self._hear
        match word:
            case Ready() if not self._ready.done():
                self._ready.set_result(None)
            case Told() | Extend() if hear is not None and asked is not None and not asked.done():
                hear(word)
            case Done() | Broke() if asked is not None and not asked.done():
                asked.set_result(word)
            case _:
                raise ValueError(f"Unexpected {word.type} message from a handler process.")

    def _lose(self) -> None:
        if not self.lost.done():
            self.lost.set_result(None)
            for waiting in (self._ready, self._answer):
                if waiting is not None and not waiting.done():
                    waiting.set_exception(ChildLost())

    def _write(self, message: dict[str, object]) -> None:
        pipe = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(_STDIN))
        if self.is_alive and not pipe.is_closing():
            pipe.write(encode(message))


class Crew:
    """A set of handler processes. `on_change` is called after each attempt to replace one."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._members: set[Child] = set()
        self._free: list[Child] = []

    @property
    def alive(self) -> int:
        """The number of usable processes."""
        return sum(child.is_alive for child in self._members)

    def take(self) -> Child | None:
        """Take an idle process, or return None if all are busy or being replaced."""
        while self._free:
            child = self._free.pop()
            if child.is_alive:
                return child
        return None

    def put(self, child: Child) -> None:
        """Return a process to the pool, unless it has died."""
        if child.is_alive:
            self._free.append(child)

    async def start(self, size: int) -> list[Child]:
        """Start `size` processes concurrently.

        Raises:
            Unavailable: One of them failed to start (`work.child`).
        """
        try:
            async with asyncio.TaskGroup() as starts:
                started = [starts.create_task(self._start()) for _ in range(size)]
        except ExceptionGroup as failures:
            await self.end()
            raise failures.exceptions[0] from None
        return [each.result() for each in started]

    async def keep(self, child: Child) -> None:
        """Replace a process, and then each replacement, whenever it is lost."""
        while True:
            await asyncio.wait({child.lost})
            await self._end(child)
            child = await self._replace()

    async def end(self) -> None:
        """Kill all processes, including busy ones."""
        await asyncio.gather(*map(self._end, list(self._members)))

    async def _start(self) -> Child:
        child = await Child.start()
        self._members.add(child)
        self._free.append(child)
        return child

    async def _replace(self) -> Child:
        backoff = new_backoff()
        while True:
            try:
                return await self._start()
            except Unavailable as error:
                log.warning("work_child_not_started", reason=error.detail, alive=self.alive)
            finally:
                self._changed()
            await asyncio.sleep(backoff.next().total_seconds())

    async def _end(self, child: Child) -> None:
        await child.end()
        self._members.discard(child)
        if child in self._free:
            self._free.remove(child)
