"""The gateway's cache of worker rows, and the open polls that depend on them.

A row is reloaded on NOTIFY, and every second while its worker is polling because notifications can be lost.
Polls are aborted as soon as their worker becomes ineligible, or it would receive tasks that it never runs.
"""

import asyncio
import hmac
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import structlog

from runlane.core import names
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.listener import listen_forever
from runlane.gateway.errors import Fault, too_many, unauthenticated, unavailable
from runlane.gateway.rate_limiter import Bucket
from runlane.registry.fleet import queries as fleet_queries
from runlane.registry.fleet.queries import WorkerState
from runlane.registry.fleet.service import parse_worker_id
from runlane.workspaces.api_keys import hash_secret

log = structlog.get_logger(__name__)

LOOK_S: Final = 1.0

MOST_POLLS: Final = 32
"""Open polls per worker: two per queue, plus those left behind by broken connections."""

_FRESH_S: Final = 2 * LOOK_S
_AGAIN_S: Final = 0.2
"""Minimum time between reloads triggered by mismatched tokens."""

_STALE_S: Final = 60.0
"""How long cached rows are trusted during a database outage, when they cannot change anyway."""

_FORGET_S: Final = 300.0
_READ_S: Final = 5.0


@dataclass(eq=False, slots=True)
class Poll:
    """An open poll, waiting either for its worker to be present or for a task."""

    incarnation: UUID
    waiting: asyncio.Task[bytes] | None = None
    """The call to Temporal. None until the worker is present."""
    fault: Fault | None = None
    """Set when the gateway aborts the poll."""

    def judge(self, standing: WorkerState | None) -> None:
        """Abort the poll if the worker may no longer receive tasks."""
        if fault := fault_of(standing, self.incarnation):
            self.end(fault)
        elif self.waiting is not None and standing is not None and not standing.is_present:
            self.end(unavailable("The worker is draining or its control stream is disconnected."))

    def end(self, fault: Fault) -> None:
        """Abort the poll. The first error wins."""
        if self.fault is None:
            self.fault = fault
            if self.waiting is not None:
                self.waiting.cancel()


@dataclass(eq=False, slots=True)
class _Known:
    standing: WorkerState | None
    """None if the worker was deleted."""
    read_at_s: float
    """Start time of the latest successful read."""
    tried_at_s: float
    """Time of the latest read attempt."""
    called_at_s: float
    bucket: Bucket
    polls: set[Poll] = field(default_factory=set)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    reading: asyncio.Lock = field(default_factory=asyncio.Lock)

    def learn(self, standing: WorkerState | None, began_s: float) -> None:
        """Store the result of a read that started at `began_s` and revalidate the open polls."""
        if began_s < self.read_at_s:
            return  # A newer read has already finished.
        self.read_at_s = self.tried_at_s = began_s
        if standing == self.standing:
            return
        self.standing = standing
        was_open = [poll for poll in self.polls if poll.fault is None]
        for poll in was_open:
            poll.judge(standing)
        ended = [poll.fault for poll in was_open if poll.fault is not None]
        if ended:
            log.info("polls_ended", polls=len(ended), reason=ended[0].detail)
        self.wake()

    def wake(self) -> None:
        """Wake the polls that are waiting for the worker to be present."""
        self.changed.set()
        self.changed.clear()


class Roster:
    """Cache of workers by ID. `watch` must run in the background."""

    def __init__(self, pool: Pool, pepper: bytes) -> None:
        self._pool = pool
        self._pepper = pepper
        self._known: dict[UUID, _Known] = {}

    async def find(self, token: str, incarnation: UUID | None) -> WorkerState:
        """Return the worker that owns a token, and count the call against its rate limit.

        If the cached incarnation differs, the row is reloaded because the worker may have just restarted.

        Raises:
            Fault: UNAUTHENTICATED, RESOURCE_EXHAUSTED, or UNAVAILABLE if the database is down.
        """
        worker_id = parse_worker_id(token)
        known = await self._fresh(worker_id) if worker_id is not None else None
        given = hash_secret(token, self._pepper)
        if known is not None and worker_id is not None and not _opens(known.standing, given):
            await self._look_again(worker_id, known)
        standing = known.standing if known is not None else None
        if not _opens(standing, given) or standing is None or known is None:
            raise unauthenticated("The worker token is not valid.")
        if not known.bucket.take(_now_s()):
            raise too_many("The worker has exceeded its call rate limit.")
        if standing.worker.incarnation != incarnation:
            await self._refresh(standing.worker.worker_id, known)
        return known.standing or standing

    @contextmanager
    def polling(self, standing: WorkerState, incarnation: UUID) -> Iterator[Poll]:
        """Track an authenticated worker's poll. Raises RESOURCE_EXHAUSTED if it has too many."""
        known = self._known[standing.worker.worker_id]
        if len(known.polls) >= MOST_POLLS:
            raise too_many(f"A worker may have at most {MOST_POLLS} open polls.")
        poll = Poll(incarnation)
        known.polls.add(poll)
        try:
            yield poll
        finally:
            known.polls.discard(poll)

    async def until_present(self, worker_id: UUID, poll: Poll) -> None:
        """Wait until the worker's control stream is open and it is not draining.

        Raises:
            Fault: The poll was aborted while waiting.
        """
        known = self._known[worker_id]
        poll.judge(known.standing)
        while True:
            if poll.fault is not None:
                raise poll.fault
            if known.standing is not None and known.standing.is_present:
                return
            await known.changed.wait()

    def end_polls(self, fault: Fault) -> None:
        for known in self._known.values():
            for poll in known.polls:
                poll.end(fault)
            known.wake()

    async def watch(self) -> None:
        """Keep the cache up to date until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._look_forever())
            group.create_task(
                listen_forever(self._pool, {names.WORKERS_CHANNEL: lambda text: self._look([UUID(text)])})
            )

    async def _fresh(self, worker_id: UUID) -> _Known | None:
        known = self._known.get(worker_id)
        if known is None:
            return await self._meet(worker_id)
        known.called_at_s = _now_s()
        if _now_s() - known.tried_at_s > _FRESH_S:
            async with known.reading:  # Concurrent calls share one read.
                if _now_s() - known.tried_at_s > _FRESH_S:
                    await self._refresh(worker_id, known)
        if _now_s() - known.read_at_s > _STALE_S:
            raise unavailable("The gateway cannot reach the database.")
        return known

    async def _look_again(self, worker_id: UUID, known: _Known) -> None:
        """Reload a row after a token mismatch, in case the token was just rotated.

        Only a read that starts after the call is conclusive. Reads are shared and throttled, so that invalid
        tokens cannot flood the database.
        """
        called_at_s = _now_s()
        async with known.reading:
            if known.tried_at_s >= called_at_s:
                return
            await asyncio.sleep(known.tried_at_s + _AGAIN_S - _now_s())
            await self._refresh(worker_id, known)

    async def _meet(self, worker_id: UUID) -> _Known | None:
        now_s = _now_s()
        try:
            standing = (await self._read([worker_id])).get(worker_id)
        except DRIVER_ERRORS as error:
            raise unavailable("The gateway cannot reach the database.") from error
        if standing is None:
            return None  # Caching unknown IDs would let callers grow the cache without bound.
        return self._known.setdefault(worker_id, _Known(standing, now_s, now_s, now_s, Bucket(now_s)))

    async def _refresh(self, worker_id: UUID, known: _Known) -> None:
        began_s = _now_s()
        try:
            found = await self._read([worker_id])
        except DRIVER_ERRORS as error:
            known.tried_at_s = _now_s()
            log.warning("worker_reload_failed", worker_id=str(worker_id), error=repr(error))
        else:
            known.learn(found.get(worker_id), began_s)

    async def _read(self, worker_ids: list[UUID]) -> dict[UUID, WorkerState]:
        async with asyncio.timeout(_READ_S), self._pool.acquire() as conn:
            return await fleet_queries.get_worker_states(conn, worker_ids)

    async def _look(self, worker_ids: Iterable[UUID]) -> None:
        looked_at = [worker_id for worker_id in worker_ids if worker_id in self._known]
        if not looked_at:
            return
        began_s = _now_s()
        found = await self._read(looked_at)
        for worker_id in looked_at:
            if known := self._known.get(worker_id):
                known.learn(found.get(worker_id), began_s)

    async def _look_forever(self) -> None:
        while True:
            try:
                self._forget_silent()
                await self._look([worker_id for worker_id, known in self._known.items() if known.polls])
            except Exception as error:  # noqa: BLE001  # This loop must survive to abort lost workers' polls.
                log.warning("worker_cache_refresh_failed", error=repr(error))
            await asyncio.sleep(LOOK_S)

    def _forget_silent(self) -> None:
        before_s = _now_s() - _FORGET_S
        for worker_id, known in list(self._known.items()):
            if not known.polls and known.called_at_s < before_s:
                del self._known[worker_id]


def fault_of(standing: WorkerState | None, incarnation: UUID) -> Fault | None:
    """Return the error for an incarnation that has lost access, or None if it is current."""
    if standing is None:
        return unauthenticated("The worker was deleted.")
    if standing.is_revoked:
        return unauthenticated("The worker was revoked.")
    if standing.worker.incarnation != incarnation:
        return unauthenticated(f"Worker incarnation {incarnation} is no longer current.")
    return None


def _opens(standing: WorkerState | None, given: bytes) -> bool:
    """Compare token digests, even for an unknown worker, so that timing does not reveal its existence."""
    digests = standing.digests if standing is not None else (bytes(32),)
    return any(hmac.compare_digest(given, each) for each in digests) and standing is not None


def _now_s() -> float:
    return asyncio.get_running_loop().time()
