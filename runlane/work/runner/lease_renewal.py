"""Keeps what is in hand: renews all leases at once, and says which items are no longer ours."""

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

RENEWALS: Final = 3
"""Renewals within one lease: two may fail."""

AGAIN: Final = timedelta(seconds=1)
"""Until a renewal that failed is made again."""

NEWS_S: Final = 1.0
"""Until progress is written: all that handlers tell meanwhile is one renewal."""


class Keeper:
    """Renews leases of hands; `lost` is called with each whose end would be refused for sure.

    An item that was taken back, and that nobody has claimed since, is none of them: its late end counts.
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
        """Has the next renewal made now: something may have been cancelled."""
        self._look.set()

    def look_soon(self) -> None:
        """Has a renewal made within `NEWS_S`: a handler has told how far it is."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._news_at:
            self._news_at = loop.time() + NEWS_S
            loop.call_at(self._news_at, self.look)

    async def run(self) -> None:
        """Renews for ever."""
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
            log.warning("leases_not_renewed", items=len(hands), error=type(error).__name__)
            return False
        for hand in hands:
            if hand.claimed.held in lost:
                self._lost(hand)
        return True

    async def extend(self, hand: Hand, duration: timedelta) -> bool:
        """Holds one item for at least so long; answers whether it is still ours, as far as can be told.

        No only if its end would be refused: a handler that gives up by returning would have it done by half.
        """
        try:
            async with self._one_at_a_time:
                lost = await self._renew([hand], duration)
        except DRIVER_ERRORS:
            return not hand.is_stopped
        return not hand.is_stopped and hand.claimed.held not in lost

    async def _renew(self, hands: Sequence[Hand], at_least: timedelta = timedelta(0)) -> set[Held]:
        """Renews leases; answers which are lost for good.

        What is told of progress is written in order: no two of these go on at once.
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
