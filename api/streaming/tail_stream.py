"""The live output of a running job, as server-sent events."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import orjson
from fastapi.sse import format_sse_event

from api.dependencies import JobReader
from api.streaming.tail_hub import OutputChunk, TailSubscriber
from runlane.core.errors import NotFound
from runlane.db.crud import require_found
from runlane.registry.lifecycle.states import JOBS, JobStatus
from runlane.registry.scan_jobs import logs
from runlane.registry.scan_jobs.logs import TailedJob

POLL_INTERVAL_S: Final = 2.0
RENEW_INTERVAL_S: Final = 5.0
"""How often the request for output is renewed. A worker honors it for three times as long."""
FINAL_OUTPUT_WAIT_S: Final = 1.5
"""How long to wait for the remaining output of a finished job."""
MAX_DURATION_S: Final = 3_600.0
"""Lifetime of a stream. The client then reconnects."""


@dataclass(slots=True)
class TailStream:
    """The stream of a job's live output to one client."""

    reader: JobReader
    job_id: UUID
    job: TailedJob | None = None
    requested_attempt: int = 0
    requested_at: float = 0.0
    shown_attempt: int = 0
    next_number: int = 0
    is_closed: bool = False
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    async def fetch_job(self) -> TailedJob:
        """Read the status and current attempt of the job."""
        async with self.reader.transaction() as conn:
            job = await logs.find_job(conn, self.reader.workspace_id, self.job_id)
        return require_found(job, "job", self.job_id)

    async def events(self) -> AsyncGenerator[bytes]:
        """Yield server-sent events: `state` for job status, `line` per output line, and finally `end`."""
        ends_at = self.loop.time() + MAX_DURATION_S
        async with self.reader.resources.tails.subscribe(self.job_id, self.reader.workspace_id) as subscriber:
            while self.loop.time() < ends_at:
                try:
                    job = await self.fetch_job()
                except NotFound:  # pruned, or its run was deleted
                    break
                if job != self.job:
                    self.job = job
                    yield encode_event("state", {"status": job.status, "attempt": job.attempt})
                is_finished = job.status in JOBS.terminal
                if job.status is JobStatus.IN_PROGRESS:
                    await self._request_output(job)
                async for event in self._stream_lines(
                    subscriber, FINAL_OUTPUT_WAIT_S if is_finished else POLL_INTERVAL_S
                ):
                    yield event
                if is_finished or self.is_closed:
                    break
                yield format_sse_event(comment="")
            yield encode_event("end", {"status": self.job.status if self.job else None})

    async def _request_output(self, job: TailedJob) -> None:
        now = self.loop.time()
        is_new = job.attempt != self.requested_attempt
        if is_new or now - self.requested_at >= RENEW_INTERVAL_S:
            await self.reader.resources.tails.request_output(self.job_id, job, is_new=is_new)
            self.requested_attempt, self.requested_at = job.attempt, now

    async def _stream_lines(self, subscriber: TailSubscriber, duration_s: float) -> AsyncIterator[bytes]:
        until = self.loop.time() + duration_s
        while (left := until - self.loop.time()) > 0:
            try:
                async with asyncio.timeout(left):
                    chunk = await subscriber.chunks.get()
            except TimeoutError:
                return
            if chunk is None:  # There are too many subscribers, or the process is stopping.
                self.is_closed = True
                return
            for event in self._encode_new_lines(chunk):
                yield event

    def _encode_new_lines(self, chunk: OutputChunk) -> list[bytes]:
        if chunk.attempt < self.shown_attempt:
            return []
        if chunk.attempt > self.shown_attempt:
            self.shown_attempt, self.next_number = chunk.attempt, 0
        numbered = enumerate(chunk.lines, chunk.first)
        unseen = [(number, line) for number, line in numbered if number >= self.next_number]
        if unseen:
            self.next_number = unseen[-1][0] + 1
        return [
            encode_event("line", {"attempt": chunk.attempt, "number": n, "text": line}) for n, line in unseen
        ]


def encode_event(name: str, data: dict[str, object]) -> bytes:
    """Encode a server-sent event with a JSON payload."""
    return format_sse_event(event=name, data_str=orjson.dumps(data).decode())
