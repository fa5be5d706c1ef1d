"""The activity that runs the parts of sweeps, such as deleting old rows.

Each call does a limited amount of work and returns a cursor from which to continue. Rows are changed one page
per transaction. A row that fails is parked, so that it cannot block the rest, and the next sweep tries it
again. See `runlane.db.parking`.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from itertools import batched, product
from typing import Any, Final
from uuid import UUID

from temporalio import activity
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from activities.failures import translate_errors
from activities.heartbeats import send_heartbeats
from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.alerts.integrations import deliveries, tickets
from runlane.bridge.bus.audit_log import MAX_ARCHIVE_EVENTS, build_archive
from runlane.clients.storage import Storage, keys_older_than, parse_workspace_id
from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.parking import Loop
from runlane.inventory import staleness
from runlane.inventory.findings import triage
from runlane.inventory.projects import reminders
from runlane.inventory.sources import service as sources
from runlane.knowledge.documents import maintenance as knowledge
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.feeds import service as feeds
from runlane.maintenance import compaction, purge, recovery, retention, thin_runs, workers, workflow_health
from runlane.maintenance.model import SWEEPS, SweepConfig, SweepCounts, SweepPart
from runlane.registry.automation import firings
from runlane.registry.scan_jobs import finalization, staging
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.registry.scans import rescans
from runlane.work import sweeps, triggers

PAGE_SIZE: Final = 1_000  # Rows per transaction.
TIME_BUDGET_S: Final = 20.0  # A call starts no new page after this long.
LIST_TIMEOUT_S: Final = 20.0  # Less than the Temporal client's own limit.
BUSY_WAIT_S: Final = 5.0  # How long a call waits for an earlier one of the same part.
HANGS_AFTER_S: Final = 150.0  # If that one has run this long, the call fails so that somebody learns of it.
PURGE_PAGE_S: Final = 1.0  # The pages of a purge grow until one takes this long.
FINALIZE_BATCH_SIZE: Final = 16  # The same number that a run workflow finalizes at once.

type PageFinder = Callable[[Connection, UUID, int], Awaitable[list[UUID]]]
"""Returns up to `limit` ids after a given id, in order."""
type PageAction[ResultT] = Callable[[Connection, Sequence[UUID]], Awaitable[Sequence[ResultT]]]
"""Changes the given rows in one transaction and returns one value per changed row."""
type PartRunner = Callable[[Loop, str], Awaitable[SweepCounts]]
"""Takes the loop under which it parks rows, and a cursor."""

_LOOPS: Final = {part: Loop(f"sweep {part}", each.every) for each in SWEEPS.values() for part in each.parts}


@dataclass(frozen=True, slots=True)
class SweepBuckets:
    """The object storage buckets that sweeps use: one for job results, one for audit archives."""

    results: Storage
    archive: Storage


@dataclass
class SweepPartInput:
    """A request to run the sweep part named `part`.

    `cursor` is the position that the previous call returned, or empty to start from the beginning.
    """

    part: str
    cursor: str = ""


class SweepActivities:
    """The activities for sweeps, such as deleting old data and recovering lost jobs."""

    def __init__(self, pool: Pool, temporal: Client, buckets: SweepBuckets, config: SweepConfig) -> None:
        self._pool = pool
        self._temporal = temporal
        self._storage = buckets.results
        self._archive = buckets.archive
        self._screenshots = buckets.results.screenshot_bucket()
        self._results = ResultActivities(pool, buckets.results)
        self._running: dict[SweepPart, tuple[float, asyncio.Future[SweepCounts]]] = {}
        self._periods = periods = config.retention

        def paged(find: Callable[..., Any], action: Callable[..., Any], **options: object) -> PartRunner:
            return partial(self._process_pages, partial(find, **options), partial(action, **options))

        def singly(find: PageFinder, action: PageAction[UUID]) -> PartRunner:
            return partial(self._process_pages, find, action, page_size=1)

        self._parts: Mapping[SweepPart, PartRunner] = {
            SweepPart.SILENT_WORKERS: paged(workers.find_silent, workers.mark_offline),
            SweepPart.MISSING_POLLS: paged(
                workers.find_not_polling, workers.handle_not_polling, poll_s=config.poll_s
            ),
            SweepPart.LATE_NUDGES: partial(self._once, partial(recovery.repeat_nudges, limit=PAGE_SIZE)),
            SweepPart.LOST_WORKFLOWS: self._restart_lost_workflows,
            SweepPart.ORPHANED_JOBS: self._recover_orphans,
            SweepPart.SLOW_BATCHES: partial(
                self._once, partial(finalization.nudge_slow_batches, limit=PAGE_SIZE)
            ),
            SweepPart.FAILED_MERGES: paged(recovery.find_failed_merges, recovery.rerun_failed_merges),
            SweepPart.FAR_FUTURE: self._reschedule_far_future,
            SweepPart.STALLED_RUNS: paged(lambda conn, *_: recovery.find_stalled(conn), recovery.nudge_runs),
            SweepPart.LATE_DELIVERIES: paged(deliveries.find_overdue, deliveries.reschedule_senders),
            SweepPart.MISSED_FIRINGS: paged(firings.find_overdue, firings.record_missed),
            SweepPart.EXPIRED_ACCEPTANCES: paged(triage.find_expired, triage.reopen_expired),
            SweepPart.STALE_INVENTORY: paged(
                staleness.find_unconfirmed, staleness.mark_stale, days=staleness.STALE_AFTER_DAYS
            ),
            SweepPart.REPORTED_FIXES: paged(rescans.find_reported, rescans.retest_reported),
            SweepPart.REMINDERS: paged(reminders.find_due_findings, reminders.send_reminders),
            SweepPart.PROJECT_SUMMARIES: paged(reminders.find_due_summaries, reminders.send_summaries),
            SweepPart.OLD_JOBS: paged(retention.find_old_jobs, retention.prune_jobs, days=periods.jobs_days),
            SweepPart.OLD_RUNS: singly(
                partial(compaction.find_expired_runs, days=periods.jobs_days),
                partial(compaction.prune_runs, days=periods.jobs_days),
            ),
            SweepPart.THIN_RUNS: singly(thin_runs.find_runs, thin_runs.thin_runs),
            SweepPart.RUN_OUTCOMES: singly(compaction.find_finished_runs, compaction.save_outcomes),
            SweepPart.ROUTINE_JOBS: paged(
                compaction.find_routine_jobs, compaction.compact_jobs, days=periods.routine_jobs_days
            ),
            SweepPart.REPLACED_RESPONSES: paged(
                compaction.find_replaced_responses, compaction.delete_responses
            ),
            SweepPart.STAGED_RESULTS: partial(
                self._remove_stored,
                partial(retention.find_orphaned_results, days=periods.results_days),
                partial(retention.delete_results, days=periods.results_days),
            ),
            SweepPart.STAGED_OBJECTS: partial(self._remove_objects, self._storage, parse_workspace_id),
            SweepPart.UPLOADS: partial(
                self._remove_stored, staging.find_expired_uploads, staging.delete_expired_uploads
            ),
            SweepPart.SCREENSHOTS: partial(self._remove_objects, self._screenshots, names.is_screenshot_key),
            SweepPart.AUDIT_EVENTS: self._archive_audit,
            SweepPart.OUTBOX_DAYS: self._prune_outbox,
            SweepPart.OLD_ROWS: self._prune_rows,
            SweepPart.DELETED_WORKSPACES: self._purge_workspaces,
            SweepPart.SCHEDULED_WORK: partial(self._once, _enqueue_scheduled),
            SweepPart.WAITING_WORK: paged(
                sweeps.find_overdue, sweeps.raise_priorities, step_s=config.aging_interval_s
            ),
            SweepPart.EXPOSURES: partial(
                self._process_pages,
                exposures.find_pending,
                exposures.match_pending,
                page_size=exposures.PAGE_SIZE,
            ),
            SweepPart.ADVISORIES: singly(knowledge.find_workspaces, knowledge.start_sweeps),
            SweepPart.FEEDS: partial(self._once, feeds.request_due),
            SweepPart.SOURCES: paged(sources.find_due, sources.advance),
            SweepPart.TICKETS: paged(tickets.find_trackers, tickets.queue_syncs),
            SweepPart.ENDED_WORK: paged(
                sweeps.find_archivable, sweeps.archive_items, days=sweeps.ARCHIVE_AFTER_DAYS
            ),
        }

    @activity.defn
    async def sweep(self, request: SweepPartInput) -> SweepCounts:
        """Run a sweep part for a limited time, and return a cursor from which to continue.

        Idempotent and safe to run concurrently, because each row is checked again when it is changed.
        A slow part is left to the call that has it, or each new sweep would occupy another slot with it.
        """
        part, clock = SweepPart(request.part), asyncio.get_running_loop().time
        async with send_heartbeats(), translate_errors():
            if part in self._running:
                started_at, task = self._running[part]
                if clock() - started_at > HANGS_AFTER_S:
                    raise Unavailable(
                        f"It has not returned for {HANGS_AFTER_S:g} s. Look for database locks."
                    )
                await asyncio.wait([task], timeout=BUSY_WAIT_S)
            if part in self._running:
                return SweepCounts()
            self._running[part] = clock(), asyncio.ensure_future(self._run_part(part, request.cursor))
            self._running[part][1].add_done_callback(lambda _: self._running.pop(part))
            return await self._running[part][1]

    async def _run_part(self, part: SweepPart, cursor: str) -> SweepCounts:
        counts = await self._parts[part](_LOOPS[part], cursor)
        is_whole_pass = not cursor and not counts.cursor
        if is_whole_pass and not counts.failed:  # A daily sweep's records would take days to expire.
            async with self._pool.acquire() as conn:
                await parking.unpark_all(conn, _LOOPS[part])
        return counts

    async def _process_pages[ResultT](
        self,
        find: PageFinder,
        action: PageAction[ResultT],
        loop: Loop,
        cursor: str,
        page_size: int | None = None,
    ) -> SweepCounts:
        """Find rows and apply an action to them, page by page, until none are left or the time is up."""
        clock, page_size = asyncio.get_running_loop().time, page_size or PAGE_SIZE
        started_at, counts, after = clock(), SweepCounts(), _parse_cursor(cursor)
        while True:
            async with self._pool.acquire() as conn:
                found = await find(conn, after, page_size)
            done, failed = await self._apply(loop, found, action)
            counts += SweepCounts(len(found), len(done), failed)
            if len(found) < page_size:
                return counts
            after = found[-1]
            if clock() - started_at > TIME_BUDGET_S:
                return replace(counts, cursor=str(after))

    async def _apply[ResultT](
        self, loop: Loop, found: Sequence[UUID], action: PageAction[ResultT]
    ) -> tuple[list[ResultT], int]:
        """Apply an action to rows, and return its results and the number of rows that were parked."""
        async with self._pool.acquire() as conn:
            outcome = await parking.isolate_batch(conn, loop, found, action)
        return [each for part in outcome.results for each in part], len(outcome.errors)

    async def _once(
        self, change: Callable[[Connection], Awaitable[int]], _loop: Loop, _cursor: str
    ) -> SweepCounts:
        async with self._pool.acquire() as conn, conn.transaction():
            count = await change(conn)
        return SweepCounts(count, count)

    async def _reschedule_far_future(self, loop: Loop, cursor: str) -> SweepCounts:
        """Make scan jobs and commands due now if their due time is implausibly far away.

        This can happen after the database's clock jumps.
        """
        counts = await self._once(partial(recovery.reschedule_commands, limit=PAGE_SIZE), loop, cursor)
        return counts + await self._process_pages(
            recovery.find_far_future_runs, recovery.reschedule_jobs, loop, cursor
        )

    async def _restart_lost_workflows(self, loop: Loop, cursor: str) -> SweepCounts:
        """Start a new workflow for each unfinished run whose workflow is missing or stuck.

        The run keeps its existing jobs. A run that only waits is not examined while Temporal lists its
        workflow. If that is stuck or the listing is stale, the run is found once it has something to do.
        """
        async with self._pool.acquire() as conn:
            open_runs = await recovery.find_open_runs(conn, _parse_cursor(cursor))
            waiting = await recovery.find_waiting_runs(conn) if open_runs else set()
        try:
            listed = await self._list_workflows(default=waiting)
            if listed and not cursor:
                await self._terminate_leftover_workflows(listed)
            healthy = waiting & listed
            suspects = [run_id for run_id in open_runs if run_id not in healthy]
            checked = await workflow_health.find_problems(self._temporal, suspects, TIME_BUDGET_S)
        except RPCError as error:
            raise Unavailable(f"Temporal did not list or describe the workflows: {error.message}") from error
        problems = {run_id: problem for run_id, problem in checked.items() if problem}
        async with self._pool.acquire() as conn:
            if problems:  # Under load, runs end while the others are being checked.
                for run_id in await recovery.omit_open_runs(conn, set(problems)):
                    del problems[run_id]
            await workflow_health.record_problems(conn, [*checked, *healthy], problems)
        lost = [run_id for run_id, problem in problems.items() if problem.needs_new_workflow]
        started, failed = await self._apply(loop, lost, recovery.restart_runs)
        next_cursor = str(max(checked)) if len(checked) < len(suspects) else ""
        return SweepCounts(len(checked), len(started), failed, next_cursor)

    async def _list_workflows(self, default: set[UUID]) -> set[UUID]:
        """Return the runs with a running workflow, or `default` if Temporal is too busy to list them."""
        try:
            async with asyncio.timeout(LIST_TIMEOUT_S):
                return await workflow_health.list_running(self._temporal)
        except TimeoutError:
            activity.logger.warning("workflow_listing_timed_out")
            return default

    async def _terminate_leftover_workflows(self, listed: set[UUID]) -> None:
        """End stuck workflows that nothing will replace, such as that of a run that was then cancelled."""
        async with self._pool.acquire() as conn:
            ended = await recovery.omit_open_runs(conn, listed)
        for run_id in ended:
            await workflow_health.terminate_if_stuck(self._temporal, run_id)

    async def _recover_orphans(self, loop: Loop, cursor: str) -> SweepCounts:
        """Recover batches of scan jobs whose scan worker or Temporal workflow is gone.

        If the worker is gone, this signals the workflow to recover the jobs. If the workflow is gone, this
        records the jobs' outcomes directly.
        """
        async with self._pool.acquire() as conn, conn.transaction():
            nudged = 0 if cursor else await recovery.nudge_unowned(conn, PAGE_SIZE)
            found = await recovery.find_orphaned(conn, _parse_cursor(cursor), PAGE_SIZE)
        counts = SweepCounts(nudged, nudged)
        for batch in batched(found, FINALIZE_BATCH_SIZE, strict=False):
            counts += await self._finalize(loop, batch)
        return _page_result(found, counts)

    async def _finalize(self, loop: Loop, dispatch_ids: Sequence[UUID]) -> SweepCounts:
        """Record the outcomes of scan jobs in batches that were abandoned by their Temporal workflow.

        The runs that own these batches are then signaled to reload their state.
        """
        async with self._pool.acquire() as conn:
            run_ids = await recovery.find_dispatch_runs(conn, dispatch_ids)
        batches = [EndedBatch(str(dispatch_id), BatchEnding.RELEASED) for dispatch_id in dispatch_ids]
        finalized = await self._results.finalize_batches(FinalizeInput(batches))
        _, failed = await self._apply(loop, run_ids, recovery.nudge_runs)
        left = len(finalized.retry)
        return SweepCounts(len(batches), len(batches) - left, left + failed)

    async def _remove_stored(
        self, find: PageFinder, delete: PageAction[str], loop: Loop, cursor: str
    ) -> SweepCounts:
        """Delete a page of rows, and then the objects whose keys `delete` returns.

        If the process crashes in between, `_remove_objects` deletes the objects later.
        """
        async with self._pool.acquire() as conn:
            found = await find(conn, _parse_cursor(cursor), PAGE_SIZE)
        keys, failed = await self._apply(loop, found, delete)
        await self._storage.discard([key for key in keys if key])
        return _page_result(found, SweepCounts(len(found), len(found) - failed, failed))

    async def _remove_objects(
        self, bucket: Storage, is_own: Callable[[str], object], _loop: Loop, cursor: str
    ) -> SweepCounts:
        """Delete the old objects that no database row refers to. The rows of recent ones may be yet to come.

        An object is kept if its age is unknown, or if `is_own` says that another application stored it.
        An interrupted health check can leave its object in any bucket.
        """
        objects = await bucket.list_page(cursor, PAGE_SIZE)
        async with self._pool.acquire() as conn, conn.transaction():
            cutoff = await conn.fetchval("SELECT clock_timestamp()") - timedelta(self._periods.results_days)
            old = [
                key
                for key in keys_older_than(objects, cutoff)
                if is_own(key) or names.is_storage_probe_key(key)
            ]
            orphans = await staging.find_unreferenced_keys(conn, old)
            owners = {key: owner for key in orphans if (owner := parse_workspace_id(key))}
            await retention.emit_objects_cleaned(conn, owners if bucket is self._storage else {})
        await bucket.discard(orphans)
        next_key = objects[-1].key if len(objects) == PAGE_SIZE else ""
        return SweepCounts(len(objects), len(orphans), cursor=next_key)

    async def _archive_audit(self, _loop: Loop, _cursor: str) -> SweepCounts:
        """Archive the oldest audit events, verify the archive, and only then delete the rows."""
        async with self._pool.acquire() as conn:
            rows = await retention.find_old_audit_events(conn, MAX_ARCHIVE_EVENTS, self._periods.audit_days)
        if not rows:
            return SweepCounts()
        archive = await asyncio.to_thread(build_archive, rows)
        await self._archive.ensure_bucket()
        for key, body in ((archive.key, archive.body), (archive.manifest_key, archive.manifest)):
            await self._archive.put(key, body)
        await self._archive.load(archive.key, size_bytes=len(archive.body), sha256=archive.sha256)
        async with self._pool.acquire() as conn, conn.transaction():
            await retention.delete_audit_events(conn, archive, len(rows))
        cursor = str(archive.last_id) if len(rows) == MAX_ARCHIVE_EVENTS else ""
        return SweepCounts(len(rows), len(rows), cursor=cursor)

    async def _prune_outbox(self, _loop: Loop, cursor: str) -> SweepCounts:
        """Drop old partitions of the event outbox, and delete old rows from its default partition.

        A partition that cannot be locked is left for the next sweep.
        """
        counts = SweepCounts()
        async with self._pool.acquire() as conn:
            for partition in [] if cursor else await retention.find_old_partitions(conn):
                is_dropped = await retention.drop_partition(conn, partition)
                counts += SweepCounts(1, int(is_dropped is True), int(is_dropped is None))
                if is_dropped is None:
                    break  # Every attempt to get the lock blocks event writers.
            pruned = await retention.prune_default_partition(conn, PAGE_SIZE)
        return counts + SweepCounts(pruned, pruned, cursor="default_partition" if pruned == PAGE_SIZE else "")

    async def _prune_rows(self, loop: Loop, cursor: str) -> SweepCounts:
        """Delete one page of expired rows from one table. If that fails, move on to the next table."""
        rules = retention.build_prune_rules(self._periods)
        index = int(cursor or 0)
        limit = rules[index].page_size or PAGE_SIZE
        pruned = 0
        async with self._pool.acquire() as conn, parking.isolate(conn, loop, rules[index].table) as outcome:
            pruned = await retention.prune_rows(conn, rules[index], limit)
        failed = int(outcome.is_parked)
        next_index = index if pruned == limit else index + 1
        return SweepCounts(pruned, pruned, failed, str(next_index) if next_index < len(rules) else "")

    async def _purge_workspaces(self, loop: Loop, _cursor: str) -> SweepCounts:
        """Stop the work of all deleted workspaces, then remove their data. One that fails is skipped."""
        clock = asyncio.get_running_loop().time
        started_at, counts = clock(), SweepCounts()
        async with self._pool.acquire() as conn:
            found = await purge.find_due(conn)
        for phase, workspace_id in product((self._stop_workspace, self._empty_workspace), found):
            try:
                async with aclosing(phase(workspace_id)) as pages:
                    async for changed in pages:
                        counts += SweepCounts(changed, changed)
                        if clock() - started_at > TIME_BUDGET_S:
                            return replace(counts, cursor=str(workspace_id))
            except Exception as error:
                if parking.is_outage(error) or isinstance(error, RPCError):
                    raise
                counts += SweepCounts(failed=1)
                async with self._pool.acquire() as conn:
                    await parking.park(conn, loop, workspace_id, error)
        return counts

    async def _stop_workspace(self, workspace_id: UUID) -> AsyncGenerator[int]:
        while True:
            async with self._pool.acquire() as conn, conn.transaction():
                if not await purge.stop_next(conn, workspace_id):
                    return
            yield 1

    async def _empty_workspace(self, workspace_id: UUID) -> AsyncGenerator[int]:
        """Remove a stopped workspace's workflows, rows and objects, yielding the size of each page."""
        async with self._pool.acquire() as conn, conn.transaction():
            if await purge.stop_next(conn, workspace_id) or await purge.has_unsent_commands(
                conn, workspace_id
            ):
                return
            is_final = not await purge.has_unhandled_events(conn, workspace_id)
        await self._terminate_workflows(workspace_id)
        clock = asyncio.get_running_loop().time
        for table in purge.TABLES:
            limit = 1  # A row can be expensive, because not every foreign key has an index.
            while True:
                started_at = clock()
                async with self._pool.acquire() as conn:
                    deleted = await purge.delete_rows(conn, workspace_id, table, limit)
                if not deleted:
                    break
                if clock() - started_at < PURGE_PAGE_S:
                    limit = min(4 * limit, PAGE_SIZE)
                yield deleted
        for bucket in (self._storage, self._screenshots):
            previous = None
            while objects := await bucket.list_page("", PAGE_SIZE, f"{workspace_id}/"):
                if objects == previous:
                    raise Unavailable(
                        f"The object storage did not delete {objects[0].key}. Check its permissions."
                    )
                await bucket.discard([item.key for item in objects])
                previous = objects
                yield len(objects)
        if is_final:
            async with self._pool.acquire() as conn:
                await purge.mark_purged(conn, workspace_id)

    async def _terminate_workflows(self, workspace_id: UUID) -> None:
        """Terminate the workflows that did not end when their runs were cancelled."""
        query = f"{names.SA_WORKSPACE} = '{workspace_id}' AND ExecutionStatus = 'Running'"
        async for workflow in self._temporal.list_workflows(query):
            try:
                await self._temporal.get_workflow_handle(workflow.id).terminate(reason=purge.REASON)
            except RPCError as error:
                if error.status is not RPCStatusCode.NOT_FOUND:  # It has just ended.
                    raise


async def _enqueue_scheduled(conn: Connection) -> int:
    return await triggers.enqueue_scheduled(conn, await conn.fetchval("SELECT clock_timestamp()"))


def _page_result(found: Sequence[UUID], counts: SweepCounts) -> SweepCounts:
    return replace(counts, cursor=str(found[-1]) if len(found) == PAGE_SIZE else "")


def _parse_cursor(cursor: str) -> UUID:
    return UUID(cursor) if cursor else UUID(int=0)
