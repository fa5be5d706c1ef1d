"""Fan-out of live job output to the subscribers in this process.

Lines arrive by NOTIFY from the replica that the worker sent them to, and the hub listens only while it has
subscribers. Nothing is stored: a late subscriber gets the lines that the worker still has buffered.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import orjson

from runlane.core import names
from runlane.core.errors import Conflict, Unavailable
from runlane.db.connection import Pool
from runlane.db.listener import listen_forever
from runlane.registry.jobs import logs

MOST_ONLOOKERS: Final = 100
"""Per process. Each subscriber holds an HTTP connection."""

_BACKLOG: Final = 256
"""Unread chunks per subscriber. A slower client loses lines and sees a gap in their numbers."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Consecutive output lines of one attempt, numbered from `first`."""

    attempt: int
    first: int
    lines: tuple[str, ...]


@dataclass(eq=False, slots=True)
class Onlooker:
    """One client's queue of output. None in the queue closes the stream."""

    workspace_id: UUID
    pieces: asyncio.Queue[Piece | None] = field(default_factory=lambda: asyncio.Queue(_BACKLOG))

    def push(self, piece: Piece | None) -> None:
        """Queue a chunk, dropping the oldest if the queue is full."""
        if self.pieces.full():
            self.pieces.get_nowait()
        self.pieces.put_nowait(piece)


class TailHub:
    """Subscribers by job, with a limit per workspace so that one tenant cannot take all the capacity."""

    def __init__(self, pool: Pool, most_of_workspace: int) -> None:
        self._pool = pool
        self._most_of_workspace = most_of_workspace
        self._onlookers: dict[UUID, set[Onlooker]] = {}
        self._listening: asyncio.Task[None] | None = None
        self._is_closing = False

    def require_room(self, workspace_id: UUID) -> None:
        """Check that another subscriber fits.

        Raises:
            Conflict: `tail.too_many`, if the workspace is at its limit.
            Unavailable: `tail.busy`, if the process is full or stopping.
        """
        workspaces = [other.workspace_id for group in self._onlookers.values() for other in group]
        if workspaces.count(workspace_id) >= self._most_of_workspace:
            detail = f"The workspace is already tailing {self._most_of_workspace} jobs. Close one first."
            raise Conflict(detail, code="tail.too_many")
        if self._is_closing or len(workspaces) >= MOST_ONLOOKERS:
            raise Unavailable("The server cannot tail more jobs. Try again later.", code="tail.busy")

    @asynccontextmanager
    async def looking_at(self, job_id: UUID, workspace_id: UUID) -> AsyncIterator[Onlooker]:
        """Subscribe to a job's output. If the hub is full, the subscription is closed immediately."""
        onlooker = Onlooker(workspace_id)
        try:
            self.require_room(workspace_id)
        except (Conflict, Unavailable):  # The hub filled up after the route checked it.
            onlooker.push(None)
            yield onlooker
            return
        self._onlookers.setdefault(job_id, set()).add(onlooker)
        if self._listening is None:
            self._listening = asyncio.create_task(
                listen_forever(self._pool, {names.TAILS_CHANNEL: self._route})
            )
        try:
            yield onlooker
        finally:
            self._leave(job_id, onlooker)

    async def ask(self, job_id: UUID, looked: logs.TailedJob, *, is_new: bool) -> None:
        """Ask the job's worker to send its output."""
        async with self._pool.acquire() as conn:
            await logs.request_tail(conn, job_id, looked, is_new=is_new)

    def begin_shutdown(self) -> None:
        """Close all subscriptions and accept no more. Idempotent."""
        self._is_closing = True
        for onlookers in self._onlookers.values():
            for onlooker in onlookers:
                onlooker.push(None)

    async def close(self) -> None:
        self.begin_shutdown()
        if self._listening is not None:
            self._listening.cancel()
            await asyncio.wait([self._listening])

    def _leave(self, job_id: UUID, onlooker: Onlooker) -> None:
        onlookers = self._onlookers[job_id]
        onlookers.discard(onlooker)
        if not onlookers:
            del self._onlookers[job_id]
        if not self._onlookers and self._listening is not None:
            self._listening.cancel()
            self._listening = None

    def _route(self, text: str) -> None:
        match orjson.loads(text):
            case {"job": str(job), "attempt": int(attempt), "first": int(first), "lines": list(lines)}:
                piece = Piece(attempt, first, tuple(str(line) for line in lines))
                for onlooker in self._onlookers.get(UUID(job), ()):
                    onlooker.push(piece)
