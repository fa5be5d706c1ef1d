"""The gateway's cache of scan workers' database rows, and its record of their open task queue polls.

A row is reloaded when PostgreSQL sends a notification. Since notifications can be lost, it is also reloaded
every second while the worker is polling. When a worker may no longer take jobs, its polls are aborted, so
that it does not receive tasks that it would never run.
"""

import asyncio
import hmac
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import structlog

from runlane.core import names
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.listener import listen_forever
from runlane.processes.gateway.errors import GatewayError, resource_exhausted, unauthenticated, unavailable
from runlane.processes.gateway.rate_limiter import CallRateLimiter
from runlane.registry.fleet import queries as fleet_queries
from runlane.registry.fleet.queries import WorkerState
from runlane.registry.fleet.service import parse_worker_id
from runlane.workspaces.api_keys import hash_secret

log = structlog.get_logger(__name__)

REFRESH_INTERVAL_S: Final = 1.0
PRESENT_REFRESH_S: Final = 5.0
"""The interval for a worker that is present. Its loss is announced, but not always its return."""

MAX_POLLS: Final = 64
"""Open polls per worker: those of its queues, plus those left behind by broken connections."""

_CACHE_TTL_S: Final = 2 * REFRESH_INTERVAL_S
_MISMATCH_RELOAD_S: Final = 0.2
"""Minimum time between reloads triggered by mismatched tokens."""

_MAX_STALE_S: Final = 60.0
"""How long cached rows are trusted during a database outage, when they cannot change anyway."""

_EVICT_AFTER_S: Final = 300.0
_LOOP: Final = parking.Loop("gateway cache")
_READ_TIMEOUT_S: Final = 5.0


@dataclass(eq=False, slots=True)
class OpenPoll:
    """A scan worker's unanswered long poll for a Temporal task.

    The gateway does not forward the poll to Temporal until the worker is online and accepting jobs.
    """

    incarnation: UUID
    upstream_call: asyncio.Task[bytes] | None = None
    """The call to Temporal. None until the worker is connected and not draining."""
    error: GatewayError | None = None
    """Set when the gateway aborts the poll."""

    def revalidate(self, state: WorkerState | None) -> None:
        """Abort the poll if the worker may no longer receive tasks."""
        if error := check_incarnation(state, self.incarnation):
            self.abort(error)
        elif self.upstream_call is not None and state is not None and not state.is_present:
            self.abort(
                unavailable(
                    "The worker may not take tasks now: it is draining, or its connection to the API is down."
                )
            )

    def abort(self, error: GatewayError) -> None:
        """Abort the poll with `error`, unless it has already been aborted."""
        if self.error is None:
            self.error = error
            if self.upstream_call is not None:
                self.upstream_call.cancel()


@dataclass(eq=False, slots=True)
class _CacheEntry:
    state: WorkerState | None
    """None if the worker was deleted."""
    read_at_s: float
    """Start time of the latest successful read."""
    tried_at_s: float
    """Time of the latest read attempt."""
    called_at_s: float
    rate_limiter: CallRateLimiter
    polls: set[OpenPoll] = field(default_factory=set)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    reload_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def is_due(self) -> bool:
        is_fresh = self.state and self.state.is_present and _now_s() - self.read_at_s < PRESENT_REFRESH_S
        return bool(self.polls) and not is_fresh

    def update(self, state: WorkerState | None, began_s: float) -> None:
        """Cache a scan worker's database row, and abort the worker's polls if it may no longer take tasks.

        `began_s` is the start time of the query that read the row. The call is ignored if the cache already
        has the result of a later query.
        """
        if began_s < self.read_at_s:
            return  # A newer read has already finished.
        self.read_at_s = self.tried_at_s = began_s
        if state == self.state:
            return
        self.state = state
        was_open = [poll for poll in self.polls if poll.error is None]
        for poll in was_open:
            poll.revalidate(state)
        ended = [poll.error for poll in was_open if poll.error is not None]
        if ended:
            log.info("polls_ended", polls=len(ended), reason=ended[0].detail)
        self.wake()

    def wake(self) -> None:
        """Wake the worker's waiting polls, so that they check again whether the worker may take jobs."""
        self.changed.set()
        self.changed.clear()


class WorkerCache:
    """A cache of scan workers' database rows, by worker ID. A background task must run `watch`."""

    def __init__(self, pool: Pool, pepper: bytes) -> None:
        self._pool = pool
        self._pepper = pepper
        self._entries: dict[UUID, _CacheEntry] = {}

    async def authenticate(self, token: str, incarnation: UUID | None) -> WorkerState:
        """Return the state of the worker that owns `token`. The call counts toward the worker's rate limit.

        `incarnation` is an id that changes each time the worker restarts. If it differs from the cached id,
        the worker's database row is reloaded.

        Raises:
            GatewayError: UNAUTHENTICATED (invalid token), RESOURCE_EXHAUSTED (too many calls) or
                UNAVAILABLE (the database is down).
        """
        worker_id = parse_worker_id(token)
        entry = await self._get_entry(worker_id) if worker_id is not None else None
        token_digest = hash_secret(token, self._pepper)
        if entry is not None and worker_id is not None and not _token_matches(entry.state, token_digest):
            await self._reload_after_mismatch(worker_id, entry)
        state = entry.state if entry is not None else None
        if not _token_matches(state, token_digest) or state is None or entry is None:
            raise unauthenticated(
                "The worker token is missing or invalid. Enroll the host again: start the worker with "
                "RUNLANE_WORKER_ENROLLMENT_KEY set."
            )
        if not entry.rate_limiter.try_acquire(_now_s()):
            raise resource_exhausted(
                "The worker has exceeded the gateway's call rate limit. Try again shortly."
            )
        if state.worker.incarnation != incarnation:
            await self._refresh(state.worker.worker_id, entry)
        return entry.state or state

    @contextmanager
    def track_poll(self, state: WorkerState, incarnation: UUID) -> Iterator[OpenPoll]:
        """Register a scan worker's task queue poll as open while the `with` block runs.

        Raises RESOURCE_EXHAUSTED if the worker already has `MAX_POLLS` open polls.
        """
        entry = self._entries[state.worker.worker_id]
        if len(entry.polls) >= MAX_POLLS:
            raise resource_exhausted(
                f"A worker may have at most {MAX_POLLS} task queue polls open at the same time."
            )
        poll = OpenPoll(incarnation)
        entry.polls.add(poll)
        try:
            yield poll
        finally:
            entry.polls.discard(poll)

    async def wait_until_present(self, worker_id: UUID, poll: OpenPoll) -> None:
        """Wait until the scan worker is connected to the API and accepting new jobs.

        Raises:
            GatewayError: The poll was aborted while waiting.
        """
        entry = self._entries[worker_id]
        poll.revalidate(entry.state)
        while True:
            if poll.error is not None:
                raise poll.error
            if entry.state is not None and entry.state.is_present:
                return
            await entry.changed.wait()

    def abort_polls(self, error: GatewayError) -> None:
        for entry in self._entries.values():
            for poll in entry.polls:
                poll.abort(error)
            entry.wake()

    async def watch(self) -> None:
        """Keep the cache up to date until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._refresh_forever())
            group.create_task(
                listen_forever(
                    self._pool, {names.WORKERS_CHANNEL: lambda text: self._refresh_many([UUID(text)])}
                )
            )

    async def _get_entry(self, worker_id: UUID) -> _CacheEntry | None:
        entry = self._entries.get(worker_id)
        if entry is None:
            return await self._load_entry(worker_id)
        entry.called_at_s = _now_s()
        if _now_s() - entry.tried_at_s > _CACHE_TTL_S:
            async with entry.reload_lock:  # Concurrent calls share one read.
                if _now_s() - entry.tried_at_s > _CACHE_TTL_S:
                    await self._refresh(worker_id, entry)
        if _now_s() - entry.read_at_s > _MAX_STALE_S:
            raise unavailable("The gateway cannot reach the database to authenticate the worker. Try again.")
        return entry

    async def _reload_after_mismatch(self, worker_id: UUID, entry: _CacheEntry) -> None:
        """Reload a scan worker's row after the worker sent an unknown token, which may be newly issued.

        Concurrent calls share one query. The queries are rate-limited, so that invalid tokens cannot flood
        the database.
        """
        called_at_s = _now_s()
        async with entry.reload_lock:
            # A query that started before this call could have missed the new token.
            if entry.tried_at_s >= called_at_s:
                return
            await asyncio.sleep(entry.tried_at_s + _MISMATCH_RELOAD_S - _now_s())
            await self._refresh(worker_id, entry)

    async def _load_entry(self, worker_id: UUID) -> _CacheEntry | None:
        now_s = _now_s()
        try:
            state = (await self._read([worker_id])).get(worker_id)
        except DRIVER_ERRORS as error:
            raise unavailable(
                "The gateway cannot reach the database to authenticate the worker. Try again."
            ) from error
        if state is None:
            return None  # Caching unknown IDs would let callers grow the cache without bound.
        return self._entries.setdefault(
            worker_id, _CacheEntry(state, now_s, now_s, now_s, CallRateLimiter(now_s))
        )

    async def _refresh(self, worker_id: UUID, entry: _CacheEntry) -> None:
        began_s = _now_s()
        try:
            states = await self._read([worker_id])
        except DRIVER_ERRORS as error:
            entry.tried_at_s = _now_s()
            log.warning("worker_reload_failed", worker_id=str(worker_id), error=repr(error))
        else:
            entry.update(states.get(worker_id), began_s)

    async def _read(self, worker_ids: list[UUID]) -> dict[UUID, WorkerState]:
        async with asyncio.timeout(_READ_TIMEOUT_S), self._pool.acquire() as conn:
            return await fleet_queries.get_worker_states(conn, worker_ids)

    async def _refresh_many(self, worker_ids: Iterable[UUID]) -> None:
        cached_ids = [worker_id for worker_id in worker_ids if worker_id in self._entries]
        if not cached_ids:
            return
        async with asyncio.timeout(_READ_TIMEOUT_S), self._pool.acquire() as conn:
            await parking.isolate_batch(conn, _LOOP, cached_ids, self._update_entries)

    async def _update_entries(self, conn: Connection, worker_ids: Sequence[UUID]) -> None:
        began_s = _now_s()
        states = await fleet_queries.get_worker_states(conn, worker_ids)
        for worker_id in worker_ids:
            if entry := self._entries.get(worker_id):
                entry.update(states.get(worker_id), began_s)

    async def _refresh_forever(self) -> None:
        while True:
            try:
                self._evict_idle()
                await self._refresh_many(key for key, entry in self._entries.items() if entry.is_due)
            except Exception as error:  # noqa: BLE001  # This loop must survive to abort lost workers' polls.
                log.warning("worker_cache_refresh_failed", error=repr(error))
                await parking.report_loop_failure(self._pool, _LOOP.name, error)
            await asyncio.sleep(REFRESH_INTERVAL_S)

    def _evict_idle(self) -> None:
        before_s = _now_s() - _EVICT_AFTER_S
        for worker_id, entry in list(self._entries.items()):
            if not entry.polls and entry.called_at_s < before_s:
                del self._entries[worker_id]


def check_incarnation(state: WorkerState | None, incarnation: UUID) -> GatewayError | None:
    """Return an UNAUTHENTICATED error if a scan worker process may no longer connect, or else None.

    `incarnation` is an id that changes each time the worker restarts. The process is refused if the worker
    was deleted or revoked, or if another process has since registered as the same worker.
    """
    if state is None:
        return unauthenticated("The worker was deleted.")
    if state.is_revoked:
        return unauthenticated("The worker was revoked.")
    if state.worker.incarnation != incarnation:
        return unauthenticated(
            f"Worker process {incarnation} is no longer registered. Restart the worker to register it again."
        )
    return None


def _token_matches(state: WorkerState | None, token_digest: bytes) -> bool:
    """Return whether `token_digest` is the hash of one of the scan worker's valid tokens.

    `state` is None for an unknown worker. A dummy comparison is then made, so that the response time does not
    reveal which workers exist.
    """
    digests = state.digests if state is not None else (bytes(32),)
    return any(hmac.compare_digest(token_digest, valid) for valid in digests) and state is not None


def _now_s() -> float:
    return asyncio.get_running_loop().time()
