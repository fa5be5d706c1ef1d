"""Carries out operators' requests to redrive or purge dead letters.

A redrive passes the event only to the lane that failed, and bypasses the check for duplicates. Each retry
runs in its own transaction, which also records the outcome.
"""

import asyncio
from typing import Final

import structlog

from lanes.consumer.dead_letters import dead_letter_key
from lanes.consumer.sink import Sink
from lanes.outages import is_outage, is_transient
from runlane.bridge.bus import checkpoints, dead_letters
from runlane.bridge.bus.retries import CRASH_ERROR, FailureTracker
from runlane.bridge.bus.stream import LaneReader
from runlane.bridge.events.wire import decode
from runlane.db.connection import Connection
from runlane.db.parking import describe_error

log = structlog.get_logger(__name__)

BATCH_SIZE: Final = 20
"""Redrives between two iterations of the lane, limited so that they do not delay new events."""


MAX_ATTEMPTS: Final = 5
"""A dead letter is reopened after its redrive has crashed the process this many times."""


class Redriver:
    def __init__(self, sink: Sink, conn: Connection, reader: LaneReader, failures: FailureTracker) -> None:
        self._sink = sink
        self._conn = conn
        self._reader = reader
        self._failures = failures
        self._lane: str = sink.lane

    async def poll(self) -> None:
        """Carry out one batch of requests to redrive or purge dead letters.

        Temporary PostgreSQL and Redis errors are raised. Other errors are only logged, so that one bad event
        cannot block the lane.
        """
        try:
            await self._purge()
            for _ in range(BATCH_SIZE):
                if not await self._redrive_next():
                    return
        except Exception as error:
            if is_transient(error):
                raise
            log.exception("redrive_poll_failed", lane=self._lane)

    async def _redrive_next(self) -> bool:
        """Redrive the oldest dead letter that an operator has marked for it.

        Returns False if there is no such dead letter, or if the lane is paused or is running in another
        process.
        """
        row = None
        try:
            async with self._conn.transaction():
                position = await checkpoints.lock_lane(self._conn, self._lane)
                if position is None or position.is_paused:
                    return False
                row = await dead_letters.lock_next_redrive(self._conn, self._lane)
                if row is None:
                    return False
                error = await self._deliver(row)
                await dead_letters.finish_redrive(self._conn, row, error)
        except asyncio.CancelledError:
            await self._failures.clear_in_flight()
            raise
        except Exception as failure:
            if row is None or is_outage(failure):
                await self._failures.clear_in_flight()
                raise
            error = describe_error(failure)
            async with self._conn.transaction():
                await dead_letters.finish_redrive(self._conn, row, error)
        await self._failures.clear([row.bus_seq])
        log.info("dead_letter_redriven", lane=self._lane, letter_id=str(row.id), error=error)
        return True

    async def _deliver(self, row: dead_letters.DeadLetterRow) -> str | None:
        """Pass a dead letter's event to the sink again.

        Returns None on success. If the event has crashed the process too often, this returns an error message
        and does not call the sink.
        """
        await self._failures.record_crash()
        if await self._failures.mark_in_flight(row.bus_seq) >= MAX_ATTEMPTS:
            return CRASH_ERROR
        event = decode({name.encode(): text.encode() for name, text in row.fields.items()})
        await self._sink.handle(self._conn, [event])
        return None

    async def _purge(self) -> None:
        async with self._conn.transaction():
            purged = await dead_letters.delete_purged(self._conn, self._lane)
            for row in purged:
                key = row.entry_id if row.workspace_id is None else dead_letter_key(self._lane, row.event_id)
                await self._reader.delete_dead_letter(row.workspace_id, str(key))
