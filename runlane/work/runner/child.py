"""The handler process, which runs one attempt at a time for its parent worker.

Each attempt gets its own event loop. A thread listens to the worker, so a stop request arrives even if the
handler blocks its loop. That thread kills the process and its descendants when the worker disappears.
Handlers' standard output is redirected to standard error.
"""

import asyncio
import itertools
import json
import os
import queue
import resource
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from types import FrameType
from typing import Any, BinaryIO, Final
from uuid import UUID

from runlane.core import names
from runlane.core.processes import adopt_orphans, kill_descendants, kill_marked
from runlane.work.effects import ArgsT, Function, ResultT, Writer
from runlane.work.failures import PermanentError, TransientError
from runlane.work.handlers import AttemptEffects, CurrentItem, FollowUp, FollowUpOptions
from runlane.work.kinds import WorkKind
from runlane.work.payloads import Payload
from runlane.work.registry import KindRegistry, load_registry
from runlane.work.runner.ipc import (
    LENGTH_PREFIX,
    MAX_EXTENSION_S,
    AttemptRequest,
    CallMessage,
    ChildMessage,
    ExtendMessage,
    FailureMessage,
    ProgressMessage,
    ReadyMessage,
    SuccessMessage,
    WriteSpec,
    build_failure,
    build_follow_up,
    build_progress,
    frame,
)

_STDIN, _STDOUT, _STDERR = 0, 1, 2
_CALL_IDS: Final = itertools.count()
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class HandlerAttempt:
    """One run of a handler. The listener thread calls `stop` and `resolve_extension`."""

    def __init__(
        self, request: AttemptRequest, send: Callable[[ProgressMessage | ExtendMessage | CallMessage], None]
    ) -> None:
        self.request = request
        self._send = send
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self.is_stopped = False
        self._has_ended = False
        self._pending_extensions: deque[asyncio.Future[bool]] = deque()
        self.calls: dict[int, Future[dict[str, Any]]] = {}
        self.writes: list[WriteSpec] = []

    def stop(self) -> None:
        """Set the handler's cancellation flag and cancel its task."""
        with self._lock:
            self.is_stopped = True
            if self._loop is not None and self._task is not None:
                self._loop.call_soon_threadsafe(self._task.cancel)

    def resolve_extension(self, *, is_held: bool) -> None:
        """Deliver the worker's reply to the oldest pending lease extension."""
        with self._lock:
            if self._pending_extensions and self._loop is not None:
                self._loop.call_soon_threadsafe(_resolve, self._pending_extensions.popleft(), is_held)

    def send(self, message: ProgressMessage | ExtendMessage | CallMessage) -> bool:
        """Send a message unless the attempt has ended, when it would be attributed to the next attempt."""
        with self._lock:
            if not self._has_ended:
                self._send(message)
            return not self._has_ended

    async def extend_lease(self, duration: timedelta) -> bool:
        """Request a lease extension and return whether the worker still holds the item."""
        seconds = min(max(duration.total_seconds(), 0.0), MAX_EXTENSION_S)
        reply = asyncio.get_running_loop().create_future()
        self._pending_extensions.append(reply)
        return self.send(ExtendMessage(duration_s=seconds)) and await reply

    async def run(self, registry: KindRegistry) -> SuccessMessage | FailureMessage:
        """Run the handler and return the message that reports its result."""
        effects = AttemptEffects(registry)
        with self._lock:
            self._loop = asyncio.get_running_loop()
            self._task = self._loop.create_task(self._handle(registry, effects))
            if self.is_stopped:
                self._task.cancel()
        try:
            await self._task
            return SuccessMessage(
                usage=dict(effects.usage),
                follow_ups=tuple(map(build_follow_up, effects.follow_ups)),
                writes=tuple(self.writes),
            )
        except BaseException as error:  # noqa: BLE001  # Any exception from the handler is its result.
            return build_failure(error, effects.usage)
        finally:
            with self._lock:
                self._has_ended = True
                self._loop = None

    async def _handle(self, registry: KindRegistry, effects: AttemptEffects) -> None:
        request = self.request
        handler = registry.handler(request.kind)
        payload = registry.parse_payload(request.kind, request.payload)
        item = CurrentItem(request.id, request.workspace_id, request.kind, payload, request.attempt)
        await handler.run(_Context(item, self, effects))


@dataclass(frozen=True, eq=False)
class _Context:
    """The implementation of `HandlerContext`."""

    item: CurrentItem[Payload]
    _attempt: HandlerAttempt
    _effects: AttemptEffects

    @property
    def is_cancelled(self) -> bool:
        return self._attempt.is_stopped

    async def extend_lease(self, duration: timedelta) -> bool:
        return await self._attempt.extend_lease(duration)

    async def call(self, function: Function[ArgsT, ResultT], args: ArgsT) -> ResultT:
        request = CallMessage(id=next(_CALL_IDS), name=function.name, args=function.args.encode(args))
        pending = self._attempt.calls[request.id] = Future()
        pending.set_running_or_notify_cancel()
        self._attempt.send(request)
        reply = await asyncio.wrap_future(pending)
        if (error := reply.get("error")) is None:
            return function.result.decode(reply["value"])
        if error["is_transient"]:
            raise TransientError(
                error["message"], code=error["code"], delay=timedelta(seconds=error["delay_s"])
            )
        raise PermanentError(error["message"], code=error["code"])

    def commit(self, writer: Writer[ArgsT], args: ArgsT) -> None:
        self._attempt.writes.append(WriteSpec(name=writer.name, args=writer.args.encode(args)))

    def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        self._attempt.send(build_progress(note, done, total))

    def use(self, **amounts: float) -> None:
        self._effects.use(**amounts)

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: FollowUpOptions = FollowUpOptions(),  # noqa: B008  # frozen
    ) -> FollowUp:
        return self._effects.follow_up(kind, payload, after, options)


def _resolve(reply: "asyncio.Future[bool]", is_held: bool) -> None:
    if not reply.done():
        reply.set_result(is_held)


class Channel:
    """The pipes to and from the worker."""

    def __init__(self, reader: BinaryIO, writer: BinaryIO) -> None:
        self._reader = reader
        self._writer = writer
        self._lock = threading.Lock()

    def send(self, message: ChildMessage) -> None:
        """Send a message. Thread-safe, and ignores a closed pipe because the listener handles that case."""
        data = frame(message.model_dump_json().encode())
        with self._lock, suppress(ConnectionError):
            self._writer.write(data)
            self._writer.flush()

    def receive(self) -> dict[str, Any] | None:
        """Block until the next message arrives. Return None if the worker is gone."""
        head = self._reader.read(LENGTH_PREFIX.size)
        if len(head) < LENGTH_PREFIX.size:
            return None
        (size,) = LENGTH_PREFIX.unpack(head)
        body = self._reader.read(size)
        if len(body) < size:
            return None
        message: dict[str, Any] = json.loads(body)
        return message


def listen(channel: Channel, attempts: "queue.SimpleQueue[HandlerAttempt]") -> None:
    """Dispatch the worker's messages until it is gone, then kill this process group."""
    current: HandlerAttempt | None = None
    while (message := channel.receive()) is not None:
        if "run" in message:
            current = HandlerAttempt(AttemptRequest.model_validate(message["run"]), channel.send)
            attempts.put(current)
        elif current is not None and "held" in message:
            current.resolve_extension(is_held=bool(message["held"]))
        elif current is not None and message.get("reply") in current.calls:
            current.calls.pop(message["reply"]).set_result(message)
        elif current is not None and "stop" in message:
            current.stop()
    kill_leftover_processes()
    os.killpg(0, signal.SIGKILL)


def kill_leftover_processes() -> None:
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


def open_channel() -> Channel:
    """Take over stdin and stdout for the channel. Handlers get /dev/null and stderr instead."""
    reader, writer = os.dup(_STDIN), os.dup(_STDOUT)
    devnull = os.open(os.devnull, os.O_RDONLY)
    os.dup2(devnull, _STDIN)
    os.dup2(_STDERR, _STDOUT)
    os.close(devnull)
    return Channel(os.fdopen(reader, "rb"), os.fdopen(writer, "wb"))


def serve(channel: Channel, registry: KindRegistry) -> None:
    """Run attempts until the listener thread kills the process."""
    attempts: queue.SimpleQueue[HandlerAttempt] = queue.SimpleQueue()
    threading.Thread(target=listen, args=(channel, attempts), daemon=True).start()
    channel.send(ReadyMessage())
    while True:
        ignore_stop_signals()
        result = asyncio.run(attempts.get().run(registry))
        kill_leftover_processes()
        channel.send(result)


def ignore_stop_signals() -> None:
    """Ignore stop signals, which service managers send to all processes, so that the worker can drain.

    Uses a no-op handler, because programs that handlers start would inherit SIG_IGN.
    """
    for signum in _STOP_SIGNALS:
        signal.signal(signum, _ignore_signal)


def _ignore_signal(_signal: int, _frame: FrameType | None) -> None:
    pass


def restore_signals_in_forks() -> None:
    """Restore default signal handling in forks, or `multiprocessing` could not terminate them.

    Signals are blocked during the fork so that an early one is not lost.
    """
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore_defaults() -> None:
        for signum in _STOP_SIGNALS:
            if signal.getsignal(signum) is _ignore_signal:
                signal.signal(signum, signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore_defaults)


def main() -> None:
    ignore_stop_signals()
    restore_signals_in_forks()
    adopt_orphans()
    channel = open_channel()
    if limit := int(sys.argv[1]) * 1024 * 1024:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    serve(channel, load_registry(sys.argv[2:]))


if __name__ == "__main__":
    main()
