"""The executor, which claims work items, runs them in handler processes and records their results.

Once claimed, an item belongs to the executor even if the poll activity that triggered the claim is cancelled.
Its lease is renewed for as long as the handler lives, even if the handler blocks.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeVar

import structlog

from runlane.core.backoff import pause
from runlane.core.errors import Invalid, Unavailable
from runlane.core.tasks import run_supervised
from runlane.db.connection import Pool, encode_json
from runlane.db.errors import DRIVER_ERRORS
from runlane.work.claims import claim_items, time_until_due
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.kinds import EXTRACTION_SLOTS, AttemptLimits, ClaimLane
from runlane.work.leases import release_leases
from runlane.work.model import AttemptFailure, AttemptOutcome, AttemptSuccess, ClaimedItem, WorkClaimRequest
from runlane.work.registry import KindRegistry
from runlane.work.runner.committer import Committer
from runlane.work.runner.completer import BatchCompleter
from runlane.work.runner.in_flight import InFlightItem, crash_result, handler_result, timeout_result
from runlane.work.runner.ipc import (
    AttemptRequest,
    CallMessage,
    ExtendMessage,
    ProgressMessage,
    SuccessMessage,
    build_failure,
)
from runlane.work.runner.lease_renewal import LeaseRenewer
from runlane.work.runner.notifier import Notifier, listen_for_work
from runlane.work.runner.pool import HandlerProcess, HandlerProcessLost, ProcessPool

ResultT = TypeVar("ResultT")
log = structlog.get_logger(__name__)

STOP_GRACE: Final = timedelta(seconds=10)  # Time between asking a handler to stop and killing it.
SHUTDOWN_TIMEOUT: Final = timedelta(seconds=10)  # Time for writing results and releasing leases at shutdown.
CHECK_INTERVAL: Final = timedelta(seconds=30)  # Fallback for lost notifications.
POLL_REQUEST_TIMEOUT: Final = timedelta(seconds=5)  # A poll that has not started is requested again.
MIN_CHECK_INTERVAL: Final = timedelta(milliseconds=50)  # Coalesces bursts of notifications.


@dataclass(frozen=True, slots=True)
class WorkerSlots:
    """A worker's concurrency. `extraction` slots are reserved for that lane, which may also use the rest.

    Raises:
        Invalid: No slot is left for other lanes (`work.slots`).
    """

    total: int
    extraction: int

    def __post_init__(self) -> None:
        if not 0 <= self.extraction < self.total:
            detail = f"Cannot reserve {self.extraction} of {self.total} slots for extraction."
            raise Invalid(f"{detail} Choose a number from 0 to {self.total - 1}.", code="work.slots")

    @classmethod
    def with_defaults(cls, total: int, extraction: int | None) -> "WorkerSlots":
        """Apply the default reservation if `extraction` is None, always leaving one general slot."""
        return cls(total, min(EXTRACTION_SLOTS, total - 1) if extraction is None else extraction)

    def capacity(self, lane: str, extracting: int, others: int, alive: int | None = None) -> int:
        """Return how many more items a lane may claim, given the numbers that are running.

        `alive` is the number of slots that have a live process. At least one of them stays unreserved.
        """
        alive = self.total if alive is None else alive
        reserved = max(0, min(self.extraction, alive - 1) - extracting)
        free = max(0, alive - extracting - others)
        return min(reserved, free) if lane == ClaimLane.EXTRACTION else max(0, free - reserved)


@dataclass(frozen=True, slots=True)
class ExecutorConfig:
    """An executor's settings. `worker` names this process; `leases` lists the kinds it can run."""

    worker: str
    registry: KindRegistry
    slots: WorkerSlots
    leases: Mapping[str, timedelta]
    limits: AttemptLimits = field(default_factory=AttemptLimits)
    stop_grace: timedelta = STOP_GRACE
    functions: WorkerFunctions = field(default_factory=WorkerFunctions)
    function_pool: Pool | None = None  # Keeps slow functions and writers from delaying lease renewals.
    memory_limit_mb: int = 0


class WorkExecutor:
    """A runner of work items with one pre-started handler process per slot."""

    def __init__(self, pool: Pool, config: ExecutorConfig) -> None:
        self.worker = config.worker
        self.kinds = list(config.leases)
        self._pool = pool
        self._config = config
        self._log = log.bind(worker=config.worker)
        self._in_flight: set[InFlightItem] = set()  # Claimed, and the result is not yet written.
        self._busy: set[InFlightItem] = set()  # Of those, the items that occupy a slot.
        self._waiting: deque[InFlightItem] = deque()  # Of those, the items that have no process yet.
        self._processes = ProcessPool(
            self._on_pool_change, str(config.memory_limit_mb), *config.registry.built_in
        )
        self._committer = Committer(config.function_pool or pool, config.functions, config.registry)
        self._claiming = asyncio.Lock()
        self._is_draining = False
        self._interrupted: set[InFlightItem] = set()  # Still running when the drain's grace period ended.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._completer = BatchCompleter(pool, config.worker, self._forget)
        shortest_lease = min(config.leases.values(), default=timedelta(minutes=1))
        self._renewer = LeaseRenewer(pool, self._in_flight, self._stop, shortest_lease)
        self.notifier = Notifier()  # Signals new work or free capacity.

    @classmethod
    @asynccontextmanager
    async def open(cls, pool: Pool, config: ExecutorConfig) -> AsyncIterator["WorkExecutor"]:
        """Start an executor and its processes, and kill them when the block exits.

        Raises:
            Unavailable: A handler process failed to start (`work.child`).
        """
        executor = cls(pool, config)
        children = await executor._processes.start(config.slots.total)
        listen = partial(listen_for_work, pool, executor.notifier, executor._renewer.renew_now)
        executor._spawn(run_supervised("completer", executor._completer.run))
        executor._spawn(run_supervised("lease_renewer", executor._renewer.run))
        executor._spawn(run_supervised("listener", listen))
        for child in children:
            executor._spawn(executor._processes.supervise(child))
        try:
            yield executor
        finally:
            for task in executor._tasks:
                task.cancel()
            await asyncio.gather(*executor._tasks, return_exceptions=True)
            await executor._processes.close()

    @property
    def busy(self) -> int:
        """The number of occupied slots."""
        return len(self._busy)

    def capacity(self, lane: str) -> int:
        """Return how many items a lane may claim now."""
        if self._is_draining:
            return 0
        extracting = sum(item.claimed.lane == ClaimLane.EXTRACTION for item in self._busy)
        return self._config.slots.capacity(
            lane, extracting, len(self._busy) - extracting, self._processes.alive
        )

    async def claim(self, lane: str) -> int:
        """Claim and start items up to the lane's capacity, and return their number.

        Claimed items run even if the caller is cancelled.

        Raises:
            OSError, asyncpg.PostgresError: The database is unavailable.
        """
        return await asyncio.shield(self._spawn(self._claim(lane)))

    async def _claim(self, lane: str) -> int:
        try:
            async with self._claiming:
                if not (capacity := self.capacity(lane)):
                    return 0
                request = WorkClaimRequest(self.worker, {lane: capacity}, self._config.leases)
                async with self._pool.acquire() as conn, conn.transaction():
                    batch = await claim_items(conn, request)
                previous = {item.claimed.ref.id: item for item in self._in_flight} if batch else {}
                for claimed in batch:
                    self._track(claimed, previous.get(claimed.ref.id))
                self._start_waiting()
                return len(batch)
        finally:
            if self._is_draining:  # drain() is waiting for this claim to finish.
                self.notifier.notify()

    def _track(self, claimed: ClaimedItem, previous: InFlightItem | None) -> None:
        if previous is not None:  # This worker's lease expired, and it claimed the item again.
            if previous.adopt_claim(claimed):
                return
            self._stop(previous)
        kind = self._config.registry.kind(claimed.kind)
        item = InFlightItem(claimed, self._config.leases[claimed.kind], kind.limits(self._config.limits))
        self._in_flight.add(item)
        self._busy.add(item)
        self._waiting.append(item)

    def _start_waiting(self) -> None:
        """Assign waiting items to idle processes, or release them if the executor is draining."""
        if self._is_draining:
            self._release_waiting(len(self._waiting))
        while self._waiting and (child := self._processes.acquire()):
            item = self._waiting.popleft()
            item.child = child
            self._spawn(self._run_item(item, child))

    def _on_pool_change(self) -> None:
        """Start items on a new process, and release those for which no process could be started."""
        self._start_waiting()
        self._release_waiting(len(self._busy) - self._processes.alive)
        self.notifier.notify()

    async def drain(self, grace: timedelta) -> None:
        """Stop claiming, wait up to `grace` for the handlers, then kill the rest and release their items."""
        self._is_draining = True
        self._start_waiting()
        await self.notifier.wait_until(lambda: not self._busy and not self._claiming.locked(), grace)
        self._interrupted = {item for item in self._busy if item.child is not None}
        with suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_TIMEOUT.total_seconds()):
                await asyncio.gather(*(self._kill_handler(item) for item in self._interrupted))
                await self.notifier.wait_until(
                    lambda: self._busy.isdisjoint(self._interrupted), SHUTDOWN_TIMEOUT
                )
                await self._release([item for item in self._interrupted if item.result is None])
                await self.notifier.wait_until(
                    lambda: not self._in_flight and not self._claiming.locked(), SHUTDOWN_TIMEOUT
                )
        self._log.info("work_drained", stopped=len(self._interrupted), unwritten=len(self._in_flight))

    async def _kill_handler(self, item: InFlightItem) -> None:
        item.is_stopped = True
        if item.child is not None:
            await item.child.kill()

    def _release_waiting(self, count: int) -> None:
        """Release the `count` most recently claimed items that have no process."""
        items = [self._waiting.pop() for _ in range(min(count, len(self._waiting)))]
        if items:
            self._spawn(self._release(items))

    async def _release(self, items: Collection[InFlightItem]) -> None:
        """Release leases without counting a failure, so that other workers can claim the items at once."""
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                await release_leases(conn, [item.claimed.ref for item in items])
        except DRIVER_ERRORS as error:  # The leases will expire instead.
            self._log.warning("work_release_failed", items=len(items), error=type(error).__name__)
        for item in items:
            self._log.info("work_ended", **item.outcome_log_fields(AttemptOutcome.RELEASED))
            self._busy.discard(item)
            self._forget(item)

    async def _run_item(self, item: InFlightItem, child: HandlerProcess) -> None:
        """Run one item in a process, then return the process to the pool."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        try:
            if not item.is_stopped:
                item.result = await self._attempt(item, child)
        except Exception:  # A bug here must affect only this item, whose lease will expire.
            log.exception("work_attempt_failed", worker=self.worker, **item.log_fields)
        item.child = None
        item.seconds = clock() - started_at
        self._busy.discard(item)
        self._processes.release(child)
        if item.result is not None:
            self._completer.put(item)
        elif item not in self._interrupted:
            self._log.info("work_ended", **item.outcome_log_fields("stopped"))
            self._in_flight.discard(item)
        self._start_waiting()
        self.notifier.notify()

    def _forget(self, item: InFlightItem) -> None:
        self._in_flight.discard(item)
        self.notifier.notify()

    async def _attempt(
        self, item: InFlightItem, child: HandlerProcess
    ) -> AttemptSuccess | AttemptFailure | None:
        claimed = item.claimed
        request = AttemptRequest(
            id=claimed.id,
            workspace_id=claimed.workspace_id,
            kind=claimed.kind,
            payload=encode_json(claimed.payload),
            attempt=claimed.attempt,
        )

        calls: list[asyncio.Task[None]] = []

        def on_message(message: ProgressMessage | ExtendMessage | CallMessage) -> None:
            if isinstance(message, ProgressMessage):
                item.progress = message.model_dump(exclude={"type"}, exclude_none=True)
                self._renewer.renew_soon()
            elif isinstance(message, CallMessage):
                calls.append(self._spawn(self._call(item, child, message)))
            else:
                self._spawn(self._extend(item, child, timedelta(seconds=message.duration_s)))

        try:
            async with asyncio.timeout(item.limits.timeout.total_seconds()):
                message = await child.run(request, on_message)
        except TimeoutError:
            await child.kill()
            return timeout_result(item)
        except HandlerProcessLost:
            exit_status = await child.kill()
            self._log.warning("work_child_lost", **item.log_fields, exit_status=exit_status)
            return crash_result(item, exit_status)
        finally:
            for call in calls:
                call.cancel()
        result = handler_result(item, message)
        if isinstance(result, AttemptSuccess) and isinstance(message, SuccessMessage) and message.writes:
            try:
                await self._committer.commit(item, result, message.writes)
            except Exception as error:  # noqa: BLE001  # A writer's error is the attempt's result.
                return handler_result(item, build_failure(error, message.usage))
        return result

    async def _call(self, item: InFlightItem, child: HandlerProcess, call: CallMessage) -> None:
        context = CallContext(self._committer.pool, item.claimed.workspace_id, item.claimed.id)
        try:
            child.reply(call.id, value=await self._config.functions.call(context, call.name, call.args))
        except Exception as error:  # noqa: BLE001  # The error is raised in the handler.
            child.reply(call.id, error=build_failure(error, {}).model_dump())

    async def _extend(self, item: InFlightItem, child: HandlerProcess, duration: timedelta) -> None:
        is_held = await self._renewer.extend(item, duration)
        if item.child is child:
            child.reply_to_extension(is_held=is_held)

    def _stop(self, item: InFlightItem) -> None:
        """Ask a handler to stop because its claim is no longer valid, and kill it after the grace period."""
        if item.is_stopped or item not in self._busy:
            return
        item.is_stopped = True
        if item.child is not None:
            item.child.request_stop()
            self._spawn(self._kill_after_grace(item, item.child))

    async def _kill_after_grace(self, item: InFlightItem, child: HandlerProcess) -> None:
        await asyncio.sleep(self._config.stop_grace.total_seconds())
        if item.child is child:
            await child.kill()

    def _spawn(self, coroutine: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


@dataclass(frozen=True, slots=True)
class LaneWatcher:
    """A monitor that requests a poll when a lane has due items and free capacity but is not being polled."""

    pool: Pool
    executor: WorkExecutor
    request_poll: Callable[[str], Awaitable[None]]  # May raise `Unavailable`.
    is_polling: Callable[[str], bool]

    async def run(self, lane: str) -> None:
        """Watch one lane forever."""
        notifier = self.executor.notifier
        with notifier.subscribe() as wakeup:
            while True:
                wakeup.clear()
                delay = await self._check(lane)
                if delay is None:
                    await notifier.wait_until(lambda: self.is_polling(lane), POLL_REQUEST_TIMEOUT)
                else:
                    await pause(delay, wakeup)
                    await asyncio.sleep(MIN_CHECK_INTERVAL.total_seconds())

    async def _check(self, lane: str) -> timedelta | None:
        """Return the time until the next check, or None if a poll was requested."""
        if self.is_polling(lane) or not self.executor.capacity(lane):
            return CHECK_INTERVAL
        try:
            async with self.pool.acquire() as conn:
                due = await time_until_due(conn, self.executor.worker, lane, self.executor.kinds)
            if due is None or due > timedelta(0):
                return min(due or CHECK_INTERVAL, CHECK_INTERVAL)
            await self.request_poll(lane)
        except (*DRIVER_ERRORS, Unavailable) as error:
            log.warning("work_lane_check_failed", lane=lane, error=type(error).__name__)
            return POLL_REQUEST_TIMEOUT
        return None
