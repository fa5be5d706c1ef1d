"""The loop in which a workflow sends scan jobs to workers in batches and records their results.

A run's workflow and its shards all use it. Each batch is one activity. A workflow starts at most
`budget` batches, so its history stays small without continue-as-new. Only one activity records results at a
time; batches that end meanwhile are recorded together by the next one. While batches end in quick succession,
that activity waits briefly for more of them.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from temporalio import workflow
from temporalio.common import Priority, RawValue
from temporalio.exceptions import ActivityError, ApplicationError, is_cancelled_exception

from runlane.core.config import DispatchLimits

with workflow.unsafe.imports_passed_through():
    from activities.failures import DECODE_ERRORS
    from activities.results import EndedBatch, FinalizeInput, FinalizeResult, ResultActivities
    from activities.runs import BatchView, NextBatchesResult, RunActivities
    from runlane.core import names
    from runlane.registry.inspection.job_counts import describe_jobs
    from runlane.registry.lifecycle import states
    from runlane.registry.scan_jobs.dispatch import LOCKED_RECHECK_S, DispatchRequest, StepBacklog
    from runlane.registry.scan_jobs.finalization import BatchEnding
    from runlane.scanning.protocol import BatchInput, BatchResult

# Not passed through, so that the sandbox also checks this module for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from workflows import policies
    from workflows.display import to_summary
    from workflows.progress import Progress

MIN_WINDOW: Final = 16
"""The fewest concurrent batches that a step is allowed, however few slots its workers have."""

REFILL_DIVISOR: Final = 4
"""New batches start once 1/n of the limit on concurrent batches is free, which saves dispatch calls."""

MAX_ANNOUNCED: Final = 20
"""A workflow announces its urgent batches to the workers only while it has started this few."""

MIN_TIMER_S: Final = 0.05

_DRAINED: Final = frozenset({"WorkerShutdown", "WorkerDraining"})


@dataclass
class RunningBatch:
    batch: BatchView
    handle: workflow.ActivityHandle[RawValue]


@dataclass
class RunIdentity:
    """The ids of the run whose jobs a workflow sends to workers.

    `run_id` is Runlane's id of the run. `owner` is Temporal's id of the top-level workflow execution
    that controls the run.
    """

    run_id: str
    workspace_id: str
    owner: str


class Dispatcher:
    """The part of a workflow that starts batches of jobs as activities and records their results.

    The workflow calls `dispatch` and `wait` in a loop. It sets `changed` to end the wait early, for example
    when a signal arrives.
    """

    def __init__(self, run: RunIdentity, limits: DispatchLimits, progress: Progress) -> None:
        self.changed = False
        self.has_merged = False
        """Set by each merge, for the workflow to reset."""
        self.progress = progress
        self._tasks: set[asyncio.Task[None]] = set()
        self._task_error: BaseException | None = None
        self._run = run
        self._limits = limits
        self._running: dict[str, RunningBatch] = {}
        self._ended: list[EndedBatch] = []
        self._sizes: dict[str, int] = {}
        self._windows: dict[str, int] = {}
        self._finalizing = 0
        self._calls = 0
        self._started = 0
        self._ended_since_dispatch = 0
        self._backlogged_steps: frozenset[str] = frozenset()
        self._has_waiting_jobs = False
        """Whether jobs cannot start yet, perhaps because unrecorded jobs still count toward a limit."""
        self._last_change_at = 0.0
        """When a batch last started or ended."""
        self._busy_step: str | None = None
        """The step of the batch that ended last, if it ended soon after the previous change."""

    @property
    def budget_left(self) -> int:
        """The number of batches that this workflow may still start."""
        return self._limits.budget - self._started

    @property
    def is_idle(self) -> bool:
        """Whether no batch is running or waiting for its results to be recorded."""
        return not self._running and not self._ended and not self._finalizing

    def start_task(self, coroutine: Coroutine[object, object, None]) -> None:
        """Run a background task. If it fails, `wait` or `stop` raises its error in the workflow."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            self._task_error = self._task_error or task.exception()

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float | None, summary: str) -> None:
        await workflow.wait_condition(
            lambda: condition() or self._task_error is not None, timeout=timeout_s, timeout_summary=summary
        )
        if self._task_error is not None:
            raise self._task_error

    async def dispatch(self, step_ids: Sequence[str]) -> NextBatchesResult:
        """Select due jobs of the given scan steps, and start an activity for each batch of them.

        The workflow's limits cap the number of batches. Returns the new batches and, for each step, whether
        more jobs are waiting and when the next one is due.
        """
        self.changed = False
        self._ended_since_dispatch = 0
        self._calls += 1
        is_merging = bool(self._ended or self._finalizing)
        info = workflow.info()
        request = DispatchRequest(
            run_id=UUID(self._run.run_id),
            workspace_id=UUID(self._run.workspace_id),
            workflow_id=info.workflow_id,
            workflow_run_id=info.run_id,
            owner=self._run.owner,
            call_number=self._calls,
            max_batches=self._capacity_by_step(step_ids),
            min_batch_size=self._limits.min_batch_size,
            max_batch_size=self._limits.max_batch_size,
        )
        result: NextBatchesResult = await workflow.execute_local_activity_method(
            RunActivities.next_batches,
            request,
            summary=to_summary(f"Select jobs for {', '.join(step_ids)}"),
            **policies.TRANSACTION,
        )
        # Jobs that are being merged, such as those of an import, count as unfinished but need no worker.
        self.progress.reasons = [] if is_merging else result.reasons
        for batch in result.batches:
            self._start(batch)
        self._backlogged_steps = frozenset(step.step_id for step in result.steps if step.has_more)
        self._has_waiting_jobs = any(step.next_due_s is not None for step in result.steps)
        self._resize_windows(result.worker_slots)
        return result

    def _resize_windows(self, worker_slots: Mapping[str, int]) -> None:
        for step_id, slots in worker_slots.items():
            window = min(self._limits.window, max(MIN_WINDOW, slots))
            if window > self._get_window(step_id) and step_id in self._backlogged_steps:
                self.changed = True
            self._windows[step_id] = window

    def _get_window(self, step_id: str) -> int:
        return self._windows.get(step_id, min(self._limits.window, MIN_WINDOW))

    def _capacity_by_step(self, step_ids: Sequence[str]) -> dict[str, int]:
        left = self.budget_left
        capacity: dict[str, int] = {}
        # Steps with a backlog come first, so that a step waiting on one slow job cannot reserve the budget.
        for step_id in sorted(step_ids, key=lambda step_id: step_id not in self._backlogged_steps):
            in_flight = sum(running.batch.step_id == step_id for running in self._running.values())
            capacity[step_id] = max(0, min(self._get_window(step_id) - in_flight, left))
            left -= capacity[step_id]
        return capacity

    def _start(self, batch: BatchView) -> None:
        self._started += 1
        self._last_change_at = workflow.time()
        noun = "job" if batch.size == 1 else "jobs"
        handle = workflow.start_activity(
            names.RUN_BATCH_ACTIVITY,
            BatchInput(batch.dispatch_id, self._run.run_id, batch.step_id, batch.tool_id, batch.size),
            result_type=RawValue,
            activity_id=batch.dispatch_id,
            task_queue=batch.task_queue,
            start_to_close_timeout=timedelta(seconds=batch.start_to_close_s),
            heartbeat_timeout=timedelta(seconds=batch.heartbeat_s),
            retry_policy=policies.BATCH_RETRY,
            cancellation_type=policies.BATCH_CANCELLATION,
            priority=Priority(
                priority_key=batch.priority + 1, fairness_key=batch.fairness_key or self._run.run_id
            ),
            summary=to_summary(f"{batch.step_id}: {batch.size} {batch.tool_id} {noun}"),
        )
        self._running[batch.dispatch_id] = RunningBatch(batch, handle)
        handle.add_done_callback(lambda _: self._on_batch_done(batch.dispatch_id))
        if batch.priority < states.Priority.NORMAL.rank and self._started <= MAX_ANNOUNCED:
            workflow.start_activity_method(
                RunActivities.announce_batch,
                batch.dispatch_id,
                schedule_to_close_timeout=policies.REPORT_TIMEOUT,
                retry_policy=policies.REPORT_RETRY,
                summary="Ask workers for an extra slot",
            ).add_done_callback(discard_error)

    def _on_batch_done(self, dispatch_id: str) -> None:
        running = self._running.pop(dispatch_id, None)
        if running is None:
            return
        self._sizes[dispatch_id] = running.batch.size
        self._ended.append(EndedBatch(dispatch_id, _classify_ending(running.handle)))
        is_quick = workflow.time() - self._last_change_at < self._limits.finalize_wait_s
        self._busy_step = running.batch.step_id if is_quick else None
        self._last_change_at = workflow.time()
        self._ended_since_dispatch += 1
        enough = max(1, self._windows.get(running.batch.step_id, self._limits.window) // REFILL_DIVISOR)
        if self._backlogged_steps and (self._ended_since_dispatch >= enough or not self._running):
            self.changed = True

    def abandon(self, dispatch_ids: Sequence[str], ending: BatchEnding) -> None:
        """Cancel the activities of these batches, without waiting for their workers to respond.

        A background task later records in the database that the batches ended, with `ending` as the cause.
        """
        for dispatch_id in dispatch_ids:
            running = self._running.pop(dispatch_id, None)
            if running is not None:
                _cancel_and_detach(running)
            self._ended.append(EndedBatch(dispatch_id, ending))

    def finalize_partial(self, dispatch_ids: Sequence[str]) -> None:
        """Schedule the storing of the results that these batches have produced so far.

        The batches keep running. Ids of batches that have already ended are ignored.
        """
        running = [dispatch_id for dispatch_id in dispatch_ids if dispatch_id in self._running]
        self._ended += [EndedBatch(dispatch_id, BatchEnding.RUNNING) for dispatch_id in running]

    def reset(self) -> None:
        """Cancel and forget all batches of scan jobs without recording their results.

        The jobs are recovered when the workflow next reloads the run from the database.
        """
        for running in self._running.values():
            _cancel_and_detach(running)
        self._running.clear()
        self._ended.clear()

    async def finalize_forever(self) -> None:
        """Store the results of batches as they end. This background task runs until the workflow ends.

        Batches that end at about the same time are stored by a single activity.
        """
        while True:
            await workflow.wait_condition(lambda: bool(self._ended))
            await self._wait_for_larger_group()
            if not (group := self._next_group()):
                continue  # `reset` has discarded the batches.
            self._finalizing += len(group)
            result = await self._finalize(group)
            self._finalizing -= len(group)
            self.progress.add(result.counts)
            if result.retry:
                self._finalizing += len(result.retry)
                self.start_task(self._requeue(result))
            self.changed = self.has_merged = True

    async def _wait_for_larger_group(self) -> None:
        """Give batches that are about to end the chance to share the next result activity."""
        if self._may_group_grow():
            with suppress(TimeoutError):
                await workflow.wait_condition(
                    lambda: not self._may_group_grow(),
                    timeout=self._limits.finalize_wait_s,
                    timeout_summary="Wait for more results to merge",
                )

    def _may_group_grow(self) -> bool:
        """Return whether more batches will probably end soon, and those that have ended can wait for them."""
        return (
            not self._has_waiting_jobs
            and len(self._ended) < self._max_group_batches
            and any(running.batch.step_id == self._busy_step for running in self._running.values())
            and all(batch.ending is BatchEnding.ENDED for batch in self._ended)
            and sum(self._sizes.get(batch.dispatch_id, 1) for batch in self._ended)
            < self._limits.finalize_jobs
        )

    @property
    def _max_group_batches(self) -> int:
        return max([MIN_WINDOW, *self._windows.values()])

    def _next_group(self) -> list[EndedBatch]:
        group: list[EndedBatch] = []
        jobs, max_batches = 0, self._max_group_batches
        while self._ended and len(group) < max_batches and jobs < self._limits.finalize_jobs:
            group.append(self._ended.pop(0))
            jobs += self._sizes.pop(group[-1].dispatch_id, 1)
        return group

    async def _finalize(self, group: list[EndedBatch]) -> FinalizeResult:
        try:
            return await workflow.execute_activity_method(
                ResultActivities.finalize_batches,
                FinalizeInput(group),
                task_queue=names.RESULT_QUEUE,
                start_to_close_timeout=policies.FINALIZE_START_TO_CLOSE,
                heartbeat_timeout=policies.FINALIZE_HEARTBEAT,
                retry_policy=policies.FINALIZE_RETRY,
                summary=f"Merge results of {len(group)} {'batch' if len(group) == 1 else 'batches'}",
            )
        except ActivityError as error:
            if is_cancelled_exception(error):
                raise
            workflow.logger.error("finalization_failed", exc_info=error)
            return FinalizeResult(retry=group, delay_s=policies.FINALIZE_REQUEUE_DELAY_S)

    async def _requeue(self, result: FinalizeResult) -> None:
        if result.delay_s > 0:
            await workflow.sleep(result.delay_s, summary="Wait before retrying the merge")
        self._finalizing -= len(result.retry)
        self._ended += result.retry
        self.changed = True

    async def wait(self, work: Sequence[StepBacklog], at_most_s: float | None = None) -> None:
        """Wait until there may be more to do, such as after a batch ends or a job becomes due.

        `work` says when each step's next job is due. Other code ends the wait by setting `self.changed`.
        """
        delays = [delay for delay in (at_most_s, *(item.next_due_s for item in work)) if delay is not None]
        if self.is_idle and self.budget_left > 0 and any(item.has_more for item in work):
            delays.append(LOCKED_RECHECK_S)
        timeout = max(MIN_TIMER_S, min(delays)) if delays else None
        waiting = [item.step_id for item in work if item.next_due_s is not None]
        states = [f"{s} has {jobs}" for s in waiting if (jobs := describe_jobs(s, self.progress.counts))]
        summary = "Wait for jobs to become due" if waiting or at_most_s is None else "Wait for results"
        summary += f": {'; '.join(states)}" if states else ""
        try:
            await self._wait_until(lambda: self.changed, timeout, to_summary(summary))
        except TimeoutError:
            self.changed = True

    async def stop(self) -> None:
        """Cancel the activities of all running batches, and wait until their end has been recorded.

        The wait is limited to `CANCEL_WAIT`. The caller must first cancel the jobs in the database. Any
        results that workers submitted for those jobs are then discarded.
        """
        for running in self._running.values():
            running.handle.cancel()
        try:
            await self._wait_until(
                lambda: self.is_idle,
                policies.CANCEL_WAIT.total_seconds(),
                "Wait for cancelled batches to stop",
            )
        except TimeoutError:
            workflow.logger.warning("batches_still_stopping")


def discard_error(ended: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an activity's error as never retrieved."""
    if not ended.cancelled():
        ended.exception()


def _cancel_and_detach(running: RunningBatch) -> None:
    """Cancel a job batch's activity, and keep asyncio from logging its exception as never retrieved."""
    running.handle.cancel()
    running.handle.add_done_callback(discard_error)


def _classify_ending(handle: workflow.ActivityHandle[RawValue]) -> BatchEnding:
    """Return how the activity for a batch of scan jobs ended, such as by cancellation or a lost worker.

    This later determines how the batch's unfinished jobs are handled.
    """
    if handle.cancelled():
        return BatchEnding.CANCELLED
    error = handle.exception()
    if error is None:
        return _parse_ending(handle.result())
    if is_cancelled_exception(error):
        return BatchEnding.CANCELLED
    cause = error.cause if isinstance(error, ActivityError) else None
    if isinstance(cause, ApplicationError) and cause.type in _DRAINED:
        return BatchEnding.RELEASED
    return BatchEnding.LOST


def _parse_ending(response: object) -> BatchEnding:
    """Read how a batch of jobs ended from the result of its activity.

    The result comes from an untrusted scan worker. If it is invalid, the batch counts as having ended
    normally.
    """
    if not isinstance(response, RawValue):
        return BatchEnding.ENDED
    try:
        result = workflow.payload_converter().from_payload(response.payload, BatchResult)
        reported = BatchEnding(result.outcome)
    except DECODE_ERRORS:
        return BatchEnding.ENDED
    return BatchEnding.ENDED if reported is BatchEnding.RUNNING else reported
