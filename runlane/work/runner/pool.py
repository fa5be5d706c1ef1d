"""The worker's side of one child: starts it, has it run an item, ends it with all that it has started.

The processes of a host: one for each of its slots, each replaced when it ends.
"""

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

START_S: Final = 60.0
"""Longest time until a child has imported all packages."""

_OURS: Final = "RUNLANE_"
_LAST_WORDS_S: Final = 1.0
_DEATH_S: Final = 10.0
_STDIN, _STDOUT = 0, 1


class ChildLost(Exception):
    """The child ended, or said something that cannot be."""


Heard = Callable[[Told | Extend], None]


class Child(asyncio.SubprocessProtocol):
    """A process that runs handlers, in a session of its own."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.mark = uuid4().hex
        self.lost: asyncio.Future[None] = loop.create_future()
        """Done when nothing can be expected of it any more."""
        self._exited: asyncio.Future[None] = loop.create_future()
        self._frames = Frames()
        self._ready: asyncio.Future[None] = loop.create_future()
        self._answer: asyncio.Future[Done | Broke] | None = None
        self._hear: Heard | None = None
        self._is_ended = False

    @classmethod
    async def start(cls) -> "Child":
        """Starts a child and waits until it has imported all that handlers need.

        It gets none of our settings: no address, no secret.

        Raises:
            Unavailable: there is no room for it, it ends, or is not ready in time (`work.child`).
        """
        child = cls()
        try:
            await asyncio.get_running_loop().subprocess_exec(
                lambda: child,
                # unbuffered: a child is ended by a kill, and what handlers printed would go with it
                *python_argv("runlane.work.runner.child", unbuffered=True),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=None,
                start_new_session=True,
                env={name: value for name, value in os.environ.items() if not name.startswith(_OURS)}
                | {names.HANDLER_MARKER_ENV: child.mark},
            )
        except (OSError, RuntimeError) as error:  # no memory, no process, no thread that waits for it
            raise Unavailable("a process for handlers cannot be made", code="work.child") from error
        is_ready = False
        try:
            async with asyncio.timeout(START_S):
                await child._ready
            is_ready = True
        except (ChildLost, TimeoutError) as error:
            how = await child.end()
            raise Unavailable(f"a process for handlers does not start ({how})", code="work.child") from error
        finally:
            if not is_ready:  # it may be cancelled while it is being ended, when another does not start
                await child.end()
        return child

    @property
    def pid(self) -> int:
        """Id of the process, and of its group."""
        return self._transport.get_pid()

    @property
    def is_alive(self) -> bool:
        """Whether something can be expected of it, as far as is known."""
        return not self.lost.done()

    async def run(self, order: Order, hear: Heard) -> Done | Broke:
        """Has an item worked on until its handler ends; `hear` is called with what is said meanwhile.

        Raises:
            ChildLost: the process ended before its handler did.
        """
        if not self.is_alive:
            raise ChildLost
        self._hear = hear
        self._answer = asyncio.get_running_loop().create_future()
        self._write({"run": order.message()})
        try:
            return await self._answer
        finally:
            self._answer = None

    def ask_to_stop(self) -> None:
        """Asks the handler to stop."""
        self._write({"stop": True})

    def say_whether_held(self, *, is_held: bool) -> None:
        """Answers whether the item is still ours."""
        self._write({"held": is_held})

    async def end(self) -> str:
        """Ends the process and all that it has started; answers how it ended. Harmless to repeat."""
        self._lose()
        if not self._is_ended:  # later its id may be somebody else's
            self._is_ended = True
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        await asyncio.wait({self._exited}, timeout=_DEATH_S)
        kill_marked(names.HANDLER_MARKER_ENV, self.mark)
        code = self._transport.get_returncode()
        self._transport.close()
        if code is None:
            return "it does not end"
        return f"signal {-code}" if code < 0 else f"exit code {code}"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The process is there."""
        self._transport = cast("asyncio.SubprocessTransport", transport)

    def pipe_data_received(self, fd: int, data: bytes | str) -> None:
        """It says something. What cannot be is its own loss: a handler may write to its worker, too."""
        try:
            for body in self._frames.feed(cast("bytes", data)):
                self._take(read_word(body))
        except ValueError:
            self._lose()

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        """It will say nothing more."""
        if fd == _STDOUT:
            self._lose()

    def process_exited(self) -> None:
        """It has ended. What it said last may still come; what it has started may keep its pipe for ever."""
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
                raise ValueError("nobody has asked for that")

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


log = structlog.get_logger(__name__)


class Crew:
    """Children that are free for an item, or have one. `changed`: there is another, or none could be made."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._members: set[Child] = set()
        self._free: list[Child] = []

    @property
    def alive(self) -> int:
        """How many there are."""
        return sum(child.is_alive for child in self._members)

    def take(self) -> Child | None:
        """One that is free; None: all have an item, or are being replaced."""
        while self._free:
            child = self._free.pop()
            if child.is_alive:
                return child
        return None

    def put(self, child: Child) -> None:
        """Makes one free again; it may have ended."""
        if child.is_alive:
            self._free.append(child)

    async def start(self, size: int) -> list[Child]:
        """Starts so many at once.

        Raises:
            Unavailable: one of them does not start (`work.child`).
        """
        try:
            async with asyncio.TaskGroup() as starts:
                started = [starts.create_task(self._start()) for _ in range(size)]
        except ExceptionGroup as failures:
            await self.end()
            raise failures.exceptions[0] from None
        return [each.result() for each in started]

    async def keep(self, child: Child) -> None:
        """Sees to it for ever that there is another one when this has ended."""
        while True:
            await asyncio.wait({child.lost})
            await self._end(child)
            child = await self._replace()

    async def end(self) -> None:
        """Ends all, whatever they do."""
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
