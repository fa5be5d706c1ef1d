"""The sweep activity. Each call does a bounded amount of work and returns a cursor for the next call.

A page of rows is changed in one transaction. If that fails, each row is retried in its own transaction, so
one bad row cannot block the rest. It is counted as failed and is found again by the next sweep.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias, TypeVar
from uuid import UUID

import asyncpg
import structlog
from temporalio import activity
from temporalio.client import Client, WorkflowExecutionStatus
from temporalio.service import RPCError, RPCStatusCode

from activities.failures import translate_errors
from activities.heartbeats import send_heartbeats
from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.bus.audit_log import ARCHIVE_EVENTS, archive_of
from runlane.core import names
from runlane.core.errors import RunlaneError, Unavailable
from runlane.db.connection import Connection, Pool
from runlane.db.errors import is_unavailable
from runlane.integrations import deliveries
from runlane.maintenance import recovery, retention, workers
from runlane.maintenance.model import Bounds, Part, Report
from runlane.registry.automation import firings
from runlane.registry.jobs import finalization, staging
from runlane.registry.jobs.finalization import BatchEnding
from runlane.storage import Storage, older, workspace_of_key
from runlane.work import retention as work_retention

log = structlog.get_logger(__name__)

PAGE: Final = 1_000  # Rows per transaction.
TURN_S: Final = 20.0  # A call starts no new page after this long.
SETTLED_AT_ONCE: Final = 16  # The same number that a run workflow finalizes at once.
DESCRIBED_AT_ONCE: Final = 8

DoneT = TypeVar("DoneT")
Find: TypeAlias = Callable[[Connection, UUID, int], Awaitable[list[UUID]]]
"""Returns up to `limit` ids after a given id, in order."""
Act: TypeAlias = Callable[[Connection, Sequence[UUID]], Awaitable[Sequence[DoneT]]]
"""Changes the given rows in one transaction and returns one value per changed row."""


@dataclass(frozen=True, slots=True)
class Buckets:
    """The buckets for staged results and archived audit events."""

    results: Storage
    archive: Storage


@dataclass
class SweepTurn:
    """The part to run, and the cursor from the previous call. An empty cursor starts from the beginning."""

    part: str
    cursor: str = ""


@dataclass
class SweepAnswer:
    """The counts of one call. An empty cursor means that the part is finished."""

    examined: int = 0
    changed: int = 0
    failed: int = 0
    cursor: str = ""


class SweepActivities:
    """Sweep activities. They run in the merge worker, which has access to the buckets."""

    def __init__(self, pool: Pool, temporal: Client, buckets: Buckets, bounds: Bounds) -> None:
        self._pool = pool
        self._temporal = temporal
        self._storage = buckets.results
        self._archive = buckets.archive
        self._screenshots = buckets.results.of_screenshots()
        self._settling = ResultActivities(pool, buckets.results)
        self._keep = keep = bounds.keep
        self._parts: Mapping[Part, Callable[[str], Awaitable[SweepAnswer]]] = {
            Part.SILENT_WORKERS: partial(self._pages, workers.find_silent, workers.take_off_line),
            Part.MISSING_POLLS: partial(
                self._pages,
                partial(workers.find_idle, poll_s=bounds.poll_s),
                partial(workers.tell_or_take_off, poll_s=bounds.poll_s),
            ),
            Part.LATE_NUDGES: self._repeat_nudges,
            Part.LOST_WORKFLOWS: self._start_lost,
            Part.ORPHANED_JOBS: self._look_after_orphans,
            Part.SLOW_BATCHES: self._settle_early,
            Part.FAILED_MERGES: partial(self._pages, recovery.find_failed_merges, recovery.rerun),
            Part.FAR_OFF: self._bring_back,
            Part.STALLED_RUNS: self._advance_stalled,
            Part.LATE_DELIVERIES: partial(
                self._pages, deliveries.find_overdue, deliveries.reschedule_senders
            ),
            Part.MISSED_FIRES: partial(self._pages, firings.find_overdue, firings.record_missed),
            Part.OLD_JOBS: partial(
                self._pages,
                partial(retention.find_old_jobs, days=keep.jobs_days),
                partial(retention.prune_jobs, days=keep.jobs_days),
            ),
            Part.STAGED_RESULTS: self._remove_results,
            Part.STAGED_OBJECTS: self._remove_objects,
            Part.UPLOADS: self._remove_uploads,
            Part.SCREENSHOTS: self._remove_screenshots,
            Part.AUDIT_EVENTS: self._archive_audit,
            Part.OUTBOX_DAYS: self._drop_days,
            Part.OLD_ROWS: self._prune_rows,
            Part.WAITING_WORK: partial(
                self._pages,
                partial(work_retention.find_overdue, rule=bounds.ageing),
                partial(work_retention.age, rule=bounds.ageing),
            ),
            Part.ENDED_WORK: partial(
                self._pages,
                partial(work_retention.find_ended, days=keep.work_days),
                partial(work_retention.archive, days=keep.work_days),
            ),
        }

    @activity.defn
    async def sweep(self, turn: SweepTurn) -> SweepAnswer:
        """Run one iteration of a sweep part.

        Idempotent and safe to run concurrently, because every change rechecks its condition on the row.
        """
        async with send_heartbeats(), translate_errors():
            return await self._parts[Part(turn.part)](turn.cursor)

    async def _pages(self, find: Find, audit: Act[DoneT], cursor: str) -> SweepAnswer:
        """Process pages until no rows are left or the time budget is used up."""
        clock = asyncio.get_running_loop().time
        began, report, after = clock(), Report(), _after(cursor)
        while True:
            async with self._pool.acquire() as conn:
                found = await find(conn, after, PAGE)
            done, failed = await self._each(found, audit)
            report += Report(len(found), len(done), failed)
            if len(found) < PAGE:
                return _answer(report)
            after = found[-1]
            if clock() - began > TURN_S:
                return _answer(report, str(after))

    async def _each(self, found: Sequence[UUID], audit: Act[DoneT]) -> tuple[list[DoneT], int]:
        """Apply an action to all rows, or one by one if that fails.

        Return the results and the failure count.
        """
        if not found:
            return [], 0
        try:
            return list(await self._in_transaction(found, audit)), 0
        except (asyncpg.PostgresError, RunlaneError) as error:
            if _is_away(error):
                raise
            log.warning("sweep_page_failed", rows=len(found), error=_said(error))
        done: list[DoneT] = []
        failed = 0
        for each in found:
            try:
                done += await self._in_transaction([each], audit)
            except (asyncpg.PostgresError, RunlaneError) as error:
                if _is_away(error):
                    raise
                failed += 1
                log.warning("sweep_row_failed", row=str(each), error=_said(error))
        return done, failed

    async def _in_transaction(self, found: Sequence[UUID], audit: Act[DoneT]) -> Sequence[DoneT]:
        async with self._pool.acquire() as conn, conn.transaction():
            return await audit(conn, found)

    async def _repeat_nudges(self, _cursor: str) -> SweepAnswer:
        async with self._pool.acquire() as conn, conn.transaction():
            repeated = await recovery.repeat_nudges(conn, PAGE)
        return _answer(Report(repeated, repeated))

    async def _bring_back(self, cursor: str) -> SweepAnswer:
        """Reschedule commands and jobs that a clock jump pushed far into the future."""
        async with self._pool.acquire() as conn, conn.transaction():
            count = await recovery.bring_back_commands(conn, PAGE)
        answer = await self._pages(recovery.find_far_off, recovery.bring_back, cursor)
        answer.examined, answer.changed = answer.examined + count, answer.changed + count
        return answer

    async def _settle_early(self, _cursor: str) -> SweepAnswer:
        """Nudge workflows to finalize the results that their slow batches have staged so far."""
        async with self._pool.acquire() as conn, conn.transaction():
            asked = await finalization.nudge_slow_batches(conn, PAGE)
        return _answer(Report(asked, asked))

    async def _start_lost(self, cursor: str) -> SweepAnswer:
        """Restart the workflows of open runs that have none. A new workflow adopts the existing jobs.

        Temporal's workflow list lags, so each run that is missing from it is checked individually.
        """
        async with self._pool.acquire() as conn:
            found = await recovery.find_open_runs(conn, _after(cursor), PAGE)
        if not found:
            return SweepAnswer()
        query = f"WorkflowType = '{names.RUN_WORKFLOW}' AND ExecutionStatus = 'Running'"
        running = {each.id async for each in self._temporal.list_workflows(query, page_size=1000)}
        doubtful = [run_id for run_id in found if names.run_workflow_id(run_id) not in running]
        gate = asyncio.Semaphore(DESCRIBED_AT_ONCE)
        is_there = await asyncio.gather(*(self._has_workflow(run_id, gate) for run_id in doubtful))
        lost = [run_id for run_id, runs_on in zip(doubtful, is_there, strict=True) if not runs_on]
        started, failed = await self._each(lost, recovery.start_again)
        return _page(found, Report(len(found), len(started), failed))

    async def _has_workflow(self, run_id: UUID, gate: asyncio.Semaphore) -> bool:
        handle = self._temporal.get_workflow_handle(names.run_workflow_id(run_id))
        try:
            async with gate:
                described = await handle.describe()
        except RPCError as error:
            if error.status is RPCStatusCode.NOT_FOUND:
                return False
            raise Unavailable("Temporal is unavailable.") from error
        except ValueError:
            return True  # A status unknown to this SDK version: the workflow exists and is not closed.
        return described.status is WorkflowExecutionStatus.RUNNING

    async def _look_after_orphans(self, cursor: str) -> SweepAnswer:
        """Nudge the workflows whose worker is gone, and finalize batches that no workflow is waiting for."""
        async with self._pool.acquire() as conn, conn.transaction():
            asked = 0 if cursor else await recovery.nudge_unowned(conn, PAGE)
            found = await recovery.find_orphaned(conn, _after(cursor), PAGE)
        report = Report(asked, asked)
        for start in range(0, len(found), SETTLED_AT_ONCE):
            report += await self._settle(found[start : start + SETTLED_AT_ONCE])
        return _page(found, report)

    async def _settle(self, dispatch_ids: Sequence[UUID]) -> Report:
        """Finalize batches on behalf of their missing workflows, then nudge their runs."""
        async with self._pool.acquire() as conn:
            of_runs = await recovery.runs_of(conn, dispatch_ids)
        batches = [EndedBatch(str(dispatch_id), BatchEnding.RELEASED) for dispatch_id in dispatch_ids]
        settled = await self._settling.finalize_batches(FinalizeInput(batches))
        await self._in_transaction(of_runs, recovery.nudge)
        left = len(settled.retry)
        return Report(len(batches), len(batches) - left, left)

    async def _advance_stalled(self, _cursor: str) -> SweepAnswer:
        async with self._pool.acquire() as conn:
            found = await recovery.find_stalled(conn)
        asked, failed = await self._each(found, recovery.nudge)
        return _answer(Report(len(found), len(asked), failed))

    async def _remove_results(self, cursor: str) -> SweepAnswer:
        """Delete rows, then their objects.

        Objects left by a crash in between are removed by a later sweep.
        """
        days = self._keep.results_days
        async with self._pool.acquire() as conn:
            found = await retention.find_orphans(conn, _after(cursor), PAGE, days)
        keys, failed = await self._each(found, partial(retention.remove, days=days))
        await self._storage.discard([key for key in keys if key])
        return _page(found, Report(len(found), len(keys), failed))

    async def _remove_objects(self, cursor: str) -> SweepAnswer:
        """Delete old objects that no row refers to. Keep those with an unknown age or key format."""
        objects = await self._storage.page(cursor, PAGE)
        async with self._pool.acquire() as conn, conn.transaction():
            bound = await retention.days_ago(conn, self._keep.results_days)
            of = {key: owner for key in older(objects, bound) if (owner := workspace_of_key(key))}
            orphans = await staging.find_unreferenced_keys(conn, list(of))
            await retention.announce(conn, {key: of[key] for key in orphans})
        await self._storage.discard(orphans)
        report = Report(len(objects), len(orphans))
        return _answer(report, objects[-1].key if len(objects) == PAGE else "")

    async def _remove_uploads(self, cursor: str) -> SweepAnswer:
        """Delete expired uploads: first the rows, then their objects."""
        async with self._pool.acquire() as conn:
            found = await staging.find_expired_uploads(conn, _after(cursor), PAGE)
        keys, failed = await self._each(found, staging.delete_expired_uploads)
        await self._storage.discard(keys)
        return _page(found, Report(len(found), len(found) - failed, failed))

    async def _remove_screenshots(self, cursor: str) -> SweepAnswer:
        """Delete old screenshots that no row refers to. Recent ones may still be waiting to be merged."""
        objects = await self._screenshots.page(cursor, PAGE)
        async with self._pool.acquire() as conn:
            bound = await retention.days_ago(conn, self._keep.results_days)
            orphans = await staging.find_unreferenced_keys(conn, older(objects, bound))
        await self._screenshots.discard(orphans)
        return _answer(Report(len(objects), len(orphans)), objects[-1].key if len(objects) == PAGE else "")

    async def _archive_audit(self, _cursor: str) -> SweepAnswer:
        """Archive the oldest audit events, verify the archive, and only then delete the rows."""
        async with self._pool.acquire() as conn:
            rows = await retention.oldest_audit(conn, ARCHIVE_EVENTS, self._keep.audit_days)
        if not rows:
            return SweepAnswer()
        archive = await asyncio.to_thread(archive_of, [dict(row) for row in rows])
        await self._archive.ensure_bucket()
        for key, body in ((archive.key, archive.body), (archive.manifest_key, archive.manifest)):
            await self._archive.put(key, body)
        await self._archive.load(archive.key, size_bytes=len(archive.body), sha256=archive.sha256)
        archived = retention.Archived(
            archive.first_id, archive.last_id, len(rows), archive.key, archive.sha256
        )
        async with self._pool.acquire() as conn, conn.transaction():
            await retention.drop_audit(conn, archived)
        report = Report(len(rows), len(rows))
        return _answer(report, str(archive.last_id) if len(rows) == ARCHIVE_EVENTS else "")

    async def _drop_days(self, cursor: str) -> SweepAnswer:
        """Drop old outbox partitions and prune the default one. Locked partitions wait for the next sweep."""
        report = Report()
        async with self._pool.acquire() as conn:
            for day in [] if cursor else await retention.old_days(conn):
                is_gone = await retention.drop_day(conn, day)
                report += Report(1, int(is_gone is True), int(is_gone is None))
                if is_gone is None:
                    break  # Every attempt to get the lock blocks event writers.
            strays = await retention.drop_strays(conn, PAGE)
        return _answer(report + Report(strays, strays), "default_partition" if strays == PAGE else "")

    async def _prune_rows(self, cursor: str) -> SweepAnswer:
        """Prune one page of one table. A table that fails is skipped so that the others are still pruned."""
        rules = retention.rules(self._keep)
        at = int(cursor or 0)
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                pruned = await retention.prune_rows(conn, rules[at], PAGE)
        except asyncpg.PostgresError as error:
            if _is_away(error):
                raise
            log.warning("sweep_table_failed", table=rules[at].table, error=_said(error))
            pruned, failed = 0, 1
        else:
            failed = 0
        following = at if pruned == PAGE else at + 1
        return _answer(Report(pruned, pruned, failed), str(following) if following < len(rules) else "")


def _answer(report: Report, cursor: str = "") -> SweepAnswer:
    return SweepAnswer(report.examined, report.changed, report.failed, cursor)


def _page(found: Sequence[UUID], report: Report) -> SweepAnswer:
    return _answer(report, str(found[-1]) if len(found) == PAGE else "")


def _after(cursor: str) -> UUID:
    return UUID(cursor) if cursor else UUID(int=0)


def _said(error: Exception) -> str:
    return str(error).partition("\n")[0][:200]  # Later lines may contain row data.


def _is_away(error: Exception) -> bool:
    """Return whether the error is caused by an unavailable server and not by a particular row."""
    return isinstance(error, Unavailable) or is_unavailable(error)
