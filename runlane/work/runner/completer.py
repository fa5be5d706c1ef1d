"""Writing of work item results to the database in batches.

Results that arrive during one write form the next batch. If a batch fails, each half is retried separately,
so that one bad result does not block the others.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Final

import structlog
from asyncpg import LockNotAvailableError

from runlane.core.backoff import Backoff
from runlane.core.errors import RunlaneError
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_data_error, is_timeout, is_transient
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.leases import BATCH_LOCK_TIMEOUT, LIMIT_LOCK_WAIT, confirm_stops
from runlane.work.logs import record_logs
from runlane.work.model import AttemptFailure, AttemptReport, AttemptSuccess, AttemptUsage, ReportOutcome
from runlane.work.runner.in_flight import InFlightItem, unwritable_result
from runlane.work.runner.prefetch import WINDOW_S
from runlane.work.usage import record_usage

log = structlog.get_logger(__name__)

MAX_BATCH_SIZE: Final = 500

LINGER_S: Final = 0.02
"""Time to let a partial batch fill up, so that more results share one transaction."""

MAX_LOGGED_SUCCESSES: Final = 10
"""More quick successes in one batch share a log line, because a line costs more than an empty handler."""

POSTPONE_S: Final = 60.0
"""Time to postpone a result that hit the statement timeout, so that others can be written first."""
POSTPONE_LOCKED_S: Final = 2.0

_LOOP: Final = parking.Loop("work results")


class BatchCompleter:
    """Buffers the results of work items and writes them to the database in batches.

    `on_done` is called with each item after its result has been written, or dropped because of an error.
    """

    def __init__(self, pool: Pool, worker: str, on_done: Callable[[InFlightItem], None]) -> None:
        self._pool = pool
        self._on_done = on_done
        self._log = log.bind(worker=worker)
        self._waiting: dict[InFlightItem, None] = {}
        self._not_empty = asyncio.Event()

    def put(self, item: InFlightItem) -> None:
        """Queue a work item's result to be written to the database."""
        self._waiting[item] = None
        self._not_empty.set()

    async def run(self) -> None:
        """Write work items' results to the database forever, retrying while it is unavailable.

        Repeating a write whose response was lost is harmless.
        """
        backoff = Backoff()
        batch_size = MAX_BATCH_SIZE
        while True:
            await self._not_empty.wait()
            batch = list(islice(self._waiting, batch_size))
            try:
                # Acquired here so that no item is blamed for an outage.
                async with self._pool.acquire() as conn:
                    for kind in (AttemptSuccess, AttemptFailure, AttemptUsage):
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
        """Write results in one transaction. If that fails, split the batch in half and write each half.

        An error caused by a database outage is re-raised instead.
        """
        if not items:
            return
        reports = [item.result for item in items if item.result is not None]
        try:
            async with conn.transaction():
                outcomes = await _write_reports(conn, reports)
                await record_logs(conn, [(item.claimed.ref, item.log) for item in items])
        except Exception as error:
            is_blocked = isinstance(error, LockNotAvailableError) or (len(items) == 1 and is_timeout(error))
            if is_transient(error) and not is_blocked:
                raise
            if len(items) == 1:
                await self._handle_write_error(conn, items[0], error)
                return
            half = len(items) // 2
            await self._write(conn, items[:half])
            await self._write(conn, items[half:])
        else:
            written = {
                item: outcome
                for item, report, outcome in zip(items, reports, outcomes, strict=True)
                if item.result is report  # Otherwise the item was claimed again; write it next time.
            }
            self._log_outcomes(written)
            for item in written:
                self._close(item)

    def _log_outcomes(self, outcomes: Mapping[InFlightItem, str]) -> None:
        quick = {
            item for item in outcomes if outcomes[item] == ReportOutcome.DONE and item.seconds < WINDOW_S
        }
        is_summarized = len(quick) > MAX_LOGGED_SUCCESSES
        if is_summarized:
            self._log.info("work_batch_done", items=len(quick))
        for item, outcome in outcomes.items():
            write = self._log.debug if is_summarized and item in quick else self._log.info
            write("work_ended", **item.outcome_log_fields(outcome))

    async def _handle_write_error(self, conn: Connection, item: InFlightItem, error: Exception) -> None:
        """Handle an error from writing one work item's result to the database.

        After a timeout or lock conflict, the write is retried later. If the result is invalid, the item
        fails. After any other error the result is dropped, so the item runs again when its lease expires.
        """
        fields = {**item.log_fields, "error": type(error).__name__}
        if is_timeout(error) or isinstance(error, LockNotAvailableError):
            self._log.warning("work_result_postponed", **fields)
            del self._waiting[item]
            delay_s = POSTPONE_S if is_timeout(error) else POSTPONE_LOCKED_S
            asyncio.get_running_loop().call_later(delay_s, self.put, item)
        elif isinstance(item.result, AttemptSuccess) and (
            isinstance(error, RunlaneError) or is_data_error(error)
        ):
            item.result = unwritable_result(item, error)
        else:  # The lease will expire and the item will run again.
            self._log.error("work_result_abandoned", **fields)
            self._close(item)
            await parking.park(conn, _LOOP, item.claimed.id, error)

    def _close(self, item: InFlightItem) -> None:
        item.has_succeeded, item.result = isinstance(item.result, AttemptSuccess), None
        self._waiting.pop(item, None)
        self._on_done(item)


async def _write_reports(conn: Connection, reports: Sequence[AttemptReport]) -> list[str]:
    """Store the outcomes of work item attempts, and return a status for each, such as `done`.

    All `reports` must have the same Python type, such as `AttemptSuccess`. A report's usage counters, such as
    tokens, are stored even if the database rejects its outcome.
    """
    successes = [each for each in reports if isinstance(each, AttemptSuccess)]
    if not successes:  # `complete_items` sets the timeout without a statement of its own.
        await conn.execute(LIMIT_LOCK_WAIT)
    if isinstance(reports[0], AttemptUsage):
        await record_usage(conn, reports)
        await confirm_stops(conn, [each.ref for each in reports])
        return ["stopped"] * len(reports)
    results = [
        *await complete_items(conn, successes, lock_timeout=BATCH_LOCK_TIMEOUT),
        *await fail_attempts(conn, [each for each in reports if isinstance(each, AttemptFailure)]),
    ]
    rejected = [each for each, result in zip(reports, results, strict=True) if result.rejection]
    await record_usage(conn, rejected)
    await confirm_stops(conn, [each.ref for each in rejected])
    return [result.rejection or result.outcome for result in results]
