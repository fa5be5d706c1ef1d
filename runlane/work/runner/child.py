"""The handler process, which runs one attempt at a time for its parent worker.

Each attempt gets its own event loop. A thread listens to the worker, so a stop request arrives even if the
handler blocks its loop. That thread kills the process and its descendants when the worker disappears.
Handlers' standard output is redirected to standard error.
"""

import asyncio
import json
import os
import queue
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from types import FrameType
from typing import Any, BinaryIO, Final
from uuid import UUID

from runlane.core import names
from runlane.core.processes import adopt_orphans, kill_descendants, kill_marked
from runlane.work.effects import Effects, FollowUp, Options
from runlane.work.handlers import Item
from runlane.work.kinds import Kind
from runlane.work.packages import load_registry
from runlane.work.payloads import Payload
from runlane.work.registry import Registry
from runlane.work.runner.ipc import (
    HEAD,
    MAX_EXTENSION_S,
    Broke,
    Done,
    Extend,
    Order,
    Ready,
    Told,
    Word,
    frame,
    read_order,
    tell_follow_up,
    tell_of_error,
    tell_progress,
)

_STDIN, _STDOUT, _STDERR = 0, 1, 2
_STOPS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Attempt:
    """One run of a handler. The listener thread calls `stop` and `resolve_extension`."""

    def __init__(self, order: Order, say: Callable[[Told | Extend], None]) -> None:
        self.order = order
        self._say = say
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self.is_stopped = False
        self._has_ended = False
        self._asked: deque[asyncio.Future[bool]] = deque()

    def stop(self) -> None:
        """Set the handler's cancellation flag and cancel its task."""
        with self._lock:
            self.is_stopped = True
            if self._loop is not None and self._task is not None:
                self._loop.call_soon_threadsafe(self._task.cancel)

    def answer(self, *, is_held: bool) -> None:
        """Deliver the worker's reply to the oldest pending lease extension."""
        with self._lock:
            if self._asked and self._loop is not None:
                self._loop.call_soon_threadsafe(_settle, self._asked.popleft(), is_held)

    def say(self, word: Told | Extend) -> bool:
        """Send a message unless the attempt has ended, when it would be attributed to the next attempt."""
        with self._lock:
            if not self._has_ended:
                self._say(word)
            return not self._has_ended

    async def ask(self, duration: timedelta) -> bool:
        """Request a lease extension and return whether the worker still holds the item."""
        seconds = min(max(duration.total_seconds(), 0.0), MAX_EXTENSION_S)
        asked = asyncio.get_running_loop().create_future()
        self._asked.append(asked)
        return self.say(Extend(duration_s=seconds)) and await asked

    async def run(self, registry: Registry) -> Done | Broke:
        """Run the handler and return the message that reports its result."""
        effects = Effects(registry)
        with self._lock:
            self._loop = asyncio.get_running_loop()
            self._task = self._loop.create_task(self._handle(registry, effects))
            if self.is_stopped:
                self._task.cancel()
        try:
            await self._task
            return Done(usage=dict(effects.usage), follow_ups=tuple(map(tell_follow_up, effects.follow_ups)))
        except BaseException as error:  # noqa: BLE001  # Any exception from the handler is its result.
            return tell_of_error(error, effects.usage)
        finally:
            with self._lock:
                self._has_ended = True
                self._loop = None

    async def _handle(self, registry: Registry, effects: Effects) -> None:
        order = self.order
        handler = registry.handler(order.kind)
        payload = registry.read(order.kind, order.payload)
        item = Item(order.id, order.workspace_id, order.kind, payload, order.attempt)
        await handler.run(_Context(item, self, effects))


@dataclass(frozen=True, eq=False)
class _Context:
    """The implementation of `HandlerContext`."""

    item: Item[Payload]
    _attempt: Attempt
    _effects: Effects

    @property
    def is_cancelled(self) -> bool:
        return self._attempt.is_stopped

    async def extend_lease(self, duration: timedelta) -> bool:
        return await self._attempt.ask(duration)

    async def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        self._attempt.say(tell_progress(note, done, total))

    def use(self, **amounts: float) -> None:
        self._effects.use(**amounts)

    def follow_up(
        self,
        kind: Kind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: Options = Options(),  # noqa: B008  # frozen
    ) -> FollowUp:
        return self._effects.follow_up(kind, payload, after, options)


def _settle(asked: "asyncio.Future[bool]", is_held: bool) -> None:
    if not asked.done():
        asked.set_result(is_held)


class Channel:
    """The pipes to and from the worker."""

    def __init__(self, hears: BinaryIO, says: BinaryIO) -> None:
        self._hears = hears
        self._says = says
        self._lock = threading.Lock()

    def say(self, word: Word) -> None:
        """Send a message. Thread-safe, and ignores a closed pipe because the listener handles that case."""
        piece = frame(word.model_dump_json().encode())
        with self._lock, suppress(ConnectionError):
            self._says.write(piece)
            self._says.flush()

    def hear(self) -> dict[str, Any] | None:
        """Block until the next message arrives. Return None if the worker is gone."""
        head = self._hears.read(HEAD.size)
        if len(head) < HEAD.size:
            return None
        (size,) = HEAD.unpack(head)
        body = self._hears.read(size)
        if len(body) < size:
            return None
        message: dict[str, Any] = json.loads(body)
        return message


def listen(channel: Channel, attempts: "queue.SimpleQueue[Attempt]") -> None:
    """Dispatch the worker's messages until it is gone, then kill this process group."""
    current: Attempt | None = None
    while (message := channel.hear()) is not None:
        if "run" in message:
            current = Attempt(Order.model_validate(message["run"]), channel.say)
            attempts.put(current)
        elif current is not None and "held" in message:
            current.answer(is_held=bool(message["held"]))
        elif current is not None and "stop" in message:
            current.stop()
    end_what_was_started()
    os.killpg(0, signal.SIGKILL)


def end_what_was_started() -> None:
    """Kill the processes that a handler left behind, in any process group or session.

    This runs after every attempt, so it returns early if there are no children.
    """
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return
    kill_descendants()  # Also finds processes that dropped the marker from their environment.
    kill_marked(names.HANDLER_MARKER_ENV, os.environ.get(names.HANDLER_MARKER_ENV, ""))


def take_channel() -> Channel:
    """Take over stdin and stdout for the channel. Handlers get /dev/null and stderr instead."""
    hears, says = os.dup(_STDIN), os.dup(_STDOUT)
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, _STDIN)
    os.dup2(_STDERR, _STDOUT)
    os.close(nothing)
    return Channel(os.fdopen(hears, "rb"), os.fdopen(says, "wb"))


def serve(channel: Channel, registry: Registry) -> None:
    """Run attempts until the listener thread kills the process."""
    attempts: queue.SimpleQueue[Attempt] = queue.SimpleQueue()
    threading.Thread(target=listen, args=(channel, attempts), daemon=True).start()
    channel.say(Ready())
    while True:
        go_on_when_told_to_stop()
        end = asyncio.run(attempts.get().run(registry))
        end_what_was_started()
        channel.say(end)


def go_on_when_told_to_stop() -> None:
    """Ignore stop signals, which service managers send to all processes, so that the worker can drain.

    Uses a no-op handler, because programs that handlers start would inherit SIG_IGN.
    """
    for each in _STOPS:
        signal.signal(each, _go_on)


def _go_on(_signal: int, _frame: FrameType | None) -> None:
    pass


def let_forks_be_stopped() -> None:
    """Restore default signal handling in forks, or `multiprocessing` could not terminate them.

    Signals are blocked during the fork so that an early one is not lost.
    """
    forking = threading.local()

    def hold_back() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOPS)

    def let_through() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def obey() -> None:
        for each in _STOPS:
            if signal.getsignal(each) is _go_on:
                signal.signal(each, signal.SIG_DFL)
        let_through()

    os.register_at_fork(before=hold_back, after_in_parent=let_through, after_in_child=obey)


def main() -> None:
    go_on_when_told_to_stop()
    let_forks_be_stopped()
    adopt_orphans()
    channel = take_channel()
    serve(channel, load_registry())


if __name__ == "__main__":
    main()
