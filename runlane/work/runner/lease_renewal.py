"""Periodic renewal of all of a worker's leases, and detection of work items that it no longer owns."""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from operator import attrgetter
from typing import Final
from uuid import UUID

import structlog
from asyncpg import LockNotAvailableError

from runlane.core.backoff import pause
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.db.watchdog import CLEANUP_TIMEOUT_S
from runlane.work.leases import LIMIT_LOCK_WAIT, find_lost_claims, renew_leases
from runlane.work.logs import record_logs
from runlane.work.model import ClaimRef
from runlane.work.runner.in_flight import InFlightItem
from runlane.work.runner.outages import OutageWatch
from runlane.work.usage import record_usage

log = structlog.get_logger(__name__)

RENEWALS_PER_LEASE: Final = 3  # A lease survives two failed renewals in a row.
MIN_TIMEOUT_S: Final = 5.0
RETRY_DELAY: Final = timedelta(seconds=1)
PROGRESS_DELAY_S: Final = 1.0  # Progress reports within this time share one renewal.

_LEASES_LOOP: Final = parking.Loop("work leases")
_USAGE_LOOP: Final = parking.Loop("work usage")
_LOGS_LOOP: Final = parking.Loop("work logs")


class LeaseRenewer:
    """A background task that keeps renewing the leases of a worker's work items.

    It calls `on_lost` for an item that the worker can no longer complete, for example because it was
    cancelled or another worker claimed it. A lease that has merely expired does not trigger the call.
    """

    def __init__(
        self,
        pool: Pool,
        items: Collection[InFlightItem],
        on_lost: Callable[[InFlightItem], None],
        lease: timedelta,
        outages: OutageWatch | None = None,
    ) -> None:
        self._outages = outages or OutageWatch()
        self._pool = pool
        self._items = items
        self._on_lost = on_lost
        self._interval = lease / RENEWALS_PER_LEASE
        # A renewal that hangs must end, including its cleanup, before the next one is due.
        self._timeout_s = max(self._interval.total_seconds() - CLEANUP_TIMEOUT_S, MIN_TIMEOUT_S)
        self._wakeup = asyncio.Event()
        self._lock = asyncio.Lock()
        self._progress_due_at = 0.0

    def renew_now(self) -> None:
        """Renew all leases immediately, which also detects work items that have been cancelled."""
        self._wakeup.set()

    def renew_soon(self) -> None:
        """Renew the leases within `PROGRESS_DELAY_S` seconds. A renewal also saves progress and logs."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._progress_due_at:
            self._progress_due_at = loop.time() + PROGRESS_DELAY_S
            loop.call_at(self._progress_due_at, self.renew_now)

    async def run(self) -> None:
        """Renew leases forever."""
        wait = self._interval
        while True:
            await pause(wait, self._wakeup)
            self._wakeup.clear()
            wait = self._interval if await self._try_renew_all() else min(RETRY_DELAY, self._interval)

    async def _try_renew_all(self) -> bool:
        items = list(self._items)
        if not items:
            return True
        try:
            async with self._lock:
                with self._outages.observe():
                    lost = await self._renew(items)
        except DRIVER_ERRORS as error:
            log.warning("lease_renewal_failed", items=len(items), error=type(error).__name__)
            return False
        for item in items:
            if item.claimed.ref in lost:
                self._on_lost(item)
        return True

    async def extend(self, item: InFlightItem, duration: timedelta) -> bool:
        """Extend one work item's lease, and return whether its handler should keep working.

        Returns False only if the item's result is certain to be rejected, for example after a cancellation. A
        database outage alone does not make this False.
        """
        # If an outage made the handler return early, its incomplete result would be accepted later.
        try:
            async with self._lock:
                lost = await self._renew([item], duration)
        except DRIVER_ERRORS:
            return not item.is_stopped
        return not item.is_stopped and item.claimed.ref not in lost

    async def _renew(
        self, items: Sequence[InFlightItem], min_lease: timedelta = timedelta(0)
    ) -> set[ClaimRef]:
        """Renew the leases of work items and store their progress. Return the leases that have been lost.

        The caller must hold `self._lock`, so that an older progress report cannot overwrite a newer one.
        """
        unwritten = {item: item.progress for item in items}
        renewals = [item.next_renewal(min_lease) for item in items]
        asked_at = time.monotonic()  # The database starts the new lease no earlier.
        try:
            async with asyncio.timeout(self._timeout_s), self._pool.acquire() as conn, conn.transaction():
                outcome = await parking.isolate_batch(
                    conn, _LEASES_LOOP, renewals, renew_leases, attrgetter("ref.id")
                )
                ids = set[UUID]().union(*outcome.results)
                skipped = [renewal.ref for renewal in renewals if renewal.ref.id not in ids]
                lost = await find_lost_claims(conn, skipped)
                renewed = [item for item in items if item.claimed.id in ids]
                saved = await _save_usage(conn, renewed)
                await _save_logs(conn, renewed)
        except DRIVER_ERRORS as error:
            if is_transient(error):
                for item, progress in unwritten.items():
                    item.progress = item.progress or progress
            raise
        parked = {renewal.ref for renewal, _ in outcome.errors}
        for item in renewed:
            item.leased_until = max(item.leased_until, asked_at + max(item.lease, min_lease).total_seconds())
        for item in items:
            item.saved_usage = saved.get(item, item.saved_usage)
            if item.claimed.id not in ids and item.claimed.ref not in lost:  # Its row may have been locked.
                if item.claimed.ref not in parked:  # Otherwise its progress may be what was rejected.
                    item.progress = item.progress or unwritten[item]
                self.renew_soon()
        return lost


async def _save_usage(
    conn: Connection, items: Sequence[InFlightItem]
) -> dict[InFlightItem, Mapping[str, float]]:
    """Store the usage counters, such as tokens, of running work items, so that a crash cannot lose them.

    Only items whose counters have changed are written. Returns the counters that were stored, by item.
    """
    if changed := {item: item.reported_usage for item in items if item.reported_usage != item.saved_usage}:
        reports = [item.usage_report() for item in changed]
        with suppress(LockNotAvailableError):  # The leases matter more. The next renewal tries again.
            async with conn.transaction():
                await conn.execute(LIMIT_LOCK_WAIT)
                await parking.isolate_batch(conn, _USAGE_LOOP, reports, record_usage, attrgetter("ref.id"))
            return changed
    return {}


async def _save_logs(conn: Connection, items: Sequence[InFlightItem]) -> None:
    """Store the logs that have grown, so that they can be read while the items run and after a crash."""
    if counts := {item: item.log.count for item in items if item.log.count != item.saved_log_count}:
        with suppress(LockNotAvailableError):  # As in `_save_usage`.
            async with conn.transaction():
                await conn.execute(LIMIT_LOCK_WAIT)
                logs = [(item.claimed.ref, item.log) for item in counts]
                await parking.isolate_batch(conn, _LOGS_LOOP, logs, record_logs, lambda each: each[0].id)
            for item, count in counts.items():
                item.saved_log_count = count
