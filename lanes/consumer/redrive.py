"""Execution of the redrive and purge requests for one lane's dead letters.

A redriven event goes only to that lane's sink and deliberately bypasses the inbox. Each one has its own
transaction, which also records the outcome.
"""

import asyncio
from datetime import timedelta
from typing import Final

import structlog

from lanes.consumer.dead_letters import describe, key_of
from lanes.consumer.sink import Sink
from lanes.outages import is_outage, is_transient
from runlane.bus import checkpoints, dead_letters
from runlane.bus.dead_letters import Asked
from runlane.bus.retries import CRASHED, Attempts
from runlane.bus.stream import LaneReader
from runlane.db.connection import Connection
from runlane.events.wire import BusEvent, decode

log = structlog.get_logger(__name__)

LOOK: Final = timedelta(seconds=1)

PORTION: Final = 20
"""Redrives between two iterations of the lane, limited so that they do not delay new events."""


MAX_ATTEMPTS: Final = 5
"""A dead letter is reopened after its redrive has crashed the process this many times."""


class Redriver:
    def __init__(self, sink: Sink, conn: Connection, reader: LaneReader, attempts: Attempts) -> None:
        self._sink = sink
        self._conn = conn
        self._reader = reader
        self._attempts = attempts
        self._lane: str = sink.lane
        self._look_at = 0.0

    async def look(self) -> None:
        """Process one batch of requests. Only outages are raised, so a dead letter cannot block the lane."""
        now = asyncio.get_running_loop().time()
        if now < self._look_at:
            return
        self._look_at = now + LOOK.total_seconds()
        try:
            await self._purge()
            for _ in range(PORTION):
                if not await self._redrive_next():
                    return
        except Exception as error:
            if is_transient(error):
                raise
            log.exception("redrive_poll_failed", lane=self._lane)
        else:
            self._look_at = now

    async def _redrive_next(self) -> bool:
        """Redrive the oldest requested dead letter.

        Return False if there is none or the lane is unavailable.
        """
        letter = None
        try:
            async with self._conn.transaction():
                at = await checkpoints.take_turn(self._conn, self._lane)
                if at is None or at.is_paused:
                    return False
                letter = await dead_letters.next_asked(self._conn, self._lane)
                if letter is None:
                    return False
                error = await self._hand(letter)
                await dead_letters.finish(self._conn, letter, error)
        except asyncio.CancelledError:
            await self._attempts.put_down()
            raise
        except Exception as failure:
            if letter is None or is_outage(failure):
                await self._attempts.put_down()
                raise
            error = describe(failure)
            async with self._conn.transaction():
                await dead_letters.finish(self._conn, letter, error)
        await self._attempts.forget([letter.bus_seq])
        log.info("dead_letter_redriven", lane=self._lane, letter_id=str(letter.id), error=error)
        return True

    async def _hand(self, letter: dead_letters.DeadLetterRow) -> str | None:
        """Pass the event to the sink, or return an error if it has crashed the process too often."""
        await self._attempts.blame_left()
        if await self._attempts.take_in_hand(letter.bus_seq) >= MAX_ATTEMPTS:
            return CRASHED
        event = decode({name.encode(): text.encode() for name, text in letter.fields.items()})
        await self._sink.handle(self._conn, [event])
        return None

    async def _purge(self) -> None:
        async with self._conn.transaction():
            purged = await dead_letters.drop_purged(self._conn, self._lane)
            for letter in purged:
                key = letter.entry_id if letter.workspace_id is None else key_of(self._lane, letter.event_id)
                await self._reader.take_back(letter.workspace_id, str(key))
