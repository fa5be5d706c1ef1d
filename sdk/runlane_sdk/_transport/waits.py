"""Repeats a request until the awaited state is reached. Where it can, it lets the server do the waiting."""

import asyncio
import contextvars
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, Generic, TypeVar

from runlane_sdk.errors import Error

T = TypeVar("T")

MAX_WAITING_REQUESTS: Final = 50
"""Per client. The other half of its connections stays free, because the awaited work may need a request."""
MAX_WAIT_S: Final = 10.0
MIN_POLL_S: Final = 0.05
MAX_POLL_S: Final = 1.0


class Wait(Generic[T]):
    """Calls `check` until it returns something other than None, or `timeout` seconds have passed.

    `check` takes the seconds for which the server may delay its response. That is 0 in the first call, and
    while none of the `slots` is free. Later calls that return early are spaced out, so the wait then polls.
    Temporary API errors are ignored, except in the first call.
    """

    def __init__(
        self, check: Callable[[float], T | None], timeout: float | None, slots: threading.Semaphore
    ) -> None:
        self._check = check
        self._slots = slots
        self._deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        self._interval_s = MIN_POLL_S
        self._next_call_at = 0.0

    def run(self) -> T | None:
        """Return the result of `check`, or None after the timeout."""
        result = self._check(0)
        while result is None and time.monotonic() < self._deadline:
            time.sleep(self._get_delay_s())
            has_slot = self._slots.acquire(blocking=False)
            result = self._check_with_slot() if has_slot else self._check_again(0)
        return result

    async def arun(self) -> T | None:
        """The async form of `run`."""
        result = await asyncio.to_thread(self._check, 0)
        while result is None and time.monotonic() < self._deadline:
            await asyncio.sleep(self._get_delay_s())
            if self._slots.acquire(blocking=False):
                result = await asyncio.wrap_future(_start_daemon(self._check_with_slot))
            else:
                result = await asyncio.to_thread(self._check_again, 0)
        return result

    def _get_delay_s(self) -> float:
        return max(0, min(self._next_call_at, self._deadline) - time.monotonic())

    def _check_with_slot(self) -> T | None:
        try:
            return self._check_again(max(0, min(MAX_WAIT_S, self._deadline - time.monotonic())))
        finally:
            self._slots.release()

    def _check_again(self, wait_s: float) -> T | None:
        self._next_call_at = time.monotonic() + self._interval_s
        self._interval_s = min(1.5 * self._interval_s, MAX_POLL_S)
        try:
            return self._check(wait_s)
        except Error as error:
            if not error.retryable:
                raise
            return None


def build_item_query(wait_s: float, last_status: object) -> dict[str, str]:
    """Return the query parameters with which the GET of a work item waits for up to `wait_s`."""
    if last_status == "pending":  # A failed dependency does not end the item, so the server would wait on.
        wait_s = min(wait_s, MAX_POLL_S)
    return {"wait": f"{wait_s:.3f}"}


def _start_daemon(call: Callable[[], T]) -> "Future[T]":
    """Make a long call in a thread of its own.

    In the event loop's executor, a few such calls would hold up all others, and a cancelled one the exit.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001  # The awaiting task raises it.
            future.set_exception(error)

    threading.Thread(target=contextvars.copy_context().run, args=(run,), daemon=True).start()
    return future
