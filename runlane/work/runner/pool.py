"""A pool of the processes that run work item handlers.

A process starts on demand, and is stopped when it has been idle for too long or reaches a resource limit.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

import structlog

from runlane.core.backoff import Backoff
from runlane.core.errors import Unavailable
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.process import ChildProcess, Launcher, Program

log = structlog.get_logger(__name__)

_RESTART_DELAYS: Final = (timedelta(milliseconds=100), timedelta(seconds=5))


class ProcessPool[ProcessT: ChildProcess]:
    """A pool of reusable processes that run work item handlers. The caller limits how many are in use.

    `is_available` is False while processes fail to start, and `start_error` then says why. `on_change` is
    called when that begins or ends.
    """

    def __init__(
        self,
        process_class: type[ProcessT],
        program: Program,
        limits: ProcessLimits,
        launcher: Launcher,
        on_change: Callable[[], None],
    ) -> None:
        self.is_available = True
        self.start_error = ""
        self._program = program
        self._limits = limits
        self._on_change = on_change
        self._process_class = process_class
        self._launcher = launcher
        self._members: set[ProcessT] = set()
        self._idle: dict[ProcessT, asyncio.TimerHandle] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._recovery: asyncio.Task[None] | None = None
        self._spare: asyncio.Task[None] | None = None

    async def acquire(self) -> ProcessT | None:
        """Take the most recently used idle handler process, or start one.

        Return None if none can be started.
        """
        while self._idle:
            child, timer = self._idle.popitem()
            timer.cancel()
            if child.is_alive:
                self._keep_spare()
                return child
            self._retire(child)
        started = await self._start()
        if started:
            self._keep_spare()
        elif self.is_available:
            self.is_available = False
            self._on_change()
            self._recovery = self._spawn(self._recover())
        return started

    def release(self, child: ProcessT) -> None:
        """Return a handler process to the pool, or kill it if it is unhealthy or has reached a limit."""
        if child.is_reusable and child.attempts < self._limits.recycle_items:
            self._idle[child] = asyncio.get_running_loop().call_later(
                self._limits.idle_s, self._retire, child
            )
        else:
            self._retire(child)

    def stop_reuse(self) -> None:
        """Stop the idle processes now, and each busy one as soon as it is released."""
        self._limits = replace(self._limits, idle_s=0)
        for child, timer in list(self._idle.items()):
            timer.cancel()
            self._retire(child)

    async def close(self) -> None:
        """Kill all processes, including busy ones. Idle ones first run their stop hooks."""
        for timer in self._idle.values():
            timer.cancel()
        for task in filter(None, (self._recovery, self._spare)):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*(child.close() for child in self._members))

    def _keep_spare(self) -> None:
        """If the files are watched, keep one process idle, because none can start after an edit."""

        async def start_spare() -> None:
            if not self._idle and (child := await self._start()):
                self.release(child)

        if self._program.is_edited and (self._spare is None or self._spare.done()):
            self._spare = self._spawn(start_spare())

    async def _start(self) -> ProcessT | None:
        if await self._is_edited():
            return None
        try:
            child = await self._process_class.start(self._program, self._limits, self._launcher)
        except Unavailable as error:
            log.warning("work_child_not_started", reason=error.detail)
            self.start_error = error.detail
            return None
        self._members.add(child)
        if await self._is_edited():  # It may have imported the edit.
            self._retire(child)
            return None
        return child

    async def _is_edited(self) -> bool:
        """Return whether a new process would run other code than the release that this worker names."""
        if self._program.is_edited is None:
            return False
        is_edited = await asyncio.to_thread(self._program.is_edited)
        if is_edited:
            self.start_error = "The files have been edited, so no process can start until the edit is loaded."
        return is_edited

    async def _recover(self) -> None:
        backoff, child = Backoff(*_RESTART_DELAYS), None
        try:
            while child is None:
                await asyncio.sleep(backoff.next().total_seconds())
                child = await (self.acquire() if self._idle else self._start())
            self.release(child)
        finally:  # After an unexpected error, the next item triggers another start.
            self.is_available = True
            self._on_change()

    def _retire(self, child: ProcessT) -> None:
        self._idle.pop(child, None)
        self._spawn(self._remove(child))

    async def _remove(self, child: ProcessT) -> None:
        await child.close()
        self._members.discard(child)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
