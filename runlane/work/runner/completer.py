"""Batched writing of attempt results.

Results that arrive during one write form the next batch. A batch that fails is bisected, so one bad result
does not block the others.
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

LINGER_S: Final = 0.02
"""Time to let a partial batch fill up, so that more results share one transaction."""

PUT_OFF_S: Final = 60.0
"""Time to postpone a result that hit the statement timeout, so that others can be written first."""


class Desk:
    """A buffer of attempt results. `on_done` is called once an item's result is written or abandoned."""

    def __init__(self, pool: Pool, worker: str, over: Callable[[Hand], None]) -> None:
        self._pool = pool
        self._over = over
        self._log = log.bind(worker=worker)
        self._waiting: dict[Hand, None] = {}
        self._has_some = asyncio.Event()

    def put(self, hand: Hand) -> None:
        """Queue an item's result for writing."""
        self._waiting[hand] = None
        self._has_some.set()

    async def run(self) -> None:
        """Write batches forever, retrying while the database is unavailable.

        Repeating a write whose response was lost is harmless.
        """
        backoff = new_backoff()
        most = MOST
        while True:
            await self._has_some.wait()
            batch = list(islice(self._waiting, most))
            try:
                # Acquired here so that no item is blamed for an outage.
                async with self._pool.acquire() as conn:
                    await self._write(conn, [hand for hand in batch if isinstance(hand.end, Finished)])
                    await self._write(conn, [hand for hand in batch if isinstance(hand.end, Failed)])
                backoff.reset()
                most = min(2 * most, MOST)
            except DRIVER_ERRORS as error:
                most = 1 if is_overlong(error) else most
                self._log.warning("work_write_failed", items=len(self._waiting), error=type(error).__name__)
                await asyncio.sleep(backoff.next().total_seconds())
            if not self._waiting:
                self._has_some.clear()
            elif len(self._waiting) < most:
                await asyncio.sleep(LINGER_S)

    async def _write(self, conn: Connection, hands: Sequence[Hand]) -> None:
        """Write results in one transaction, bisecting on failure. Errors of an outage are re-raised."""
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
                if hand.end is end:  # Otherwise the item was claimed again; write it next time.
                    outcome = settlement.refusal or settlement.settled
                    self._log.info("work_ended", **hand.ending(outcome))
                    self._close(hand)

    async def _settle(self, conn: Connection, ends: Sequence[Finished | Failed]) -> list[Settlement]:
        finished = [end for end in ends if isinstance(end, Finished)]
        failed = [end for end in ends if isinstance(end, Failed)]
        async with conn.transaction():
            return [*await complete(conn, finished), *await fail(conn, failed)]

    def _blame(self, hand: Hand, error: Exception) -> None:
        """Postpone a result that timed out, turn an invalid one into a failure, and abandon any other."""
        facts = {**hand.facts, "error": type(error).__name__}
        if is_overlong(error):
            self._log.warning("work_result_postponed", **facts)
            del self._waiting[hand]
            asyncio.get_running_loop().call_later(PUT_OFF_S, self.put, hand)
        elif isinstance(hand.end, Finished) and (isinstance(error, RunlaneError) or is_of_values(error)):
            hand.end = unwritable(hand, error)
        else:  # The lease will expire and the item will run again.
            self._log.error("work_result_abandoned", **facts)
            self._close(hand)

    def _close(self, hand: Hand) -> None:
        hand.end = None
        self._waiting.pop(hand, None)
        self._over(hand)
