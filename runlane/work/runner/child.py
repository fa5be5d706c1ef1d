"""One attempt at an item inside a child: the context that its handler is given, and how it ended.

A process that runs handlers, one item after the other, for the worker that has started it.

Each attempt has an event loop of its own. A thread hears what the worker says, so that a handler that blocks
its loop learns that it is to stop; and it ends this process, with all that handlers have started, when the
worker is gone. Whatever a handler prints goes to where errors go.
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

Speaker = Callable[[Told | Extend], None]


class Attempt:
    """One attempt; `stop` and `answer` are called by the thread that hears the worker."""

    def __init__(self, order: Order, say: Speaker) -> None:
        self.order = order
        self._say = say
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._has_ended = False
        self._asked: deque[asyncio.Future[bool]] = deque()

    @property
    def is_stopped(self) -> bool:
        """Whether the worker wants no more of it."""
        return self._is_stopped

    def stop(self) -> None:
        """Asks the handler to stop: by its flag, and where it awaits something."""
        with self._lock:
            self._is_stopped = True
            if self._loop is not None and self._task is not None:
                self._loop.call_soon_threadsafe(self._task.cancel)

    def answer(self, *, is_held: bool) -> None:
        """Answers the oldest question whether the item is still ours."""
        with self._lock:
            if self._asked and self._loop is not None:
                self._loop.call_soon_threadsafe(_settle, self._asked.popleft(), is_held)

    def say(self, word: Told | Extend) -> bool:
        """Tells the worker, unless the attempt has ended: what is left of it would speak for the next."""
        with self._lock:
            if not self._has_ended:
                self._say(word)
            return not self._has_ended

    async def ask(self, duration: timedelta) -> bool:
        """Has the worker hold the item for so long; answers whether it is still ours."""
        seconds = min(max(duration.total_seconds(), 0.0), MAX_EXTENSION_S)
        asked = asyncio.get_running_loop().create_future()
        self._asked.append(asked)
        return self.say(Extend(duration_s=seconds)) and await asked

    async def run(self, registry: Registry) -> Done | Broke:
        """Runs the handler; answers what is to be said of its end."""
        effects = Effects(registry)
        with self._lock:
            self._loop = asyncio.get_running_loop()
            self._task = self._loop.create_task(self._handle(registry, effects))
            if self._is_stopped:
                self._task.cancel()
        try:
            await self._task
            return Done(usage=dict(effects.usage), follow_ups=tuple(map(tell_follow_up, effects.follow_ups)))
        except BaseException as error:  # noqa: BLE001  # code of others; whatever it raises is how the attempt ended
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


class _Context:
    """What a handler is given."""

    def __init__(self, item: Item[Payload], attempt: Attempt, effects: Effects) -> None:
        self._item = item
        self._attempt = attempt
        self._effects = effects

    @property
    def item(self) -> Item[Payload]:
        return self._item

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


_STDIN, _STDOUT, _STDERR = 0, 1, 2
_EXIT_CLOSED: Final = 0
_STOPS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Channel:
    """Both ends of what is said to the worker and heard from it."""

    def __init__(self, hears: BinaryIO, says: BinaryIO) -> None:
        self._hears = hears
        self._says = says
        self._lock = threading.Lock()

    def say(self, word: Word) -> None:
        """Tells the worker; a handler may have threads that do so at once.

        That the worker is gone is no error of a handler: whoever listens ends this process.
        """
        piece = frame(word.model_dump_json().encode())
        with self._lock, suppress(ConnectionError):
            self._says.write(piece)
            self._says.flush()

    def hear(self) -> dict[str, Any] | None:
        """The next message; None when the worker is gone."""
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
    """Obeys the worker until it is gone; then nothing of this process group may go on."""
    current: Attempt | None = None
    while (message := channel.hear()) is not None:
        if "run" in message:
            current = Attempt(read_order(message["run"]), channel.say)
            attempts.put(current)
        elif current is not None and "held" in message:
            current.answer(is_held=bool(message["held"]))
        elif current is not None and "stop" in message:
            current.stop()
    end_what_was_started()
    os.killpg(0, signal.SIGKILL)


def end_what_was_started() -> None:
    """Ends processes that a handler has left behind, in whatever group or session they are.

    Nothing is looked for when there is none: that is asked after each attempt.
    """
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return
    kill_descendants()  # one with an environment of its own has no mark
    kill_marked(names.HANDLER_MARKER_ENV, os.environ.get(names.HANDLER_MARKER_ENV, ""))


def take_channel() -> Channel:
    """Makes our standard input and output the channel, and leaves handlers others."""
    hears, says = os.dup(_STDIN), os.dup(_STDOUT)
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, _STDIN)
    os.dup2(_STDERR, _STDOUT)
    os.close(nothing)
    return Channel(os.fdopen(hears, "rb"), os.fdopen(says, "wb"))


def serve(channel: Channel, registry: Registry) -> None:
    """Runs what the worker asks for, until the listener ends the process."""
    attempts: queue.SimpleQueue[Attempt] = queue.SimpleQueue()
    threading.Thread(target=listen, args=(channel, attempts), daemon=True).start()
    channel.say(Ready())
    while True:
        go_on_when_told_to_stop()
        end = asyncio.run(attempts.get().run(registry))
        end_what_was_started()
        channel.say(end)


def go_on_when_told_to_stop() -> None:
    """Leaves it to the worker when to end: a terminal, a container or a service manager tells all at once.

    Signals that are ignored would be so by programs that handlers start, too; those with a handler are not.
    """
    for each in _STOPS:
        signal.signal(each, _go_on)


def _go_on(_signal: int, _frame: FrameType | None) -> None:
    pass


def let_forks_be_stopped() -> None:
    """Has forks of handlers end when they are told to: `multiprocessing` would wait for them for ever.

    Signals are held back during a fork, or one that comes before it has begun would be lost.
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


def main() -> int:
    """Serves the worker at the other ends of standard input and output."""
    go_on_when_told_to_stop()
    let_forks_be_stopped()
    adopt_orphans()
    channel = take_channel()
    serve(channel, load_registry())
    return _EXIT_CLOSED


if __name__ == "__main__":
    sys.exit(main())
