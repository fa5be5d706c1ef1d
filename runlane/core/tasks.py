"""Supervision of long-running background tasks."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from runlane.core.backoff import Backoff, pause

log = structlog.get_logger(__name__)

STABLE_AFTER_S: Final = 30.0
"""A task that ran for this long before it failed restarts with the initial delay."""


class StoppedDuringStartup(Exception):
    """The process was asked to stop before it had started any work."""


async def unless_stopped[ResultT](step: Awaitable[ResultT], stop: asyncio.Event) -> ResultT:
    """Await `step`. If `stop` is set before it finishes, cancel it and raise `StoppedDuringStartup`."""
    task, stopped = asyncio.ensure_future(step), asyncio.create_task(stop.wait())
    try:
        await asyncio.wait([task, stopped], return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise StoppedDuringStartup
        return task.result()
    finally:
        task.cancel()
        stopped.cancel()


def raise_if_cancelled(error: Exception) -> None:
    """Raise `CancelledError` if `error` has replaced this task's cancellation, as a failed rollback does."""
    if (task := asyncio.current_task()) and task.cancelling():
        raise asyncio.CancelledError from error


async def run_supervised(
    name: str,
    run: Callable[[], Awaitable[None]],
    stop: asyncio.Event | None = None,
    *,
    backoff: Backoff | None = None,
    is_transient: Callable[[Exception], bool] = lambda _: False,
    fatal: tuple[type[Exception], ...] = (),
    on_failure: Callable[[str, Exception], Awaitable[None]] | None = None,
) -> None:
    """Keep a background task running: whenever `run` returns or fails, call it again after a back-off.

    This ends when `stop` is set, the caller is cancelled or `run` raises one of the `fatal` types, which are
    only for start-up checks. Other errors are logged. Unless `is_transient` returns True, they get a
    traceback and are passed to `on_failure` with `name`. That function must not raise.
    """
    stop, backoff = stop or asyncio.Event(), backoff or Backoff()
    clock = asyncio.get_running_loop().time
    while not stop.is_set():
        started = clock()
        try:
            await run()
        except fatal:
            raise
        except Exception as error:
            raise_if_cancelled(error)
            if is_transient(error):
                log.warning("task_interrupted", task=name, error=str(error), error_type=type(error).__name__)
            else:
                log.exception("task_failed", task=name)
                if on_failure:
                    await on_failure(name, error)
        if clock() - started > STABLE_AFTER_S:
            backoff.reset()
        await pause(backoff.next(), stop)
