"""What may remain in a handler process after an attempt has ended."""

import asyncio
import resource
import sys
import sysconfig
import threading
from collections.abc import Callable
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final
from weakref import WeakSet

SETTLE_S: Final = 0.25  # Time for threads and tasks that are already finishing.
PATIENT_SETTLE_S: Final = 3.0
"""The time for them if they are worth waiting for, such as a request that nobody awaits."""
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")
_BACKGROUND_LIBRARIES: Final = ("opentelemetry.", "psycopg_pool.", "sentry_sdk.")
"""Their threads and tasks start on first use, serve the whole process and do none of an item's work."""


class Scheduled:
    """The tasks and timers that an attempt's own code has put on the event loop.

    Those of libraries are left out, because they often look after a pool that outlives the attempt.
    """

    def __init__(self) -> None:
        self.tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.timers: list[asyncio.TimerHandle] = []

    @property
    def has_timers(self) -> bool:
        return not all(timer.cancelled() for timer in self.timers)

    def find_patience(self, remaining_s: float) -> float:
        """Return how long a successful attempt waits for its leftovers, if it has `remaining_s` left."""
        has_work = self.has_timers or not all(task.done() for task in self.tasks)
        return max(SETTLE_S, min(PATIENT_SETTLE_S, remaining_s / 2)) if has_work else SETTLE_S

    def cancel(self) -> bool:
        """Cancel everything that has not ended, and return whether there was anything."""
        tasks = [task for task in self.tasks if not task.done()]
        timers = [timer for timer in self.timers if not timer.cancelled()]
        for task in tasks:
            if not task.cancelling():  # A second cancellation would interrupt its cleanup.
                task.cancel()
        for timer in timers:
            timer.cancel()
        return bool(tasks or timers)


SCHEDULED: Final = ContextVar[Scheduled | None]("runlane_scheduled", default=None)


def is_application(module: str, path: str, modules: list[str]) -> bool:
    """Return whether the `module` at `path` is part of the application with these `modules`, or a library."""
    package = module.partition(".")[0]
    if any(each.partition(".")[0] == package for each in modules):
        return True
    return not (package == "runlane_sdk" or "-packages/" in path or path.startswith(_STANDARD_LIBRARY))


def track_scheduling(loop: asyncio.AbstractEventLoop, modules: list[str]) -> None:
    """Record in `SCHEDULED` what the application, which consists of `modules`, puts on the event loop."""
    create_task, call_at = loop.create_task, loop.call_at

    def is_own(frame: FrameType) -> bool:
        return is_application(_read_package(frame), frame.f_code.co_filename, modules)

    def create_tracked_task(*args: Any, **kwargs: Any) -> asyncio.Task[Any]:
        task = create_task(*args, **kwargs)
        if scheduled := SCHEDULED.get():
            caller = sys._getframe(1)
            while _read_package(caller) == "asyncio" and caller.f_back:  # Such as `asyncio.gather`.
                caller = caller.f_back
            if is_own(caller):
                scheduled.tasks.add(task)
        return task

    def call_tracked_at(when: float, callback: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1)
        if caller.f_code.co_name == "call_later" and caller.f_back:
            caller = caller.f_back
        if not ((scheduled := SCHEDULED.get()) and is_own(caller)):
            return call_at(when, callback, *args, **kwargs)

        def fire() -> None:
            timer.cancel()  # A handle has no other way to show that it is no longer pending.
            callback(*args)

        timer = call_at(when, fire, **kwargs)
        scheduled.timers = [*(each for each in scheduled.timers if not each.cancelled()), timer]
        return timer

    loop.create_task = create_tracked_task  # type: ignore[method-assign]
    loop.call_at = call_tracked_at  # type: ignore[method-assign,assignment]


def _read_package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def serves_process(runner: threading.Thread | asyncio.Task[Any]) -> bool:
    """Return whether a thread or task belongs to a library that needs it for as long as the process runs."""
    if isinstance(runner, threading.Thread):
        module = getattr(vars(runner).get("_target"), "__module__", "")
    else:
        frame = getattr(runner.get_coro(), "cr_frame", None)
        module = frame.f_globals.get("__name__") if frame else ""
    return str(module).startswith(_BACKGROUND_LIBRARIES)


def read_peak_memory() -> int:
    """Return the most memory that this process has used so far, in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
