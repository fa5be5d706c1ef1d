"""Requests that wait for a work item, a run or a step, such as `GET /v1/runs/{id}?wait=10`.

The triggers `notify_waits` announce the *subjects* that have changed: the ID of an item or a run that has
ended, or `RUN/STEP` for a step with a new status. A notification only makes a request read the database
again. In between, the request holds no connection.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.core.backoff import pause

MAX_WAIT_S: Final = 30
MAX_WAITERS: Final = 500
"""Waiting requests per process. Each holds an HTTP connection."""
MAX_PER_WORKSPACE: Final = 200
POLL_INTERVAL_S: Final = 5.0
"""The longest delay that a lost notification causes."""


class WaitHub:
    """Wakes the waiting requests of this process."""

    def __init__(self) -> None:
        self._waiters: dict[str, set[asyncio.Event]] = {}
        self._counts: Counter[UUID] = Counter()
        self._is_closing = False

    async def wait(
        self, workspace_id: UUID, wait_s: float, subjects: set[str], check: Callable[[], Awaitable[set[str]]]
    ) -> None:
        """Wait for up to `wait_s`, or not at all if the process is stopping or too many requests are waiting.

        `check` returns the subjects that the request still waits for, or none if the wait is over.
        `subjects` is what it is expected to return first.
        """
        if self._counts[workspace_id] >= MAX_PER_WORKSPACE or self._counts.total() >= MAX_WAITERS:
            return
        clock = asyncio.get_running_loop().time
        deadline = clock() + wait_s
        self._counts[workspace_id] += 1
        try:
            while subjects and clock() < deadline and not self._is_closing:
                # A change that commits after the check's snapshot must find the subscription in place.
                with self._subscribe(subjects) as changed:
                    awaited = await check()
                    if awaited == subjects:
                        await pause(timedelta(seconds=min(deadline - clock(), POLL_INTERVAL_S)), changed)
                subjects = awaited
        finally:
            self._counts -= Counter([workspace_id])

    def route(self, payload: str) -> None:
        """Wake the requests that wait for one of a notification's subjects."""
        for subject in self._waiters.keys() & payload.split():
            for changed in self._waiters[subject]:
                changed.set()

    def wake_all(self) -> None:
        for waiters in self._waiters.values():
            for changed in waiters:
                changed.set()

    def begin_shutdown(self) -> None:
        """End all waits, and start no more. Idempotent."""
        self._is_closing = True
        self.wake_all()

    @contextmanager
    def _subscribe(self, subjects: set[str]) -> Iterator[asyncio.Event]:
        changed = asyncio.Event()
        for subject in subjects:
            self._waiters.setdefault(subject, set()).add(changed)
        try:
            yield changed
        finally:
            for subject in subjects:
                self._waiters[subject].remove(changed)
                if not self._waiters[subject]:
                    del self._waiters[subject]
