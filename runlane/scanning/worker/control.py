"""A scan worker's heartbeats to the API, and the stream on which it receives control messages.

If a job's cancellation message is lost, the response to the next heartbeat cancels the job.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import WIDE_JITTER, Backoff
from runlane.core.errors import Unavailable
from runlane.scanning.protocol import HeartbeatRequest
from runlane.scanning.worker.activity import ActiveBatches
from runlane.scanning.worker.client import WorkerApi
from runlane.scanning.worker.credentials import TokenRotator
from runlane.scanning.worker.fingerprint_file import FingerprintFile
from runlane.scanning.worker.poller import QueuePoller
from runlane.scanning.worker.tails import TailBuffers
from runlane.telemetry import health

log = structlog.get_logger(__name__)

_MAX_RECONNECT_DELAY: Final = timedelta(seconds=1)
"""The longest delay before reconnecting. It must be shorter than the API waits for a disconnected worker."""


@dataclass(frozen=True, slots=True)
class ControlChannel:
    """The worker's heartbeat loop and its stream of control messages from the API.

    Both run until cancelled, or raise `Refused` if the worker is replaced or revoked.
    """

    api: WorkerApi
    batches: ActiveBatches
    tails: TailBuffers
    rotator: TokenRotator
    drain: asyncio.Event
    """Set by the API or a signal to shut the worker down."""
    poller: QueuePoller
    fingerprints: FingerprintFile
    versions: Mapping[str, str]
    """The current versions of the programs and their templates."""

    async def follow_stream(self) -> None:
        """Receive and handle the API's control messages, such as job cancellations, reconnecting as needed.

        The API also takes the open connection as a sign that this worker is online.
        """
        backoff = Backoff(maximum=_MAX_RECONNECT_DELAY, jitter=WIDE_JITTER)
        while True:
            try:
                async for message in self.api.stream():
                    backoff.reset()
                    self._handle_message(message)
                log.info("control_stream_ended")
            except Unavailable as error:
                log.warning("control_stream_broken", detail=error.detail)
            await asyncio.sleep(backoff.next().total_seconds())

    async def heartbeat_forever(self, interval_s: float) -> None:
        while True:
            try:
                await self.send_heartbeat()
            except Unavailable as error:
                log.warning("heartbeat_failed", detail=error.detail)
            await asyncio.sleep(interval_s)

    async def send_heartbeat(self) -> None:
        """Send a heartbeat and cancel the jobs that this worker no longer owns."""
        request = HeartbeatRequest(self.drain.is_set(), self.batches.running(), self.versions)
        response = await self.api.heartbeat(request)
        health.report_progress("heartbeat")
        if response.refusal:
            log.error("worker_gets_no_jobs", detail=response.refusal)
        for job in response.cancels:
            self.batches.cancel_job(job.job_id, job.attempt)
        if response.must_rotate:
            await self.rotator.rotate()
        await self.fingerprints.update(self.api, response.fingerprints_revision)

    def _handle_message(self, message: Mapping[str, object]) -> None:
        match message:
            case {"cancel_jobs": list(jobs)}:
                for job in jobs:
                    match job:
                        case [str(job_id), int(attempt)]:
                            self.batches.cancel_job(job_id, attempt)
            case {"cancel_run": str(run_id)}:
                self.batches.cancel_run(run_id)
            case {"renew_polls": list(toolsets)}:
                self.poller.renew([str(toolset) for toolset in toolsets])
            case {"urgent": str(task_queue)}:
                self.poller.offer_extra_slot(task_queue)
            case {"drain": True}:
                self.drain.set()
            case {"tail": str(job_id), "attempt": int(attempt), "new": bool(is_new)}:
                self.tails.subscribe(job_id, attempt, is_new=is_new)
            case _:
                pass  # Ignore hello, ping and messages from a newer API.
