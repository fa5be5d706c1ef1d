"""The worker's control stream and its heartbeat, which also recovers missed cancellations."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.errors import Unavailable
from runlane.protocol import Beat
from runlane.scanner.activity import Board
from runlane.scanner.client import WorkerApi, new_backoff
from runlane.scanner.credentials import Rotation
from runlane.scanner.tails import Tails

log = structlog.get_logger(__name__)

_RECONNECT_MOST: Final = timedelta(seconds=1)
"""Must stay below the grace period after which the API considers a disconnected worker dead."""


@dataclass(frozen=True, slots=True)
class Control:
    """The control loops.

    They run until cancelled, or raise `Refused` if the worker is replaced or revoked.
    """

    api: WorkerApi
    board: Board
    tails: Tails
    rotation: Rotation
    slots: int
    """Concurrent batches across all toolsets."""
    drain: asyncio.Event
    """Set by the API or a signal to shut the worker down."""
    renew: Callable[[Sequence[str]], None]
    """Restarts polling for the given toolsets."""

    async def follow_stream(self) -> None:
        """Keep the control stream open, which signals presence, and handle its messages."""
        backoff = new_backoff(_RECONNECT_MOST)
        while True:
            try:
                async for message in self.api.stream():
                    backoff.reset()
                    self._obey(message)
                log.info("control_stream_ended")
            except Unavailable as error:
                log.warning("control_stream_broken", detail=error.detail)
            await asyncio.sleep(backoff.next().total_seconds())

    async def beat(self, every_s: float) -> None:
        while True:
            try:
                await self.beat_once()
            except Unavailable as error:
                log.warning("heartbeat_failed", detail=error.detail)
            await asyncio.sleep(every_s)

    async def beat_once(self) -> None:
        """Send a heartbeat and cancel the jobs that this worker no longer owns."""
        free = max(0, self.slots - len(self.board.executions))
        beat = Beat(free, self.drain.is_set(), self.board.running())
        answer = await self.api.heartbeat(beat)
        for job in answer.cancels:
            self.board.cancel_job(job.job_id, job.attempt)
        if answer.must_rotate:
            await self.rotation.renew()

    def _obey(self, message: Mapping[str, object]) -> None:
        match message:
            case {"cancel_jobs": list(jobs)}:
                for job in jobs:
                    match job:
                        case [str(job_id), int(attempt)]:
                            self.board.cancel_job(job_id, attempt)
            case {"cancel_run": str(run_id)}:
                self.board.cancel_run(run_id)
            case {"renew_polls": list(toolsets)}:
                self.renew([str(toolset) for toolset in toolsets])
            case {"drain": True}:
                self.drain.set()
            case {"tail": str(job_id), "attempt": int(attempt), "new": bool(is_new)}:
                self.tails.ask(job_id, attempt, is_new=is_new)
            case _:
                pass  # Ignore hello, ping and messages from a newer API.
