"""Writes how attempts ended. What comes in while one write is under way goes together in the next.

No end holds up another: one that cannot be written is found by halving what is written together.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

import structlog

from runlane.core.errors import RunlaneError
from runlane.core.tasks import new_backoff
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_of_values, is_overlong, is_transient
from runlane.work.completion import complete, fail
from runlane.work.model import Failed, Finished, Settlement
from runlane.work.runner.in_flight import Hand, unwritable

log = structlog.get_logger(__name__)

MOST: Final = 500
"""Ends of one write."""

LINGER_S: Final = 0.02
"""Pause when a few ends came during a write: more are about to, and all cost one transaction."""

PUT_OFF_S: Final = 60.0
"""How long an end waits that takes longer than one statement may: others come first."""


class Desk:
    """Ends of attempts on their way into rows; `over` is called with each that is there, or given up."""

    def __init__(self, pool: Pool, worker: str, over: Callable[[Hand], None]) -> None:
        self._pool = pool
        self._over = over
        self._log = log.bind(worker=worker)
        self._waiting: dict[Hand, None] = {}
        self._has_some = asyncio.Event()

    def put(self, hand: Hand) -> None:
        """Has the end of an attempt written, in turn."""
        self._waiting[hand] = None
        self._has_some.set()

    async def run(self) -> None:
        """Writes for ever; a database that is away is asked until it answers.

        A write whose answer was lost is made again, and is refused then: harmless.
        """
        backoff = new_backoff()
        most = MOST
        while True:
            await self._has_some.wait()
            batch = list(islice(self._waiting, most))
            try:
                async with self._pool.acquire() as conn:  # no end is to blame if there is none to be had
                    await self._write(conn, [hand for hand in batch if isinstance(hand.end, Finished)])
                    await self._write(conn, [hand for hand in batch if isinstance(hand.end, Failed)])
                backoff.reset()
                most = min(2 * most, MOST)
            except DRIVER_ERRORS as error:
                most = 1 if is_overlong(error) else most
                self._log.warning("work_not_written", items=len(self._waiting), error=type(error).__name__)
                await asyncio.sleep(backoff.next().total_seconds())
            if not self._waiting:
                self._has_some.clear()
            elif len(self._waiting) < most:
                await asyncio.sleep(LINGER_S)

    async def _write(self, conn: Connection, hands: Sequence[Hand]) -> None:
        """Writes ends together, else each half by itself.

        Raises:
            OSError, asyncpg.PostgresError, asyncpg.InterfaceError: the database is away, and no end to blame.
        """
        if not hands:
            return
        ends = [hand.end for hand in hands if hand.end is not None]
        try:
            settlements = await self._settle(conn, ends)
        except (RunlaneError, *DRIVER_ERRORS) as error:
            if is_transient(error) and (len(hands) > 1 or not is_overlong(error)):
                raise
            if len(hands) == 1:
                self._blame(hands[0], error)
                return
            half = len(hands) // 2
            await self._write(conn, hands[:half])
            await self._write(conn, hands[half:])
        else:
            for hand, end, settlement in zip(hands, ends, settlements, strict=True):
                if hand.end is end:  # else its item was claimed anew meanwhile, and it is said again
                    self._note(hand, settlement)

    async def _settle(self, conn: Connection, ends: Sequence[Finished | Failed]) -> list[Settlement]:
        finished = [end for end in ends if isinstance(end, Finished)]
        failed = [end for end in ends if isinstance(end, Failed)]
        async with conn.transaction():
            return [*await complete(conn, finished), *await fail(conn, failed)]

    def _blame(self, hand: Hand, error: Exception) -> None:
        """Puts off an end that takes too long, has an item fail whose end is refused, or lets go of it."""
        facts = {**hand.facts, "error": type(error).__name__}
        if is_overlong(error):
            self._log.warning("work_end_takes_long", **facts)
            del self._waiting[hand]
            asyncio.get_running_loop().call_later(PUT_OFF_S, self.put, hand)
        elif isinstance(hand.end, Finished) and (isinstance(error, RunlaneError) or is_of_values(error)):
            hand.end = unwritable(hand, error)
        else:  # its lease runs out, and it is tried again
            self._log.error("work_end_unwritable", **facts)
            self._close(hand)

    def _note(self, hand: Hand, settlement: Settlement) -> None:
        self._log.info("work_ended", **hand.ending(settlement.refusal or settlement.settled))
        self._close(hand)

    def _close(self, hand: Hand) -> None:
        hand.end = None
        self._waiting.pop(hand, None)
        self._over(hand)
