"""The activity that runs the parts of sweeps, such as deleting old rows.

Each call does a limited amount of work and returns a cursor from which to continue. Rows are changed one page
per transaction. If a page fails, its rows are retried one by one, so that a bad row cannot block the rest. A
row that still fails is left for the next sweep.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any, Final, TypeAlias, TypeVar
from uuid import UUID

import asyncpg
import structlog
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
from runlane.core.errors import RunlaneError, Unavailable
from runlane.db.connection import Connection, Pool
from runlane.db.errors import is_unavailable
from runlane.inventory import staleness, triage
from runlane.inventory.projects import reminders
from runlane.inventory.sources import service as sources
from runlane.knowledge import maintenance as knowledge
from runlane.knowledge.feeds import service as feeds
from runlane.maintenance import compaction, purge, recovery, retention, workers, workflow_health
from runlane.maintenance.model import SweepConfig, SweepCounts, SweepPart
from runlane.registry.automation import firings
from runlane.registry.jobs import finalization, staging
from runlane.registry.jobs.finalization import BatchEnding
from runlane.registry.runs import rescans
from runlane.work import sweeps, triggers

log = structlog.get_logger(__name__)

PAGE_SIZE: Final = 1_000  # Rows per transaction.
TIME_BUDGET_S: Final = 20.0  # A call starts no new page after this long.
PURGE_PAGE_S: Final = 1.0  # The pages of a purge grow until one takes this long.
FINALIZE_BATCH_SIZE: Final = 16  # The same number that a run workflow finalizes at once.

ResultT = TypeVar("ResultT")
PageFinder: TypeAlias = Callable[[Connection, UUID, int], Awaitable[list[UUID]]]
"""Returns up to `limit` ids after a given id, in order."""
PageAction: TypeAlias = Callable[[Connection, Sequence[UUID]], Awaitable[Sequence[ResultT]]]
"""Changes the given rows in one transaction and returns one value per changed row."""
PartRunner: TypeAlias = Callable[[str], Awaitable["SweepPartResult"]]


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


@dataclass
class SweepPartResult:
    """How many rows one call of a sweep part examined, changed and failed to change.

    `cursor` is the position at which the next call should continue, or empty if the part is finished.
    """

    examined: int = 0
    changed: int = 0
    failed: int = 0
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
        self._periods = periods = config.retention

        def paged(find: Callable[..., Any], action: Callable[..., Any], **options: object) -> PartRunner:
            return partial(self._process_pages, partial(find, **options), partial(action, **options))

        def per_run(find: Callable[..., Any], action: PageAction[UUID], days: int) -> PartRunner:
            return partial(self._process_pages, partial(find, days=days), action, page_size=1)

        self._parts: Mapping[SweepPart, PartRunner] = {
            SweepPart.SILENT_WORKERS: paged(workers.find_silent, workers.mark_offline),
            SweepPart.MISSING_POLLS: paged(
                workers.find_not_polling, workers.handle_not_polling, poll_s=config.poll_s
            ),
            SweepPart.LATE_NUDGES: partial(self._nudge, recovery.repeat_nudges),
            SweepPart.LOST_WORKFLOWS: self._restart_lost_workflows,
            SweepPart.ORPHANED_JOBS: self._recover_orphans,
            SweepPart.SLOW_BATCHES: partial(self._nudge, finalization.nudge_slow_batches),
            SweepPart.FAILED_MERGES: paged(recovery.find_failed_merges, recovery.rerun_failed_merges),
            SweepPart.FAR_FUTURE: self._reschedule_far_future,
            SweepPart.STALLED_RUNS: self._advance_stalled,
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
            SweepPart.OLD_RUNS: per_run(
                compaction.find_expired_runs, compaction.prune_runs, periods.jobs_days
            ),
            SweepPart.RUN_OUTCOMES: per_run(
                compaction.find_finished_runs, compaction.save_outcomes, periods.routine_jobs_days
            ),
            SweepPart.ROUTINE_JOBS: partial(
                self._process_pages,
                partial(compaction.find_routine_jobs, days=periods.routine_jobs_days),
                compaction.compact_jobs,
            ),
            SweepPart.REPLACED_RESPONSES: paged(
                compaction.find_replaced_responses, compaction.delete_responses
            ),
            SweepPart.STAGED_RESULTS: self._remove_results,
            SweepPart.STAGED_OBJECTS: self._remove_objects,
            SweepPart.UPLOADS: self._remove_uploads,
            SweepPart.SCREENSHOTS: self._remove_screenshots,
            SweepPart.AUDIT_EVENTS: self._archive_audit,
            SweepPart.OUTBOX_DAYS: self._prune_outbox,
            SweepPart.OLD_ROWS: self._prune_rows,
            SweepPart.DELETED_WORKSPACES: self._purge_workspaces,
            SweepPart.SCHEDULED_WORK: self._enqueue_scheduled,
            SweepPart.WAITING_WORK: paged(
                sweeps.find_overdue, sweeps.raise_priorities, step_s=config.aging_interval_s
            ),
            SweepPart.EXPOSURES: partial(self._each_knowledge_base, knowledge.refresh_exposures),
            SweepPart.ADVISORIES: partial(self._each_knowledge_base, knowledge.start_sweeps),
            SweepPart.FEEDS: self._update_feeds,
            SweepPart.SOURCES: paged(sources.find_due, sources.advance),
            SweepPart.TICKETS: paged(tickets.find_trackers, tickets.queue_syncs),
            SweepPart.ENDED_WORK: paged(
                sweeps.find_archivable, sweeps.archive_items, days=sweeps.ARCHIVE_AFTER_DAYS
            ),
        }

    @activity.defn
    async def sweep(self, request: SweepPartInput) -> SweepPartResult:
        """Run a sweep part for a limited time, and return a cursor from which to continue.

        Idempotent and safe to run concurrently, because each row is checked again when it is changed.
        """
        async with send_heartbeats(), translate_errors():
            return await self._parts[SweepPart(request.part)](request.cursor)

    async def _process_pages(
        self, find: PageFinder, action: PageAction[ResultT], cursor: str, page_size: int | None = None
    ) -> SweepPartResult:
        """Find rows and apply an action to them, page by page, until none are left or the time is up."""
        clock, page_size = asyncio.get_running_loop().time, page_size or PAGE_SIZE
        started_at, counts, after = clock(), SweepCounts(), _parse_cursor(cursor)
        while True:
            async with self._pool.acquire() as conn:
                found = await find(conn, after, page_size)
            done, failed = await self._apply(found, action)
            counts += SweepCounts(len(found), len(done), failed)
            if len(found) < page_size:
                return _to_result(counts)
            after = found[-1]
            if clock() - started_at > TIME_BUDGET_S:
                return _to_result(counts, str(after))

    async def _apply(self, found: Sequence[UUID], action: PageAction[ResultT]) -> tuple[list[ResultT], int]:
        """Apply an action to all rows in one transaction. If that fails, retry with one transaction per row.

        Returns the action's results and the number of rows for which it failed.
        """
        if not found:
            return [], 0
        try:
            return list(await self._in_transaction(found, action)), 0
        except (asyncpg.PostgresError, RunlaneError) as error:
            if _is_outage(error):
                raise
            log.warning("sweep_page_failed", rows=len(found), error=_summarize(error))
        done: list[ResultT] = []
        failed = 0
        for row_id in found:
            try:
                done += await self._in_transaction([row_id], action)
            except (asyncpg.PostgresError, RunlaneError) as error:
                if _is_outage(error):
                    raise
                failed += 1
                log.warning("sweep_row_failed", row=str(row_id), error=_summarize(error))
        return done, failed

    async def _in_transaction(self, found: Sequence[UUID], action: PageAction[ResultT]) -> Sequence[ResultT]:
        async with self._pool.acquire() as conn, conn.transaction():
            return await action(conn, found)

    async def _each_knowledge_base(self, action: PageAction[UUID], cursor: str) -> SweepPartResult:
        """Apply `action` to each workspace's advisory store, using one transaction per workspace."""
        return await self._process_pages(knowledge.find_workspaces, action, cursor, page_size=1)

    async def _update_feeds(self, _cursor: str) -> SweepPartResult:
        async with self._pool.acquire() as conn, conn.transaction():
            queued = await feeds.request_due(conn)
        return SweepPartResult(queued, queued)

    async def _nudge(self, nudge: Callable[[Connection, int], Awaitable[int]], _: str) -> SweepPartResult:
        async with self._pool.acquire() as conn, conn.transaction():
            nudged = await nudge(conn, PAGE_SIZE)
        return SweepPartResult(nudged, nudged)

    async def _enqueue_scheduled(self, _cursor: str) -> SweepPartResult:
        async with self._pool.acquire() as conn, conn.transaction():
            count = await triggers.enqueue_scheduled(conn, await conn.fetchval("SELECT clock_timestamp()"))
        return SweepPartResult(count, count)

    async def _reschedule_far_future(self, cursor: str) -> SweepPartResult:
        """Make scan jobs and commands due now if their due time is implausibly far away.

        This can happen after the database's clock jumps.
        """
        async with self._pool.acquire() as conn, conn.transaction():
            count = await recovery.reschedule_commands(conn, PAGE_SIZE)
        result = await self._process_pages(recovery.find_far_future_runs, recovery.reschedule_jobs, cursor)
        result.examined, result.changed = result.examined + count, result.changed + count
        return result

    async def _restart_lost_workflows(self, cursor: str) -> SweepPartResult:
        """Start a new Temporal workflow for each unfinished scan run whose workflow is missing or stuck.

        The run keeps its existing jobs.
        """
        async with self._pool.acquire() as conn:
            found = await recovery.find_open_runs(conn, _parse_cursor(cursor), PAGE_SIZE)
        try:
            if not cursor:
                await self._terminate_stuck_workflows(except_for=set(found))
            problems = await workflow_health.find_problems(self._temporal, found)
        except RPCError as error:
            raise Unavailable(
                "Temporal is unavailable. Check that the Temporal server is running."
            ) from error
        lost = [run_id for run_id, problem in problems.items() if problem.needs_new_workflow]
        started, failed = await self._apply(lost, recovery.restart_runs)
        return _page_result(found, SweepCounts(len(found), len(started), failed))

    async def _terminate_stuck_workflows(self, except_for: set[UUID]) -> None:
        """End stuck workflows that nothing will replace, such as that of a run that was then cancelled."""
        query = f"WorkflowType = '{names.RUN_WORKFLOW}' AND ExecutionStatus = 'Running'"
        async for workflow in self._temporal.list_workflows(query, page_size=PAGE_SIZE):
            with suppress(ValueError):  # Runlane did not start a workflow with another form of id.
                if (run_id := UUID(workflow.id.removeprefix(names.RUN_PREFIX))) not in except_for:
                    await workflow_health.terminate_if_stuck(self._temporal, run_id)

    async def _recover_orphans(self, cursor: str) -> SweepPartResult:
        """Recover batches of scan jobs whose scan worker or Temporal workflow is gone.

        If the worker is gone, this signals the workflow to recover the jobs. If the workflow is gone, this
        records the jobs' outcomes directly.
        """
        async with self._pool.acquire() as conn, conn.transaction():
            nudged = 0 if cursor else await recovery.nudge_unowned(conn, PAGE_SIZE)
            found = await recovery.find_orphaned(conn, _parse_cursor(cursor), PAGE_SIZE)
        counts = SweepCounts(nudged, nudged)
        for start in range(0, len(found), FINALIZE_BATCH_SIZE):
            counts += await self._finalize(found[start : start + FINALIZE_BATCH_SIZE])
        return _page_result(found, counts)

    async def _finalize(self, dispatch_ids: Sequence[UUID]) -> SweepCounts:
        """Record the outcomes of scan jobs in batches that were abandoned by their Temporal workflow.

        The scan runs that own these batches are then signaled to reload their state.
        """
        async with self._pool.acquire() as conn:
            run_ids = await recovery.find_dispatch_runs(conn, dispatch_ids)
        batches = [EndedBatch(str(dispatch_id), BatchEnding.RELEASED) for dispatch_id in dispatch_ids]
        finalized = await self._results.finalize_batches(FinalizeInput(batches))
        await self._in_transaction(run_ids, recovery.nudge_runs)
        left = len(finalized.retry)
        return SweepCounts(len(batches), len(batches) - left, left)

    async def _advance_stalled(self, _cursor: str) -> SweepPartResult:
        async with self._pool.acquire() as conn:
            found = await recovery.find_stalled(conn)
        nudged, failed = await self._apply(found, recovery.nudge_runs)
        return SweepPartResult(len(found), len(nudged), failed)

    async def _remove_results(self, cursor: str) -> SweepPartResult:
        """Delete raw job results that are old and no longer needed.

        The database rows are deleted first, then the files in object storage. If the process crashes in
        between, `_remove_objects` deletes the files later.
        """
        days = self._periods.results_days
        async with self._pool.acquire() as conn:
            found = await retention.find_orphaned_results(conn, _parse_cursor(cursor), PAGE_SIZE, days)
        keys, failed = await self._apply(found, partial(retention.delete_results, days=days))
        await self._storage.discard([key for key in keys if key])
        return _page_result(found, SweepCounts(len(found), len(keys), failed))

    async def _remove_objects(self, cursor: str) -> SweepPartResult:
        """Delete old files from the job results bucket if no database row refers to them.

        A file is kept if its age is unknown or its key has an unrecognized format.
        """
        objects = await self._storage.list_page(cursor, PAGE_SIZE)
        async with self._pool.acquire() as conn, conn.transaction():
            cutoff = await retention.days_ago(conn, self._periods.results_days)
            owners = {
                key: owner for key in keys_older_than(objects, cutoff) if (owner := parse_workspace_id(key))
            }
            orphans = await staging.find_unreferenced_keys(conn, list(owners))
            await retention.emit_objects_cleaned(conn, {key: owners[key] for key in orphans})
        await self._storage.discard(orphans)
        next_key = objects[-1].key if len(objects) == PAGE_SIZE else ""
        return SweepPartResult(len(objects), len(orphans), cursor=next_key)

    async def _remove_uploads(self, cursor: str) -> SweepPartResult:
        """Delete expired result uploads: first the database rows, then their objects in object storage."""
        async with self._pool.acquire() as conn:
            found = await staging.find_expired_uploads(conn, _parse_cursor(cursor), PAGE_SIZE)
        keys, failed = await self._apply(found, staging.delete_expired_uploads)
        await self._storage.discard(keys)
        return _page_result(found, SweepCounts(len(found), len(found) - failed, failed))

    async def _remove_screenshots(self, cursor: str) -> SweepPartResult:
        """Delete old screenshots from object storage if no database row refers to them.

        Recent screenshots are kept, because their rows may not have been written yet.
        """
        objects = await self._screenshots.list_page(cursor, PAGE_SIZE)
        async with self._pool.acquire() as conn:
            cutoff = await retention.days_ago(conn, self._periods.results_days)
            # The bucket may also hold objects of other applications.
            own = [key for key in keys_older_than(objects, cutoff) if names.is_screenshot_key(key)]
            orphans = await staging.find_unreferenced_keys(conn, own)
        await self._screenshots.discard(orphans)
        next_key = objects[-1].key if len(objects) == PAGE_SIZE else ""
        return SweepPartResult(len(objects), len(orphans), cursor=next_key)

    async def _archive_audit(self, _cursor: str) -> SweepPartResult:
        """Archive the oldest audit events, verify the archive, and only then delete the rows."""
        async with self._pool.acquire() as conn:
            rows = await retention.find_old_audit_events(conn, MAX_ARCHIVE_EVENTS, self._periods.audit_days)
        if not rows:
            return SweepPartResult()
        archive = await asyncio.to_thread(build_archive, rows)
        await self._archive.ensure_bucket()
        for key, body in ((archive.key, archive.body), (archive.manifest_key, archive.manifest)):
            await self._archive.put(key, body)
        await self._archive.load(archive.key, size_bytes=len(archive.body), sha256=archive.sha256)
        async with self._pool.acquire() as conn, conn.transaction():
            await retention.delete_audit_events(conn, archive, len(rows))
        counts = SweepCounts(len(rows), len(rows))
        return _to_result(counts, str(archive.last_id) if len(rows) == MAX_ARCHIVE_EVENTS else "")

    async def _prune_outbox(self, cursor: str) -> SweepPartResult:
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
        return _to_result(
            counts + SweepCounts(pruned, pruned), "default_partition" if pruned == PAGE_SIZE else ""
        )

    async def _prune_rows(self, cursor: str) -> SweepPartResult:
        """Delete one page of expired rows from one table. If that fails, move on to the next table."""
        rules = retention.build_prune_rules(self._periods)
        index, pruned, failed = int(cursor or 0), 0, 0
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                pruned = await retention.prune_rows(conn, rules[index], PAGE_SIZE)
        except asyncpg.PostgresError as error:
            if _is_outage(error):
                raise
            log.warning("sweep_table_failed", table=rules[index].table, error=_summarize(error))
            failed = 1
        next_index = index if pruned == PAGE_SIZE else index + 1
        return SweepPartResult(pruned, pruned, failed, str(next_index) if next_index < len(rules) else "")

    async def _purge_workspaces(self, _cursor: str) -> SweepPartResult:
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
                            return _to_result(counts, str(workspace_id))
            except (asyncpg.PostgresError, RunlaneError) as error:
                if _is_outage(error):
                    raise
                counts += SweepCounts(failed=1)
                log.warning("sweep_row_failed", row=str(workspace_id), error=_summarize(error))
        return _to_result(counts)

    async def _stop_workspace(self, workspace_id: UUID) -> AsyncGenerator[int, None]:
        while True:
            async with self._pool.acquire() as conn, conn.transaction():
                if not await purge.stop_next(conn, workspace_id):
                    return
            yield 1

    async def _empty_workspace(self, workspace_id: UUID) -> AsyncGenerator[int, None]:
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


def _to_result(counts: SweepCounts, cursor: str = "") -> SweepPartResult:
    return SweepPartResult(counts.examined, counts.changed, counts.failed, cursor)


def _page_result(found: Sequence[UUID], counts: SweepCounts) -> SweepPartResult:
    return _to_result(counts, str(found[-1]) if len(found) == PAGE_SIZE else "")


def _parse_cursor(cursor: str) -> UUID:
    return UUID(cursor) if cursor else UUID(int=0)


def _summarize(error: Exception) -> str:
    return str(error).partition("\n")[0][:200]  # Later lines may contain row data.


def _is_outage(error: Exception) -> bool:
    """Return whether the error is caused by an unavailable server and not by a particular row."""
    return isinstance(error, Unavailable) or is_unavailable(error)
