"""Periodic recording of the task queues that each scan worker is polling.

A worker's polls may reach any gateway replica, so each replica writes its own observations to the database.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from uuid import uuid4

import structlog

from runlane.db.connection import Pool
from runlane.db.parking import report_loop_failure
from runlane.registry.fleet.polls import WorkerPoll, record_gateway_health, record_polls
from runlane.telemetry import health

log = structlog.get_logger(__name__)

RECORD_INTERVAL_S: Final = 5.0

_WRITE_TIMEOUT_S: Final = 5.0


class PollRecorder:
    """Tracks which task queues each scan worker polls, and periodically writes that to the database."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._replica = uuid4().hex
        self._open: Counter[WorkerPoll] = Counter()
        self._ended: set[WorkerPoll] = set()
        self._healthy_since_s: float | None = None
        """Start of the current run of successful writes."""

    @contextmanager
    def track(self, polled: WorkerPoll | None) -> Iterator[None]:
        """Record that a worker is polling an activity task queue while the block runs.

        Pass None for any other kind of poll, which is not recorded.
        """
        if polled is None:
            yield
            return
        self._open[polled] += 1
        try:
            yield
        finally:
            self._open[polled] -= 1
            if not self._open[polled]:
                del self._open[polled]
            self._ended.add(polled)

    async def record_forever(self) -> None:
        while True:
            try:
                await self._record()
            except Exception as error:  # noqa: BLE001  # If this loop died, no worker would appear to poll.
                self._healthy_since_s = None
                log.warning("poll_recording_failed", error=repr(error))
                await report_loop_failure(self._pool, "gateway polls", error)
            await asyncio.sleep(RECORD_INTERVAL_S)

    async def _record(self) -> None:
        now_s = asyncio.get_running_loop().time()
        polled, self._ended = self._ended | set(self._open), set()
        async with asyncio.timeout(_WRITE_TIMEOUT_S), self._pool.acquire() as conn:
            await record_polls(conn, polled)
            if self._healthy_since_s is None:
                self._healthy_since_s = now_s
            await record_gateway_health(conn, self._replica, now_s - self._healthy_since_s)
        health.report_progress("poll_recorder")
