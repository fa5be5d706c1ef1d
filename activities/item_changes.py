"""The notifications that tell a step's activity that one of its run's work items has ended."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db.connection import Pool
from runlane.db.listener import listen_forever

MAX_RUNS: Final = 1_000
"""The most runs that are remembered. One that is forgotten only costs an extra transaction."""


class ItemChanges:
    """One event for each run that this process is advancing.

    An event outlives the activity that asked for it, because a quick task can end before the run's next
    activity has started. A lost notification delays a step by at most the wait of its activity.
    """

    def __init__(self) -> None:
        self._events: dict[str, asyncio.Event] = {}

    @asynccontextmanager
    async def listening(self, pool: Pool) -> AsyncIterator[None]:
        """Receive notifications during the block, on one connection that must not go through a pooler."""
        handlers = {names.TASK_STEPS_CHANNEL: self.notify}
        task = asyncio.create_task(listen_forever(pool, handlers, on_connect=self._notify_all))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    def watch(self, run_id: UUID) -> asyncio.Event:
        """Return an event that is set if one of the run's items may have ended since it was last cleared."""
        label = names.run_subject(run_id)
        if not (event := self._events.pop(label, None)):
            event = asyncio.Event()
            event.set()
        self._events[label] = event
        if len(self._events) > MAX_RUNS:
            self._events.pop(next(iter(self._events))).set()
        return event

    def forget(self, run_id: UUID) -> None:
        self._events.pop(names.run_subject(run_id), None)

    def notify(self, label: str) -> None:
        """Handle a notification, whose payload is the label of a work item."""
        if event := self._events.get(label):
            event.set()

    def _notify_all(self) -> None:
        for event in self._events.values():
            event.set()
