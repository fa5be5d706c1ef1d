"""Asks for a pump when something is due that there is room for and nobody pumps. Sleeps otherwise."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Final

import structlog

from runlane.backoff import pause
from runlane.db.outages import DRIVER_ERRORS
from runlane.db.pool import Pool
from runlane.db.work.waiting import next_due
from runlane.errors import Unavailable
from runlane.work_host.host import Host

log = structlog.get_logger(__name__)

LOOK: Final = timedelta(seconds=30)
"""How often rows are looked at when nobody calls: a notice may get lost."""

AGAIN: Final = timedelta(seconds=5)
"""How long it waits for a pump that it has asked for before it asks again."""

LEAST: Final = timedelta(milliseconds=50)
"""Between two looks: many notices at once are one."""

Ask = Callable[[str], Awaitable[None]]
IsPumping = Callable[[str], bool]


class Watch:
    """Watches over one lane of a host. `ask` has the lane pumped here, or raises `Unavailable`."""

    def __init__(self, pool: Pool, host: Host, ask: Ask, is_pumping: IsPumping) -> None:
        self._pool = pool
        self._host = host
        self._ask = ask
        self._is_pumping = is_pumping

    async def run(self, lane: str) -> None:
        """Watches for ever."""
        with self._host.bell.heard() as heard:
            while True:
                heard.clear()
                wait = await self._look(lane)
                if wait is None:
                    await self._until_pumped(lane)
                else:
                    await pause(wait, heard)
                    await asyncio.sleep(LEAST.total_seconds())

    async def _look(self, lane: str) -> timedelta | None:
        """How long nothing is to be done; None: a pump was asked for."""
        if self._is_pumping(lane) or not self._host.room(lane):
            return LOOK
        try:
            async with self._pool.acquire() as conn:
                due = await next_due(conn, self._host.worker, lane, self._host.kinds)
            if due is None or due > timedelta(0):
                return min(due or LOOK, LOOK)
            await self._ask(lane)
        except (*DRIVER_ERRORS, Unavailable) as error:
            log.warning("work_not_watched", lane=lane, error=type(error).__name__)
            return AGAIN
        return None

    async def _until_pumped(self, lane: str) -> None:
        """Until the pump that was asked for is there; if it does not come, for `AGAIN`."""
        with suppress(TimeoutError), self._host.bell.heard() as heard:
            async with asyncio.timeout(AGAIN.total_seconds()):
                while not self._is_pumping(lane):
                    heard.clear()
                    await heard.wait()
