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
from runlane.core.tasks import keep_going
from runlane.db.connection import Pool, encode_json
from runlane.db.errors import DRIVER_ERRORS
from runlane.work.claims import claim, next_due
from runlane.work.kinds import EXTRACTION_SLOTS, Lane, Limits
from runlane.work.leases import release
from runlane.work.model import AttemptOutcome, Claimed, Failed, Finished, Offer
from runlane.work.registry import Registry
from runlane.work.runner.completer import Desk
from runlane.work.runner.in_flight import Hand, crashed, ended, timed_out
from runlane.work.runner.ipc import Extend, Order, Told
from runlane.work.runner.lease_renewal import Keeper
from runlane.work.runner.notifier import Bell, hear_notices
from runlane.work.runner.pool import Child, ChildLost, Crew

ResultT = TypeVar("ResultT")
log = structlog.get_logger(__name__)

STOP_GRACE: Final = timedelta(seconds=10)  # Time between asking a handler to stop and killing it.
LAST_WORDS: Final = timedelta(seconds=10)  # Time for writing results and releasing leases at shutdown.
LOOK: Final = timedelta(seconds=30)  # Fallback for lost notifications.
AGAIN: Final = timedelta(seconds=5)  # Time to wait for a requested poll before requesting it again.
LEAST: Final = timedelta(milliseconds=50)  # Coalesces bursts of notifications.


@dataclass(frozen=True, slots=True)
class Slots:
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
    def share(cls, total: int, extraction: int | None) -> "Slots":
        """Apply the default reservation if `extraction` is None, always leaving one general slot."""
        return cls(total, min(EXTRACTION_SLOTS, total - 1) if extraction is None else extraction)

    def room(self, lane: str, extracting: int, others: int, alive: int | None = None) -> int:
        """Return how many more items a lane may claim, given the numbers that are running.

        `alive` is the number of slots that have a live process. At least one of them stays unreserved.
        """
        alive = self.total if alive is None else alive
        reserved = max(0, min(self.extraction, alive - 1) - extracting)
        free = max(0, alive - extracting - others)
        return min(reserved, free) if lane == Lane.EXTRACTION else max(0, free - reserved)


@dataclass(frozen=True, slots=True)
class Plan:
    """An executor's settings. `worker` names this incarnation; `leases` lists the kinds it can run."""

    worker: str
    registry: Registry
    slots: Slots
    leases: Mapping[str, timedelta]
    limits: Limits = field(default_factory=Limits)
    stop_grace: timedelta = STOP_GRACE


class Host:
    """A runner of work items with one pre-started handler process per slot."""

    def __init__(self, pool: Pool, plan: Plan) -> None:
        self._pool = pool
        self._plan = plan
        self._log = log.bind(worker=plan.worker)
        self._kept: set[Hand] = set()  # Claimed, and the result is not yet written.
        self._busy: set[Hand] = set()  # Of those, the items that occupy a slot.
        self._waiting: deque[Hand] = deque()  # Of those, the items that have no process yet.
        self._crew = Crew(self._on_crew)
        self._claiming = asyncio.Lock()
        self._is_draining = False
        self._left: set[Hand] = set()  # Still running when the drain's grace period ended.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._desk = Desk(pool, plan.worker, self._forget)
        least = min(plan.leases.values(), default=timedelta(minutes=1))
        self._keeper = Keeper(pool, self._kept, self._stop, least)
        self.bell = Bell()  # Signals new work or free capacity.

    @classmethod
    @asynccontextmanager
    async def open(cls, pool: Pool, plan: Plan) -> AsyncIterator["Host"]:
        """Start an executor and its processes, and kill them when the block exits.

        Raises:
            Unavailable: A handler process failed to start (`work.child`).
        """
        host = cls(pool, plan)
        children = await host._crew.start(plan.slots.total)
        parts: dict[str, Callable[[], Awaitable[None]]] = {
            "completer": host._desk.run,
            "lease_renewer": host._keeper.run,
            "listener": partial(hear_notices, pool, host.bell, host._keeper.look),
        }
        for name, part in parts.items():
            host._spawn(keep_going(name, part))
        for child in children:
            host._spawn(host._crew.keep(child))
        try:
            yield host
        finally:
            for task in host._tasks:
                task.cancel()
            await asyncio.gather(*host._tasks, return_exceptions=True)
            await host._crew.end()

    @property
    def worker(self) -> str:
        """The name under which items are claimed."""
        return self._plan.worker

    @property
    def kinds(self) -> list[str]:
        """The kinds that this executor can run."""
        return list(self._plan.leases)

    @property
    def busy(self) -> int:
        """The number of occupied slots."""
        return len(self._busy)

    def room(self, lane: str) -> int:
        """Return how many items a lane may claim now."""
        if self._is_draining:
            return 0
        extracting = sum(hand.is_extraction for hand in self._busy)
        return self._plan.slots.room(lane, extracting, len(self._busy) - extracting, self._crew.alive)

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
                if not (room := self.room(lane)):
                    return 0
                offer = Offer(self.worker, {lane: room}, self._plan.leases)
                async with self._pool.acquire() as conn, conn.transaction():
                    taken = await claim(conn, offer)
                known = {hand.claimed.held.id: hand for hand in self._kept} if taken else {}
                for each in taken:
                    self._take(each, known.get(each.held.id))
                self._begin()
                return len(taken)
        finally:
            if self._is_draining:  # drain() is waiting for this claim to finish.
                self.bell.ring()

    def _take(self, claimed: Claimed, known: Hand | None) -> None:
        if known is not None:  # This worker's lease expired, and it claimed the item again.
            if known.hold_anew(claimed):
                return
            self._stop(known)
        kind = self._plan.registry.kind(claimed.kind)
        hand = Hand(claimed, self._plan.leases[claimed.kind], kind.limits(self._plan.limits))
        self._kept.add(hand)
        self._busy.add(hand)
        self._waiting.append(hand)

    def _begin(self) -> None:
        """Assign waiting items to idle processes, or release them if the executor is draining."""
        if self._is_draining:
            self._give_back_waiting(len(self._waiting))
        while self._waiting and (child := self._crew.take()):
            hand = self._waiting.popleft()
            hand.child = child
            self._spawn(self._work(hand, child))

    def _on_crew(self) -> None:
        """Start items on a new process, and release those for which no process could be started."""
        self._begin()
        self._give_back_waiting(len(self._busy) - self._crew.alive)
        self.bell.ring()

    async def drain(self, grace: timedelta) -> None:
        """Stop claiming, wait up to `grace` for the handlers, then kill the rest and release their items."""
        self._is_draining = True
        self._begin()
        await self.bell.wait_until(lambda: not self._busy and not self._claiming.locked(), grace)
        self._left = {hand for hand in self._busy if hand.child is not None}
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_WORDS.total_seconds()):
                await asyncio.gather(*(self._end_handler(hand) for hand in self._left))
                await self.bell.wait_until(lambda: self._busy.isdisjoint(self._left), LAST_WORDS)
                await self._give_back([hand for hand in self._left if hand.end is None])
                await self.bell.wait_until(lambda: not self._kept and not self._claiming.locked(), LAST_WORDS)
        self._log.info("work_drained", stopped=len(self._left), unwritten=len(self._kept))

    async def _end_handler(self, hand: Hand) -> None:
        hand.is_stopped = True
        if hand.child is not None:
            await hand.child.end()

    def _give_back_waiting(self, count: int) -> None:
        """Release the `count` most recently claimed items that have no process."""
        hands = [self._waiting.pop() for _ in range(min(count, len(self._waiting)))]
        if hands:
            self._spawn(self._give_back(hands))

    async def _give_back(self, hands: Collection[Hand]) -> None:
        """Release leases without counting a failure, so that other workers can claim the items at once."""
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                await release(conn, [hand.claimed.held for hand in hands])
        except DRIVER_ERRORS as error:  # The leases will expire instead.
            self._log.warning("work_release_failed", items=len(hands), error=type(error).__name__)
        for hand in hands:
            self._log.info("work_ended", **hand.ending(AttemptOutcome.RELEASED))
            self._busy.discard(hand)
            self._forget(hand)

    async def _work(self, hand: Hand, child: Child) -> None:
        """Run one item in a process, then return the process to the pool."""
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            if not hand.is_stopped:
                hand.end = await self._attempt(hand, child)
        except Exception:  # A bug here must affect only this item, whose lease will expire.
            log.exception("work_attempt_failed", worker=self.worker, **hand.facts)
        hand.child = None
        hand.seconds = clock() - began
        self._busy.discard(hand)
        self._crew.put(child)
        if hand.end is not None:
            self._desk.put(hand)
        elif hand not in self._left:
            self._log.info("work_ended", **hand.ending("stopped"))
            self._kept.discard(hand)
        self._begin()
        self.bell.ring()

    def _forget(self, hand: Hand) -> None:
        self._kept.discard(hand)
        self.bell.ring()

    async def _attempt(self, hand: Hand, child: Child) -> Finished | Failed | None:
        claimed = hand.claimed
        order = Order(
            id=claimed.id,
            workspace_id=claimed.workspace_id,
            kind=claimed.kind,
            payload=encode_json(claimed.payload),
            attempt=claimed.attempt,
        )

        def hear(word: Told | Extend) -> None:
            if isinstance(word, Told):
                hand.progress = word.model_dump(exclude={"type"}, exclude_none=True)
                self._keeper.look_soon()
            else:
                self._spawn(self._extend(hand, child, timedelta(seconds=word.duration_s)))

        try:
            async with asyncio.timeout(hand.limits.timeout.total_seconds()):
                return ended(hand, await child.run(order, hear))
        except TimeoutError:
            await child.end()
            return timed_out(hand)
        except ChildLost:
            how = await child.end()
            self._log.warning("work_child_lost", **hand.facts, exit_status=how)
            return crashed(hand, how)

    async def _extend(self, hand: Hand, child: Child, duration: timedelta) -> None:
        is_held = await self._keeper.extend(hand, duration)
        if hand.child is child:
            child.say_whether_held(is_held=is_held)

    def _stop(self, hand: Hand) -> None:
        """Ask the handler of a lost item to stop, and kill it after the grace period."""
        if hand.is_stopped or hand not in self._busy:
            return
        hand.is_stopped = True
        if hand.child is not None:
            hand.child.ask_to_stop()
            self._spawn(self._end_later(hand, hand.child))

    async def _end_later(self, hand: Hand, child: Child) -> None:
        await asyncio.sleep(self._plan.stop_grace.total_seconds())
        if hand.child is child:
            await child.end()

    def _spawn(self, what: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        task = asyncio.create_task(what)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


@dataclass(frozen=True, slots=True)
class Watch:
    """A monitor that requests a poll when a lane has due items and free capacity but is not being polled."""

    pool: Pool
    executor: Host
    request_poll: Callable[[str], Awaitable[None]]  # May raise `Unavailable`.
    is_polling: Callable[[str], bool]

    async def run(self, lane: str) -> None:
        """Watch one lane forever."""
        notifier = self.executor.bell
        with notifier.heard() as wakeup:
            while True:
                wakeup.clear()
                delay = await self._check(lane)
                if delay is None:
                    await notifier.wait_until(lambda: self.is_polling(lane), AGAIN)
                else:
                    await pause(delay, wakeup)
                    await asyncio.sleep(LEAST.total_seconds())

    async def _check(self, lane: str) -> timedelta | None:
        """Return the time until the next check, or None if a poll was requested."""
        if self.is_polling(lane) or not self.executor.room(lane):
            return LOOK
        try:
            async with self.pool.acquire() as conn:
                due = await next_due(conn, self.executor.worker, lane, self.executor.kinds)
            if due is None or due > timedelta(0):
                return min(due or LOOK, LOOK)
            await self.request_poll(lane)
        except (*DRIVER_ERRORS, Unavailable) as error:
            log.warning("work_lane_check_failed", lane=lane, error=type(error).__name__)
            return AGAIN
        return None
