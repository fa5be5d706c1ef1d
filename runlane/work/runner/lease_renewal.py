"""Periodic renewal of a worker's leases in one batch, and detection of lost items."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import pause
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.work.leases import find_lost, renew
from runlane.work.model import Held
from runlane.work.runner.in_flight import Hand

log = structlog.get_logger(__name__)

RENEWALS: Final = 3  # Two renewals in a row may fail.
AGAIN: Final = timedelta(seconds=1)
NEWS_S: Final = 1.0  # Progress reports within this time share one renewal.


class Keeper:
    """A background task that renews leases and calls `on_lost` for items whose results would be rejected.

    An expired item that has not been claimed again is not lost, because a late result still counts.
    """

    def __init__(
        self, pool: Pool, hands: Collection[Hand], lost: Callable[[Hand], None], lease: timedelta
    ) -> None:
        self._pool = pool
        self._hands = hands
        self._lost = lost
        self._every = lease / RENEWALS
        self._look = asyncio.Event()
        self._one_at_a_time = asyncio.Lock()
        self._news_at = 0.0

    def look(self) -> None:
        """Trigger a renewal immediately, to detect cancelled items."""
        self._look.set()

    def look_soon(self) -> None:
        """Schedule a renewal within `PROGRESS_DELAY_S`, to store a progress report."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._news_at:
            self._news_at = loop.time() + NEWS_S
            loop.call_at(self._news_at, self.look)

    async def run(self) -> None:
        """Renew leases forever."""
        wait = self._every
        while True:
            await pause(wait, self._look)
            self._look.clear()
            wait = self._every if await self._renewed() else min(AGAIN, self._every)

    async def _renewed(self) -> bool:
        hands = list(self._hands)
        if not hands:
            return True
        try:
            async with self._one_at_a_time:
                lost = await self._renew(hands)
        except DRIVER_ERRORS as error:
            log.warning("lease_renewal_failed", items=len(hands), error=type(error).__name__)
            return False
        for hand in hands:
            if hand.claimed.held in lost:
                self._lost(hand)
        return True

    async def extend(self, hand: Hand, duration: timedelta) -> bool:
        """Extend one lease. Return False only if the item's result is certain to be rejected.

        A handler may react to False by returning early. If that result were accepted, unfinished work would
        count as done.
        """
        try:
            async with self._one_at_a_time:
                lost = await self._renew([hand], duration)
        except DRIVER_ERRORS:
            return not hand.is_stopped
        return not hand.is_stopped and hand.claimed.held not in lost

    async def _renew(self, hands: Sequence[Hand], at_least: timedelta = timedelta(0)) -> set[Held]:
        """Renew leases and return the lost claims.

        The caller holds the lock, which keeps progress in order.
        """
        told = {hand: hand.progress for hand in hands}
        renewals = [hand.renewal(at_least) for hand in hands]
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                ids = await renew(conn, renewals)
                kept = {each.held for each in renewals if each.held.id in ids}
                return await find_lost(conn, [each.held for each in renewals if each.held not in kept])
        except DRIVER_ERRORS as error:
            if is_transient(error):
                for hand, progress in told.items():
                    hand.progress = hand.progress or progress
            raise
