"""The live tail of a job, as server-sent events."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import orjson
from fastapi.sse import format_sse_event

from api.dependencies import JobReader
from api.streaming.tail_hub import Onlooker, Piece
from runlane.core.errors import NotFound
from runlane.db.crud import require_found
from runlane.registry.jobs import logs
from runlane.registry.jobs.logs import TailedJob
from runlane.registry.lifecycle.states import JOBS, JobStatus

LOOK_S: Final = 2.0
ASK_S: Final = 5.0
"""How often the request for output is renewed. A worker honors it for three times as long."""
LAST_LINES_S: Final = 1.5
"""How long to wait for the remaining output of a finished job."""
LONGEST_S: Final = 3_600.0
"""After this the client must reconnect, which checks its API key again."""


@dataclass(slots=True)
class TailStream:
    """One client that follows the output of a job."""

    reader: JobReader
    job_id: UUID
    looked: TailedJob | None = None
    asked_attempt: int = 0
    requested_at: float = 0.0
    shown_attempt: int = 0
    next_number: int = 0
    is_sent_away: bool = False
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    async def look(self) -> TailedJob:
        """Read the status and current attempt of the job."""
        async with self.reader.transaction() as conn:
            looked = await logs.find_job(conn, self.reader.workspace_id, self.job_id)
        return require_found(looked, "job", self.job_id)

    async def events(self) -> AsyncGenerator[bytes, None]:
        """Yield `state` and `line` events, then `end`."""
        ends_at = self.loop.time() + LONGEST_S
        async with self.reader.resources.tails.looking_at(self.job_id, self.reader.workspace_id) as onlooker:
            while self.loop.time() < ends_at:
                try:
                    looked = await self.look()
                except NotFound:  # pruned, or its run was deleted
                    break
                if looked != self.looked:
                    self.looked = looked
                    yield encode_event("state", {"status": looked.status, "attempt": looked.attempt})
                is_finished = looked.status in JOBS.terminal
                if looked.status is JobStatus.IN_PROGRESS:
                    await self._ask(looked)
                async for event in self._lines(onlooker, LAST_LINES_S if is_finished else LOOK_S):
                    yield event
                if is_finished or self.is_sent_away:
                    break
                yield format_sse_event(comment="")
            yield encode_event("end", {"status": self.looked.status if self.looked else None})

    async def _ask(self, looked: TailedJob) -> None:
        now = self.loop.time()
        is_new = looked.attempt != self.asked_attempt
        if is_new or now - self.requested_at >= ASK_S:
            await self.reader.resources.tails.ask(self.job_id, looked, is_new=is_new)
            self.asked_attempt, self.requested_at = looked.attempt, now

    async def _lines(self, onlooker: Onlooker, duration_s: float) -> AsyncIterator[bytes]:
        until = self.loop.time() + duration_s
        while (left := until - self.loop.time()) > 0:
            try:
                async with asyncio.timeout(left):
                    piece = await onlooker.pieces.get()
            except TimeoutError:
                return
            if piece is None:  # The hub is full or stopping.
                self.is_sent_away = True
                return
            for event in self._unseen(piece):
                yield event

    def _unseen(self, piece: Piece) -> list[bytes]:
        if piece.attempt < self.shown_attempt:
            return []
        if piece.attempt > self.shown_attempt:
            self.shown_attempt, self.next_number = piece.attempt, 0
        numbered = enumerate(piece.lines, piece.first)
        unseen = [(number, line) for number, line in numbered if number >= self.next_number]
        if unseen:
            self.next_number = unseen[-1][0] + 1
        return [
            encode_event("line", {"attempt": piece.attempt, "number": n, "text": line}) for n, line in unseen
        ]


def encode_event(name: str, data: dict[str, object]) -> bytes:
    """Encode a server-sent event with a JSON payload."""
    return format_sse_event(event=name, data_str=orjson.dumps(data).decode())
