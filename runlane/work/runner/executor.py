"""The host of handlers: claims items for the room it has, has them worked on, keeps them, writes their ends.

Whoever asks it to claim may go away at any moment: what was claimed is in its hands, under a lease that it
renews as long as the handler lives, also while that blocks.

How many items a worker has at once, and how many of them are kept free for extraction. Pure.

Asks for a pump when something is due that there is room for and nobody pumps. Sleeps otherwise.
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


@dataclass(frozen=True, slots=True)
class Slots:
    """Items at once; `extraction` of them are for that lane alone, which may use the rest too.

    Raises:
        Invalid: nothing would be left for other work (`work.slots`).
    """

    total: int
    extraction: int

    def __post_init__(self) -> None:
        if not 0 <= self.extraction < self.total:
            raise Invalid(
                f"of {self.total} slots, {self.extraction} are for extraction: nothing is left for the rest",
                code="work.slots",
            )

    @classmethod
    def share(cls, total: int, extraction: int | None) -> "Slots":
        """As many for extraction as are asked for; None: a few, and one at least for the rest.

        Raises:
            Invalid: as many cannot be (`work.slots`).
        """
        return cls(total, min(EXTRACTION_SLOTS, total - 1) if extraction is None else extraction)

    def room(self, lane: str, extracting: int, others: int, alive: int | None = None) -> int:
        """How many more may be claimed into the room of a lane, while so many are in hand.

        `alive`: slots that have a process, if not all have one; of these too, one at least is for the rest.
        """
        alive = self.total if alive is None else alive
        reserved = max(0, min(self.extraction, alive - 1) - extracting)
        free = max(0, alive - extracting - others)
        return min(reserved, free) if lane == Lane.EXTRACTION else max(0, free - reserved)


ResultT = TypeVar("ResultT")
log = structlog.get_logger(__name__)

STOP_GRACE: Final = timedelta(seconds=10)
"""How long a handler that was asked to stop may take for that."""

STOPPED: Final = "stopped"
"""Outcome in the log of an attempt whose end is nobody's business any more."""

LAST_WORDS: Final = timedelta(seconds=10)
"""How long a host that ends waits until what it has to say is written."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What a host does. `worker`: name of this life of the process; `leases`: of the kinds it can do."""

    worker: str
    registry: Registry
    slots: Slots
    leases: Mapping[str, timedelta]
    limits: Limits = field(default_factory=Limits)
    stop_grace: timedelta = STOP_GRACE


class Host:
    """Has a warm process for each slot."""

    def __init__(self, pool: Pool, plan: Plan) -> None:
        self._pool = pool
        self._plan = plan
        self._log = log.bind(worker=plan.worker)
        self._kept: set[Hand] = set()
        """Items that are ours until their ends are written."""
        self._busy: set[Hand] = set()
        """Those whose handlers have not ended, which take room."""
        self._waiting: deque[Hand] = deque()
        """Those of them that no process has yet."""
        self._crew = Crew(self._on_crew)
        self._claiming = asyncio.Lock()
        self._is_draining = False
        self._left: set[Hand] = set()
        """Those whose handlers have not ended when a drain has waited long enough."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._desk = Desk(pool, plan.worker, self._forget)
        least = min(plan.leases.values(), default=timedelta(minutes=1))
        self._keeper = Keeper(pool, self._kept, self._stop, least)
        self.bell = Bell()
        """Rings when there is more room, or more work."""

    @classmethod
    @asynccontextmanager
    async def open(cls, pool: Pool, plan: Plan) -> AsyncIterator["Host"]:
        """A host whose processes are ready. At the end of the block they are ended, whatever they do.

        Raises:
            Unavailable: a process for handlers does not start (`work.child`).
        """
        host = cls(pool, plan)
        children = await host._crew.start(plan.slots.total)
        parts: dict[str, Callable[[], Awaitable[None]]] = {
            "desk": host._desk.run,
            "keeper": host._keeper.run,
            "notices": partial(hear_notices, pool, host.bell, host._keeper.look),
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
        """What can be done here."""
        return list(self._plan.leases)

    @property
    def busy(self) -> int:
        """Items whose handlers have not ended."""
        return len(self._busy)

    def room(self, lane: str) -> int:
        """How many items may be claimed into the room of a lane now."""
        if self._is_draining:
            return 0
        extracting = sum(hand.is_extraction for hand in self._busy)
        return self._plan.slots.room(lane, extracting, len(self._busy) - extracting, self._crew.alive)

    async def claim(self, lane: str) -> int:
        """Claims what there is room for and has it worked on; answers how many.

        Whoever asked may be cancelled meanwhile: what is claimed is worked on all the same.

        Raises:
            OSError, asyncpg.PostgresError: the database is away.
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
            if self._is_draining:  # somebody waits for this
                self.bell.ring()

    def _take(self, claimed: Claimed, known: Hand | None) -> None:
        if known is not None:  # it was taken back from us, and nobody else has it
            if known.hold_anew(claimed):
                return
            self._stop(known)
        kind = self._plan.registry.kind(claimed.kind)
        hand = Hand(claimed, self._plan.leases[claimed.kind], kind.limits(self._plan.limits))
        self._kept.add(hand)
        self._busy.add(hand)
        self._waiting.append(hand)

    def _begin(self) -> None:
        """Gives what waits to processes that are free; nothing begins in a host that is to end."""
        if self._is_draining:
            self._give_back_waiting(len(self._waiting))
        while self._waiting and (child := self._crew.take()):
            hand = self._waiting.popleft()
            hand.child = child
            self._spawn(self._work(hand, child))

    def _on_crew(self) -> None:
        """A process has come, or cannot be made: what would wait for it is better off elsewhere."""
        self._begin()
        self._give_back_waiting(len(self._busy) - self._crew.alive)
        self.bell.ring()

    async def drain(self, grace: timedelta) -> None:
        """Claims nothing more, lets handlers end for so long, and gives back what is left, uncharged."""
        self._is_draining = True
        self._begin()
        await self._until(lambda: not self._busy and not self._claiming.locked(), grace)
        self._left = {hand for hand in self._busy if hand.child is not None}
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_WORDS.total_seconds()):
                await asyncio.gather(*(self._end_handler(hand) for hand in self._left))
                await self._until(lambda: self._busy.isdisjoint(self._left), LAST_WORDS)
                await self._give_back([hand for hand in self._left if hand.end is None])
                await self._until(lambda: not self._kept and not self._claiming.locked(), LAST_WORDS)
        self._log.info("work_drained", stopped=len(self._left), unwritten=len(self._kept))

    async def _end_handler(self, hand: Hand) -> None:
        hand.is_stopped = True
        if hand.child is not None:
            await hand.child.end()

    def _give_back_waiting(self, count: int) -> None:
        """Gives back the last ones that wait."""
        hands = [self._waiting.pop() for _ in range(min(count, len(self._waiting)))]
        if hands:
            self._spawn(self._give_back(hands))

    async def _give_back(self, hands: Collection[Hand]) -> None:
        """Lets others have items at once, uncharged."""
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                await release(conn, [hand.claimed.held for hand in hands])
        except DRIVER_ERRORS as error:  # their leases run out
            self._log.warning("work_not_given_back", items=len(hands), error=type(error).__name__)
        for hand in hands:
            self._log.info("work_ended", **hand.ending(AttemptOutcome.RELEASED))
            self._busy.discard(hand)
            self._forget(hand)

    async def _until(self, holds: Callable[[], bool], most: timedelta) -> None:
        with suppress(TimeoutError), self.bell.heard() as changed:
            async with asyncio.timeout(most.total_seconds()):
                while not holds():
                    changed.clear()
                    await changed.wait()

    async def _work(self, hand: Hand, child: Child) -> None:
        """Has one item done by a process, which is free afterwards."""
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            if not hand.is_stopped:
                hand.end = await self._attempt(hand, child)
        except Exception:  # a defect of ours costs this item its lease, and no other anything
            log.exception("work_attempt_failed", worker=self.worker, **hand.facts)
        hand.child = None
        hand.seconds = clock() - began
        self._busy.discard(hand)
        self._crew.put(child)
        if hand.end is not None:
            self._desk.put(hand)
        elif hand not in self._left:
            self._log.info("work_ended", **hand.ending(STOPPED))
            self._kept.discard(hand)
        self._begin()
        self.bell.ring()

    def _forget(self, hand: Hand) -> None:
        self._kept.discard(hand)
        self.bell.ring()

    async def _attempt(self, hand: Hand, child: Child) -> Finished | Failed | None:
        claimed = hand.claimed
        held = claimed.held
        payload = encode_json(claimed.payload)
        order = Order(held.id, held.workspace_id, claimed.kind, payload, claimed.attempt)

        def hear(word: Told | Extend) -> None:
            if isinstance(word, Told):
                hand.progress = word.model_dump(exclude={"say"}, exclude_none=True)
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
            self._log.warning("work_child_lost", **hand.facts, how=how)
            return crashed(hand, how)

    async def _extend(self, hand: Hand, child: Child, duration: timedelta) -> None:
        is_held = await self._keeper.extend(hand, duration)
        if hand.child is child:
            child.say_whether_held(is_held=is_held)

    def _stop(self, hand: Hand) -> None:
        """Asks the handler of an item that is no longer ours to stop, and sees to it."""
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


LOOK: Final = timedelta(seconds=30)
"""How often rows are looked at when nobody calls: a notice may get lost."""

AGAIN: Final = timedelta(seconds=5)
"""How long it waits for a pump that it has asked for before it asks again."""

LEAST: Final = timedelta(milliseconds=50)
"""Between two looks: many notices at once are one."""

Ask = Callable[[str], Awaitable[None]]
IsPumping = Callable[[str], bool]


class Watch:
    """Watches over one lane of a host. `ask` has the lane pumped here, or raises `Unavailable`."""

    def __init__(self, pool: Pool, host: Host, ask: Ask, is_pumping: IsPumping) -> None:
        self._pool = pool
        self._host = host
        self._ask = ask
        self._is_pumping = is_pumping

    async def run(self, lane: str) -> None:
        """Watches for ever."""
        with self._host.bell.heard() as heard:
            while True:
                heard.clear()
                wait = await self._look(lane)
                if wait is None:
                    await self._until_pumped(lane)
                else:
                    await pause(wait, heard)
                    await asyncio.sleep(LEAST.total_seconds())

    async def _look(self, lane: str) -> timedelta | None:
        """How long nothing is to be done; None: a pump was asked for."""
        if self._is_pumping(lane) or not self._host.room(lane):
            return LOOK
        try:
            async with self._pool.acquire() as conn:
                due = await next_due(conn, self._host.worker, lane, self._host.kinds)
            if due is None or due > timedelta(0):
                return min(due or LOOK, LOOK)
            await self._ask(lane)
        except (*DRIVER_ERRORS, Unavailable) as error:
            log.warning("work_not_watched", lane=lane, error=type(error).__name__)
            return AGAIN
        return None

    async def _until_pumped(self, lane: str) -> None:
        """Until the pump that was asked for is there; if it does not come, for `AGAIN`."""
        with suppress(TimeoutError), self._host.bell.heard() as heard:
            async with asyncio.timeout(AGAIN.total_seconds()):
                while not self._is_pumping(lane):
                    heard.clear()
                    await heard.wait()
