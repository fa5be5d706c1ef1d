"""Task queue polling: one Temporal worker per queue, restarted when it fails."""

import asyncio
import weakref
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from importlib.metadata import version
from typing import Final, Self

import structlog
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import Worker

from runlane.core import names
from runlane.core.backoff import pause
from runlane.protocol import Queue
from runlane.scanner.activity import ScanActivities
from runlane.scanner.client import new_backoff
from runlane.scanner.credentials import Token

log = structlog.get_logger(__name__)

_TLS: Final = "https://"
_POLLS: Final = 2
"""Concurrent polls per queue. Each reserves a slot while it waits."""

_ABANDON_S: Final = 10.0
"""Time beyond the drain period that a replaced Temporal worker gets to shut down."""

_MOST_BEAT_INTERVAL: Final = timedelta(seconds=2)


@dataclass(frozen=True, slots=True)
class Temporal:
    """The gateway's address and this worker's credentials."""

    address: str
    """host:port, or https://host:port behind a TLS proxy."""
    namespace: str
    identity: str
    token: Token = field(repr=False)
    incarnation: str


async def connect(temporal: Temporal, stop: asyncio.Event) -> Client | None:
    """Connect a client that follows token rotations, retrying until `stop` is set (then return None)."""
    backoff = new_backoff()
    host = temporal.address.removeprefix(_TLS)
    while not stop.is_set():
        try:
            client = await Client.connect(
                host,
                namespace=temporal.namespace,
                identity=temporal.identity,
                api_key=temporal.token.value,
                tls=host != temporal.address,
                rpc_metadata={names.GATEWAY_INCARNATION_KEY: temporal.incarnation},
            )
        except (RuntimeError, RPCError) as error:
            log.warning("gateway_unavailable", address=temporal.address, error=str(error))
        else:
            tell = partial(_present, weakref.ref(client))
            temporal.token.listeners.append(tell)
            weakref.finalize(client, temporal.token.listeners.remove, tell)
            client.api_key = temporal.token.value  # The token may have rotated while connecting.
            return client
        await pause(backoff.next(), stop)
    return None


def _present(client: "weakref.ref[Client]", token: str) -> None:
    if found := client():
        found.api_key = token


@dataclass(frozen=True, slots=True)
class Poller:
    """Poller of a worker's task queues. At shutdown, running batches have `drain_s` to finish."""

    temporal: Temporal
    queues: Sequence[Queue]
    activities: ScanActivities
    drain_s: float
    _renewals: dict[str, asyncio.Event] = field(default_factory=lambda: defaultdict(asyncio.Event))

    def renew(self, toolsets: Sequence[str]) -> None:
        """Restart polling for these toolsets on a new connection, draining their running batches."""
        for toolset in toolsets:
            self._renewals[toolset].set()

    async def serve(self, stop: asyncio.Event) -> None:
        """Poll until `stop` is set and all batches have ended."""
        client = await connect(self.temporal, stop)
        if client is None:
            return
        async with asyncio.TaskGroup() as group:
            for queue in self.queues:
                group.create_task(self._serve_queue(client, queue, stop, group))

    async def _serve_queue(
        self, client: Client, queue: Queue, stop: asyncio.Event, group: asyncio.TaskGroup
    ) -> None:
        backoff = new_backoff()
        renewal = self._renewals[queue.toolset]
        while not stop.is_set():
            renewal.clear()
            polls = _Polls.begin(self._worker(client, queue))
            try:
                await polls.until_over(stop, renewal)
            except (RuntimeError, RPCError) as error:  # The SDK's fatal errors.
                log.warning("polling_failed", task_queue=queue.task_queue, error=str(error))
                await pause(backoff.next(), stop)
            if not polls.running.done():
                log.warning("polls_renewed", task_queue=queue.task_queue)
                group.create_task(polls.wind_down(self.drain_s + _ABANDON_S))
                client = await connect(self.temporal, stop) or client

    def _worker(self, client: Client, queue: Queue) -> Worker:
        return Worker(
            client,
            task_queue=queue.task_queue,
            activities=[self.activities.run_batch],
            build_id=version("runlane"),
            max_concurrent_activities=queue.slots,
            max_concurrent_activity_task_polls=_POLLS,
            max_heartbeat_throttle_interval=_MOST_BEAT_INTERVAL,
            graceful_shutdown_timeout=timedelta(seconds=self.drain_s),
            disable_eager_activity_execution=True,
        )


@dataclass(frozen=True, slots=True)
class _Polls:
    worker: Worker
    running: asyncio.Task[None]

    @classmethod
    def begin(cls, worker: Worker) -> Self:
        return cls(worker, asyncio.create_task(worker.run()))

    async def until_over(self, stop: asyncio.Event, renewal: asyncio.Event) -> None:
        """Wait until the worker fails or shuts down on `stop`. On `renewal`, return and leave it running."""
        is_renewed = False
        waits = [asyncio.create_task(event.wait()) for event in (stop, renewal)]
        try:
            await asyncio.wait([self.running, *waits], return_when=asyncio.FIRST_COMPLETED)
            is_renewed = renewal.is_set() and not stop.is_set() and not self.running.done()
            if not is_renewed:
                if not self.running.done():
                    await self.worker.shutdown()
                await self.running
        finally:
            for wait in waits:
                wait.cancel()
            if not is_renewed:
                self.running.cancel()
                await asyncio.wait([self.running])

    async def wind_down(self, within_s: float) -> None:
        """Shut down gracefully, with a timeout because a stuck connection can also block the shutdown."""
        ending = asyncio.create_task(self.worker.shutdown())
        try:
            done, _ = await asyncio.wait([self.running], timeout=within_s)
            if not done:
                log.warning("polls_abandoned")
        finally:
            ending.cancel()
            self.running.cancel()
            await asyncio.wait([self.running])
