"""Waiting for an integration's next message, so that a running Temporal activity can send that one too.

A short wait is worthwhile, because starting a new workflow and activity costs several times as much as
sending a message. One periodic query looks for new messages on behalf of all waiting activities in the
process.
"""

import asyncio
from typing import Final
from uuid import UUID

from runlane.alerts.integrations.deliveries import find_idle
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS

IDLE_TIMEOUT_S: Final = 5.0
POLL_INTERVAL_S: Final = 0.03
MAX_WAITING: Final = 100
"""Waiting senders per process. Each occupies an activity slot."""


class DueWatcher:
    """Wakes a waiting Temporal activity when its integration has another message to send.

    All waits end when `stop` is set.
    """

    def __init__(self, pool: Pool, stop: asyncio.Event) -> None:
        self._pool = pool
        self._stop = stop
        self._waiting: dict[UUID, asyncio.Future[bool]] = {}
        self._poller: asyncio.Task[None] | None = None

    async def wait(self, integration_id: UUID) -> bool:
        """Wait up to `IDLE_TIMEOUT_S` for an integration to have a message due for delivery.

        Returns True if it may have one now, and False if the caller should stop waiting.
        """
        if len(self._waiting) >= MAX_WAITING or integration_id in self._waiting:
            return False
        waiter = self._waiting[integration_id] = asyncio.get_running_loop().create_future()
        if self._poller is None or self._poller.done():
            self._poller = asyncio.create_task(self._poll())
        try:
            await asyncio.wait([waiter], timeout=IDLE_TIMEOUT_S)
        finally:
            del self._waiting[integration_id]
        return waiter.done() and waiter.result()

    async def _poll(self) -> None:
        while self._waiting:
            waiters = dict(self._waiting)
            idle = await self._find_idle(list(waiters))
            for integration_id, waiter in waiters.items():
                if not waiter.done() and (idle is None or integration_id not in idle):
                    waiter.set_result(idle is not None)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _find_idle(self, integration_ids: list[UUID]) -> set[UUID] | None:
        """Return the integrations that have nothing to send, or None on shutdown or a database error."""
        if self._stop.is_set():
            return None
        try:
            async with self._pool.acquire() as conn:
                return set(await find_idle(conn, integration_ids))
        except DRIVER_ERRORS:  # The senders' own next statement reports the outage.
            return None
