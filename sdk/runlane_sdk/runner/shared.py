"""The shared process, which runs many attempts of async functions at once on one event loop.

It keeps the attempts apart (see `ownership`), and tells the worker which of them disturbs the others. The
worker then decides what to do about it, because this process may be blocked or dead by then.
"""

import asyncio
import decimal
import heapq
import inspect
import mmap
import multiprocessing
import os
import resource
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import Context, copy_context
from typing import Any, Final, NoReturn, cast

from runlane_sdk._transport.protocol import (
    CANCELLED_LEFTOVERS,
    MAX_SEATS,
    MEMORY_GROWTH,
    SEAT_PREFIX,
    ActivityBoard,
    AttemptRequest,
    BlockedMessage,
    CallMessage,
    ChildMessage,
    ExtendMessage,
    FailureMessage,
    SuccessMessage,
    UnshareableMessage,
    build_failure,
    build_success,
)
from runlane_sdk.effects import AttemptEffects
from runlane_sdk.errors import is_skip
from runlane_sdk.handlers import HandlerContext, WorkHandler, use_context
from runlane_sdk.hooks import HOOKS, HookName, handle_hook_errors, run_hooks
from runlane_sdk.runner import django, leftovers, ownership, sentry
from runlane_sdk.runner.attempts import BaseAttempt, Channel
from runlane_sdk.runner.ownership import OWNER, Belongings
from runlane_sdk.runner.pulse import Pulse
from runlane_sdk.runner.signals import ignore_stop_signals
from runlane_sdk.runner.watchdog import list_children

_STDERR: Final = 2
_MIB: Final = 1024 * 1024
_MAX_OPEN_FILES: Final = 65_536
_THIS_THREAD: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)
_ARGUMENT_READERS: Final = 8
_MIN_BLOCKED_S: Final = 0.1  # The same as asyncio's `slow_callback_duration`.
_MAX_ORDINARY_CPU_S: Final = 0.25
"""A callback that computes for less than this, such as loading certificates, does not count as blocking."""
_MAX_LOCK_WAKEUP_S: Final = 4 * sys.getswitchinterval()
"""A thread that waits for the interpreter lock wakes up once per switch interval, or later on a busy host."""
_MIN_RIVAL_SHARE: Final = 0.1  # Of the time, for which other threads must compute to explain such a wait.


class SharedProcess:
    """Runs the attempts that the worker sends, until it asks for the stop hooks or kills the process."""

    def __init__(
        self,
        channel: Channel,
        loop: asyncio.AbstractEventLoop,
        handlers: dict[str, WorkHandler[Any]],
        board_fd: int,
        max_growth_mb: int,
    ) -> None:
        os.set_inheritable(board_fd, False)
        self.channel = channel
        self.loop = loop
        self.handlers = handlers
        self.board = ActivityBoard(board_fd)
        self.fields = memoryview(mmap.mmap(board_fd, ActivityBoard.SIZE)).cast("d")  # Faster than `board`.
        self.pulse = Pulse(self.board)
        self.argument_readers = ThreadPoolExecutor(_ARGUMENT_READERS, "runlane-arguments")
        self.attempts: set[_SharedAttempt] = set()
        self._by_item: dict[str, _SharedAttempt] = {}
        self._context = copy_context()
        self._streams = sys.stdout, sys.stderr
        self._children = set(list_children())
        self._max_memory = leftovers.read_peak_memory() + max_growth_mb * _MIB
        self._is_stopping = False
        self._watch_callbacks()

    def run(self) -> NoReturn:
        _allow_more_open_files()
        # By default, all attempts together could have only a few calls of `asyncio.to_thread` under way.
        self.loop.set_default_executor(ThreadPoolExecutor(MAX_SEATS, "asyncio"))
        ownership.install()
        self.pulse.start()
        threading.Thread(target=self._listen, daemon=True).start()
        while not self._is_stopping:
            with suppress(SystemExit, KeyboardInterrupt):  # The task that raised it has failed with it.
                self.loop.run_forever()
        run_hooks("stop", self.loop.run_until_complete)
        os._exit(0)

    def _listen(self) -> None:
        try:
            while (message := self.channel.receive()) is not None:
                if "reply" in message:
                    self.channel.resolve(message)
                elif "stop" in message:
                    if attempt := self._by_item.get(message["stop"]):
                        attempt.stop()
                elif message["run"]:
                    request = AttemptRequest.model_validate(message["run"][0])
                    attempt = _SharedAttempt(self, request, message["seat"], message["is_exclusive"])
                    self._by_item[attempt.item_id] = attempt
                    self.loop.call_soon_threadsafe(self._start, attempt)
                else:
                    self.loop.call_soon_threadsafe(self._stop)
        except Exception:  # noqa: BLE001  # For example, a reply does not fit within the memory limit.
            traceback.print_exc()
        finally:
            os._exit(1)

    def _stop(self) -> None:
        self._is_stopping = True
        self.loop.stop()

    def _start(self, attempt: "_SharedAttempt") -> None:
        self.attempts.add(attempt)
        context = self._context.copy()
        context.run(OWNER.set, attempt)
        context.run(leftovers.SCHEDULED.set, attempt.belongings.scheduled)
        # Code changes this object in place, and the import may have created one that all would inherit.
        context.run(lambda: decimal.setcontext(decimal.getcontext().copy()))
        attempt.start(context)

    def forget(self, attempt: "_SharedAttempt") -> None:
        self.attempts.discard(attempt)
        if self._by_item.get(attempt.item_id) is attempt:
            del self._by_item[attempt.item_id]

    def check_health(self) -> str:
        """Return why this process should take no further attempts, or an empty string."""
        ignore_stop_signals()
        if any(getattr(stream, "closed", False) for stream in self._streams):
            return "output closed"
        if (sys.stdout, sys.stderr) != self._streams:
            return "output replaced"
        return MEMORY_GROWTH if leftovers.read_peak_memory() > self._max_memory else ""

    def has_stray_children(self, attempt: "_SharedAttempt") -> bool:
        """Return whether a process is running that no other attempt is known to have started.

        This includes the orphans of an attempt's subprocesses, which become children of this process.
        """
        if any(each in attempt.belongings.processes for each in multiprocessing.active_children()):
            return True
        if sys.platform != "linux":
            return any(each.returncode is None for each in attempt.belongings.subprocesses)
        others = self.attempts - {attempt}
        known = {each.pid for other in others for each in other.belongings.subprocesses}
        known |= self._children | ownership.HELPER_PIDS
        known |= {each.pid or 0 for each in multiprocessing.active_children()}
        return any(is_running and pid not in known for pid, is_running in list_children().items())

    def _watch_callbacks(self) -> None:
        """Note each timer and each step of a task, which the event loop runs as callbacks."""
        call_soon, call_at = self.loop.call_soon, self.loop.call_at

        def schedule(callback: Callable[..., Any], *args: Any, context: Context | None = None) -> Any:
            task = getattr(callback, "__self__", None)
            if context and isinstance(task, asyncio.Task) and (owner := context.get(OWNER)):
                owner.belongings.tasks.add(task)
            return call_soon(self._run_callback, callback, *args, context=context)

        def schedule_at(when: float, *call: Any, context: Context | None = None) -> Any:
            return call_at(when, self._run_callback, *call, context=context)

        self.loop.call_soon = schedule  # type: ignore[method-assign,assignment]
        self.loop.call_at = schedule_at  # type: ignore[method-assign,assignment]

    def _run_callback(self, callback: Callable[..., Any], *args: Any) -> None:
        owner = OWNER.get()
        attempt = owner if isinstance(owner, _SharedAttempt) and owner.is_running else None
        fields = self.fields
        modules = len(sys.modules)
        usage = resource.getrusage(_THIS_THREAD)
        process_cpu_s = time.process_time()
        fields[ActivityBoard.HOLDER] = attempt.seat if attempt else ActivityBoard.NO_SEAT
        fields[ActivityBoard.HELD_SINCE] = started_at = time.monotonic()
        try:
            callback(*args)
        finally:
            fields[ActivityBoard.HELD_SINCE] = 0
            seconds = time.monotonic() - started_at
            fields[ActivityBoard.BUSY_S] += seconds
            if seconds >= _MIN_BLOCKED_S and self._has_blocked(started_at, seconds, usage, process_cpu_s):
                self._postpone_timers(seconds, owner)
                if attempt and len(sys.modules) == modules:  # An import is slow only once.
                    attempt.notify(BlockedMessage(seconds=seconds))

    def _has_blocked(
        self, started_at: float, seconds: float, before: resource.struct_rusage, process_cpu_s: float
    ) -> bool:
        """Return whether a callback was slow because it computed or slept.

        It is not to blame if the host was busy, or if another thread had the interpreter lock. The last two
        arguments are the usage of this thread and of the process at `started_at`.
        """
        after = resource.getrusage(_THIS_THREAD)
        cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        waited_s = seconds - cpu_s
        wakeups = after.ru_nvcsw - before.ru_nvcsw
        others_cpu_s = time.process_time() - process_cpu_s - cpu_s
        has_rival = others_cpu_s >= _MIN_RIVAL_SHARE * waited_s or self.pulse.has_stopped_since(started_at)
        if has_rival and cpu_s < _MIN_RIVAL_SHARE * seconds and waited_s <= wakeups * _MAX_LOCK_WAKEUP_S:
            return False
        return cpu_s >= _MAX_ORDINARY_CPU_S or (wakeups > 0 and waited_s >= _MIN_BLOCKED_S)

    def _postpone_timers(self, seconds: float, culprit: ownership.Owner | None) -> None:
        """Give the other attempts back the time that a call has blocked them.

        Otherwise their own timeouts, such as `asyncio.timeout`, would expire although nothing was slow.
        asyncio has no public way to move a timer.
        """
        timers = self.loop._scheduled  # type: ignore[attr-defined]
        for timer in timers:
            if timer._context.get(OWNER) not in (None, culprit):
                timer._when += seconds
        heapq.heapify(timers)


class _SharedAttempt(BaseAttempt):
    """An attempt in a shared process. It is an `ownership.Owner`.

    If it `is_exclusive`, nothing of it may still be running when its success is reported.
    """

    def __init__(
        self, process: SharedProcess, request: AttemptRequest, seat: int, is_exclusive: bool
    ) -> None:
        super().__init__(request, process.channel, process.loop)
        self.item_id = str(request.id)
        self.seat = seat
        self.belongings = Belongings()
        self._process = process
        self._is_exclusive = is_exclusive
        self._context: HandlerContext[Any] | None = None
        self._threads = 0
        self._has_cancelled_leftovers = False
        self._started_at = time.monotonic()
        self._result: SuccessMessage | FailureMessage | None = None
        self._main: asyncio.Task[None] | None = None  # The loop keeps only weak references to tasks.

    @property
    def is_running(self) -> bool:
        return not self._has_ended and os.getpid() == self._pid

    def _transmit(self, message: ChildMessage) -> None:
        self._channel.send_frame(SEAT_PREFIX.pack(self.seat, False) + message.model_dump_json().encode())

    def notify(self, message: BlockedMessage | UnshareableMessage) -> None:
        with self._lock:
            if not self._has_ended:
                self._transmit(message)

    def request(self, message: ExtendMessage | CallMessage) -> Any:
        with ownership.disown():  # An unanswered request is no leftover.
            return super().request(message)

    def write_output(self, data: bytes) -> None:
        with self._lock:
            if not self._has_ended:
                self._channel.send_frame(SEAT_PREFIX.pack(self.seat, True) + data)
                return
        os.write(_STDERR, data)

    @contextmanager
    def use_thread(self) -> Iterator[None]:
        token = OWNER.set(self)
        self._count_thread(1)
        try:
            with (
                self._process.pulse.assign_thread(self.seat),
                use_context(self._context, is_alone=False) if self._context else nullcontext(),
            ):
                yield
        finally:
            self._count_thread(-1)
            OWNER.reset(token)

    def _count_thread(self, change: int) -> None:
        with self._lock:
            self._threads += change
            if not self._has_ended:  # Otherwise the seat may be another attempt's.
                self._process.fields[ActivityBoard.threads(self.seat)] = self._threads

    def refuse(self, call: str) -> NoReturn:
        self.notify(UnshareableMessage(call=call))
        self.stop()
        raise asyncio.CancelledError

    def start(self, context: Context) -> None:
        self._process.fields[ActivityBoard.threads(self.seat)] = 0
        self._main = self._loop.create_task(self._run(), context=context)
        self._main.add_done_callback(self._settle)

    async def _run(self) -> None:
        if (handler := self._process.handlers.get(self._request.kind)) is None:
            self._result = self._report_missing_handler()
            return
        effects = AttemptEffects()
        self._task = self._main
        try:
            self._result = build_success(await self._call_with_hooks(handler, effects), effects)
        except BaseException as error:  # noqa: BLE001  # Also `SystemExit`, which would end the other attempts.
            self._exit_if_forked(error)
            traceback.clear_frames(error.__traceback__)  # Frees memory for reporting a MemoryError.
            self._result = build_failure(error, retry_on=handler.retry_on)
        finally:
            self._exit_if_forked(None)
            self._task = None
        if sentry.is_used():
            with ownership.disown():
                await asyncio.to_thread(sentry.flush)

    async def _call_with_hooks(self, handler: WorkHandler[Any], effects: AttemptEffects) -> str:
        if self._is_plain_call:
            context = self._build_context(handler, effects)
        else:
            context = await self._loop.run_in_executor(
                self._process.argument_readers, copy_context().run, self._build_context, handler, effects
            )
        board = self._process.board
        board.write(ActivityBoard.has_started(self.seat), 1)
        if self.is_stopped or board.read(ActivityBoard.IS_CLOSED):
            raise asyncio.CancelledError
        self._context = context
        with use_context(context, is_alone=False), self._observe(context.item):
            async with django.use_own_connections():
                try:
                    await self._run_hooks("before")
                    return self._encode(handler, await handler.run(context))
                except Exception as error:
                    if not is_skip(error):
                        await self._run_hooks("error", error)
                    raise
                finally:
                    self._task = None  # A late request to stop must not interrupt the last hooks.
                    await self._run_hooks("after")

    async def _run_hooks(self, name: HookName, *args: object) -> None:
        for function in HOOKS[name]:
            with handle_hook_errors(name, function):
                with nullcontext() if inspect.iscoroutinefunction(function) else _pause(self._loop):
                    value = function(*args)
                if inspect.isawaitable(value):
                    await value

    def _settle(self, _task: object = None, waited_s: float = 0.0) -> None:
        """Report the result once everything that the attempt has started has ended, or else what is left."""
        result = self._result or build_failure(asyncio.CancelledError())
        has_failed = self.is_stopped or isinstance(result, FailureMessage)
        if has_failed and waited_s >= leftovers.SETTLE_S:  # For example, the other calls of a `gather`.
            self._has_cancelled_leftovers |= self.belongings.scheduled.cancel()
        leftover = self._find_leftover()
        if leftover and waited_s < self._find_patience(waited_s, has_failed=has_failed):
            delay_s = min(max(waited_s, 0.001), 0.1)
            self._loop.call_later(delay_s, self._settle, None, waited_s + delay_s)
            return
        retire = f"{leftover} left running" if leftover else self._process.check_health()
        if self._has_cancelled_leftovers and retire in ("", MEMORY_GROWTH):
            retire = CANCELLED_LEFTOVERS
        self._process.forget(self)
        with self._lock:
            self._has_ended = True
            seconds = time.monotonic() - self._started_at
            self._transmit(result.model_copy(update={"retire": retire, "seconds": seconds}))
        # Pooled connections keep the context variables of the attempt that opened them.
        self._result = self._context = self._main = None
        self.belongings = Belongings()

    def _find_patience(self, waited_s: float, *, has_failed: bool) -> float:
        if (has_failed or self._is_exclusive) and len(self._process.attempts) > 1:
            return leftovers.PATIENT_SETTLE_S  # Replacing the process would interrupt the others.
        if has_failed:
            return 2 * leftovers.SETTLE_S  # Half of it comes after the cancellation.
        ran_s = time.monotonic() - self._started_at - waited_s
        return self.belongings.scheduled.find_patience(self.timeout_s - ran_s)

    def _find_leftover(self) -> str:
        belongings = self.belongings
        if belongings.has_spawned and self._process.has_stray_children(self):
            return "a subprocess"
        if any(not (task.done() or leftovers.serves_process(task)) for task in belongings.tasks):
            return "an asyncio task"
        if belongings.scheduled.has_timers:
            return "a timer"
        if self._threads or any(thread.is_alive() for thread in belongings.threads):
            return "a thread"
        try:
            is_done = all(future.done() for future in belongings.futures)
            is_done &= all(result.ready() for result in belongings.pool_results)
        except RuntimeError:  # Another thread has just added a call.
            is_done = False
        return "" if is_done else "a call in a pool"


@contextmanager
def _pause(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Run sync code as if no event loop were running, so that it can use `asyncio.run` or Django's ORM."""
    task = cast("asyncio.Task[None]", asyncio.current_task(loop))
    asyncio._leave_task(loop, task)  # Since Python 3.14, a thread can be in only one task, even of two loops.
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio.set_event_loop(loop)
        asyncio._set_running_loop(loop)
        asyncio._enter_task(loop, task)


def _allow_more_open_files() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if 0 <= soft < wanted:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
