"""A process that runs handlers, one item after the other, for the worker that has started it.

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
from contextlib import suppress
from types import FrameType
from typing import Any, BinaryIO, Final

from runlane import names
from runlane.strays import adopt_orphans, kill_descendants, kill_marked
from runlane.work.packages import load_registry
from runlane.work.registry import Registry
from runlane.work_host.attempt import Attempt
from runlane.work_host.frames import HEAD, frame, read_order
from runlane.work_host.words import Ready, Word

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
    kill_marked(names.WORK_MARK, os.environ.get(names.WORK_MARK, ""))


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
