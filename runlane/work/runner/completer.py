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
from runlane.db.errors import DRIVER_ERRORS, is_data_error, is_timeout, is_transient
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.model import AttemptFailure, AttemptSuccess
from runlane.work.runner.in_flight import InFlightItem, unwritable_result

log = structlog.get_logger(__name__)

MAX_BATCH_SIZE: Final = 500

LINGER_S: Final = 0.02
"""Time to let a partial batch fill up, so that more results share one transaction."""

POSTPONE_S: Final = 60.0
"""Time to postpone a result that hit the statement timeout, so that others can be written first."""


class BatchCompleter:
    """A buffer of attempt results. `on_done` is called once an item's result is written or abandoned."""

    def __init__(self, pool: Pool, worker: str, on_done: Callable[[InFlightItem], None]) -> None:
        self._pool = pool
        self._on_done = on_done
        self._log = log.bind(worker=worker)
        self._waiting: dict[InFlightItem, None] = {}
        self._not_empty = asyncio.Event()

    def put(self, item: InFlightItem) -> None:
        """Queue an item's result for writing."""
        self._waiting[item] = None
        self._not_empty.set()

    async def run(self) -> None:
        """Write batches forever, retrying while the database is unavailable.

        Repeating a write whose response was lost is harmless.
        """
        backoff = new_backoff()
        batch_size = MAX_BATCH_SIZE
        while True:
            await self._not_empty.wait()
            batch = list(islice(self._waiting, batch_size))
            try:
                # Acquired here so that no item is blamed for an outage.
                async with self._pool.acquire() as conn:
                    for kind in (AttemptSuccess, AttemptFailure):
                        await self._write(conn, [item for item in batch if isinstance(item.result, kind)])
                backoff.reset()
                batch_size = min(2 * batch_size, MAX_BATCH_SIZE)
            except DRIVER_ERRORS as error:
                batch_size = 1 if is_timeout(error) else batch_size
                self._log.warning("work_write_failed", items=len(self._waiting), error=type(error).__name__)
                await asyncio.sleep(backoff.next().total_seconds())
            if not self._waiting:
                self._not_empty.clear()
            elif len(self._waiting) < batch_size:
                await asyncio.sleep(LINGER_S)

    async def _write(self, conn: Connection, items: Sequence[InFlightItem]) -> None:
        """Write results in one transaction, bisecting on failure. Errors of an outage are re-raised."""
        if not items:
            return
        reports = [item.result for item in items if item.result is not None]
        successes = [report for report in reports if isinstance(report, AttemptSuccess)]
        failures = [report for report in reports if isinstance(report, AttemptFailure)]
        try:
            async with conn.transaction():
                results = [*await complete_items(conn, successes), *await fail_attempts(conn, failures)]
        except (RunlaneError, *DRIVER_ERRORS) as error:
            if is_transient(error) and (len(items) > 1 or not is_timeout(error)):
                raise
            if len(items) == 1:
                self._handle_write_error(items[0], error)
                return
            half = len(items) // 2
            await self._write(conn, items[:half])
            await self._write(conn, items[half:])
        else:
            for item, report, result in zip(items, reports, results, strict=True):
                if item.result is report:  # Otherwise the item was claimed again; write it next time.
                    outcome = result.rejection or result.outcome
                    self._log.info("work_ended", **item.outcome_log_fields(outcome))
                    self._close(item)

    def _handle_write_error(self, item: InFlightItem, error: Exception) -> None:
        """Postpone a result that timed out, turn an invalid one into a failure, and abandon any other."""
        fields = {**item.log_fields, "error": type(error).__name__}
        if is_timeout(error):
            self._log.warning("work_result_postponed", **fields)
            del self._waiting[item]
            asyncio.get_running_loop().call_later(POSTPONE_S, self.put, item)
        elif isinstance(item.result, AttemptSuccess) and (
            isinstance(error, RunlaneError) or is_data_error(error)
        ):
            item.result = unwritable_result(item, error)
        else:  # The lease will expire and the item will run again.
            self._log.error("work_result_abandoned", **fields)
            self._close(item)

    def _close(self, item: InFlightItem) -> None:
        item.result = None
        self._waiting.pop(item, None)
        self._on_done(item)
