"""Distribution of the live output of running jobs to the clients connected to this process.

A scan worker sends output lines to any API replica, which broadcasts them with PostgreSQL NOTIFY. The lines
are not stored. A client that subscribes late gets only the earlier lines that the worker still has in its
buffer.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final
from uuid import UUID

import orjson

from runlane.core import names
from runlane.core.backoff import pause
from runlane.core.errors import Conflict, Unavailable
from runlane.db.connection import Pool
from runlane.db.listener import listen_forever
from runlane.registry.scan_jobs import logs

MAX_SUBSCRIBERS: Final = 100
"""Maximum subscribers per process. Each holds an HTTP connection."""
MAX_PER_WORKSPACE: Final = 25

_LISTEN_TIMEOUT: Final = timedelta(seconds=10)

_MAX_BACKLOG: Final = 256
"""Unread chunks per subscriber. A slower client loses lines and sees a gap in their numbers."""


@dataclass(frozen=True, slots=True)
class OutputChunk:
    """Consecutive output lines of one job attempt. `first` is the line number at which they start."""

    attempt: int
    first: int
    lines: tuple[str, ...]


@dataclass(eq=False, slots=True)
class TailSubscriber:
    """One client's queue of live job output. A None in the queue ends the client's stream."""

    workspace_id: UUID
    chunks: asyncio.Queue[OutputChunk | None] = field(default_factory=lambda: asyncio.Queue(_MAX_BACKLOG))

    def push(self, chunk: OutputChunk | None) -> None:
        """Queue output lines for this client, dropping the oldest queued lines if the queue is full."""
        if self.chunks.full():
            self.chunks.get_nowait()
        self.chunks.put_nowait(chunk)


class TailHub:
    """Distributes live job output to subscribers.

    Each workspace has a subscriber limit, so that one tenant cannot take all the capacity.
    """

    def __init__(self, pool: Pool, listener_pool: Pool) -> None:
        self._pool = pool
        self._listener_pool = listener_pool
        self._subscribers: dict[UUID, set[TailSubscriber]] = {}
        self._listener: asyncio.Task[None] | None = None
        self._is_listening = asyncio.Event()
        self._is_closing = False

    def check_capacity(self, workspace_id: UUID) -> None:
        """Check that one more client may subscribe without exceeding the limit per workspace or per process.

        Raises:
            Conflict: `tail.too_many`, if the workspace is at its limit.
            Unavailable: `tail.busy`, if the process is full or stopping.
        """
        workspaces = [other.workspace_id for group in self._subscribers.values() for other in group]
        if workspaces.count(workspace_id) >= MAX_PER_WORKSPACE:
            detail = (
                f"The workspace is already streaming the live output of {MAX_PER_WORKSPACE} jobs, "
                "which is the limit. Close one stream first."
            )
            raise Conflict(detail, code="tail.too_many")
        if self._is_closing or len(workspaces) >= MAX_SUBSCRIBERS:
            raise Unavailable(
                "The server cannot open more streams of live job output right now. Try again later.",
                code="tail.busy",
            )

    @asynccontextmanager
    async def subscribe(self, job_id: UUID, workspace_id: UUID) -> AsyncIterator[TailSubscriber]:
        """Subscribe to a job's live output.

        If there are too many subscribers, the returned subscription is already closed.
        """
        subscriber = TailSubscriber(workspace_id)
        try:
            self.check_capacity(workspace_id)
        except Conflict, Unavailable:  # The hub filled up after the route checked it.
            subscriber.push(None)
            yield subscriber
            return
        self._subscribers.setdefault(job_id, set()).add(subscriber)
        if self._listener is None:
            self._is_listening = asyncio.Event()
            handlers = {names.TAILS_CHANNEL: self._route}
            self._listener = asyncio.create_task(
                listen_forever(self._listener_pool, handlers, on_connect=self._is_listening.set)
            )
        try:
            yield subscriber
        finally:
            self._unsubscribe(job_id, subscriber)

    async def request_output(self, job_id: UUID, job: logs.TailedJob, *, is_new: bool) -> None:
        """Ask the job's worker to send its output."""
        # The worker sends each line once, so a line that arrives before the LISTEN would be lost.
        await pause(_LISTEN_TIMEOUT, self._is_listening)
        async with self._pool.acquire() as conn:
            await logs.request_tail(conn, job_id, job, is_new=is_new)

    def begin_shutdown(self) -> None:
        """Close all subscriptions and accept no more. Idempotent."""
        self._is_closing = True
        for subscribers in self._subscribers.values():
            for subscriber in subscribers:
                subscriber.push(None)

    async def close(self) -> None:
        self.begin_shutdown()
        if self._listener is not None:
            self._listener.cancel()
            await asyncio.wait([self._listener])

    def _unsubscribe(self, job_id: UUID, subscriber: TailSubscriber) -> None:
        subscribers = self._subscribers[job_id]
        subscribers.discard(subscriber)
        if not subscribers:
            del self._subscribers[job_id]
        if not self._subscribers and self._listener is not None:
            self._listener.cancel()
            self._listener = None

    def _route(self, text: str) -> None:
        match orjson.loads(text):
            case {"job": str(job), "attempt": int(attempt), "first": int(first), "lines": list(lines)}:
                chunk = OutputChunk(attempt, first, tuple(str(line) for line in lines))
                for subscriber in self._subscribers.get(UUID(job), ()):
                    subscriber.push(chunk)
