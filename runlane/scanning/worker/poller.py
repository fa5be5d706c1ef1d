"""Task queue polling: one Temporal worker per queue, restarted when it fails."""

import asyncio
import re
import weakref
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from importlib.metadata import version
from typing import Final, Self

import structlog
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import FixedSizeSlotSupplier, Worker, WorkerTuner

from runlane.clients import temporal
from runlane.core import names
from runlane.core.backoff import WIDE_JITTER, Backoff, pause
from runlane.core.config import TemporalConfig
from runlane.core.proxies import find_proxy
from runlane.core.tasks import StoppedDuringStartup, unless_stopped
from runlane.scanning.protocol import AssignedQueue
from runlane.scanning.worker.activity import ScanActivities
from runlane.scanning.worker.client import MAX_RETRY_DELAY
from runlane.scanning.worker.credentials import CurrentToken
from runlane.scanning.worker.enrollment import JoinFailed
from runlane.scanning.worker.slots import BatchSlots
from runlane.telemetry import health

log = structlog.get_logger(__name__)

_MIN_POLLS: Final = 2
"""Concurrent polls per queue. Each reserves a slot while it waits."""

_SLOTS_PER_POLL: Final = 8
"""A queue with many slots gets more polls. Temporal then hands it a burst of batches without first storing
them in a backlog, and workers still receive batches in proportion to their slots."""

_POLL_BUDGET: Final = 16
"""Divided among a worker's queues by their slots, which keeps the worker within the gateway's poll limit."""

_SHUTDOWN_MARGIN_S: Final = 10.0
"""Time beyond the drain period that a replaced Temporal worker gets to shut down."""

_MAX_HEARTBEAT_INTERVAL: Final = timedelta(seconds=2)

_CERTIFICATE_FAULT: Final = re.compile(r"InvalidCertificate\((?:Other\w*\()*(\w+)")
"""The Temporal SDK reports the errors of its TLS library only as text."""

_abandoned_workers: Final[set[asyncio.Task[None]]] = set()
"""Temporal workers that are still shutting down. The event loop keeps only weak references to tasks."""


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """The address of the proxy through which a scan worker reaches Temporal, and the worker's credentials."""

    address: str
    """host:port, or https://host:port behind a TLS proxy."""
    namespace: str
    identity: str
    token: CurrentToken = field(repr=False)
    incarnation: str


async def connect(gateway: GatewayConfig, stop: asyncio.Event, *, is_joining: bool = False) -> Client | None:
    """Connect to Temporal through the gateway, retrying on errors. Return None if `stop` is set first.

    The client switches to the worker's new token whenever the token is rotated.

    Raises:
        JoinFailed: The worker `is_joining`, and cannot trust the gateway's certificate. A worker that is
            already running keeps trying instead, so that its batches can finish.
    """
    backoff = Backoff(maximum=MAX_RETRY_DELAY, jitter=WIDE_JITTER)
    while not stop.is_set():
        try:
            connecting = temporal.connect(
                TemporalConfig(gateway.address, gateway.namespace, gateway.token.value),
                identity=gateway.identity,
                rpc_metadata={names.GATEWAY_INCARNATION_KEY: gateway.incarnation},
                proxy=find_proxy(gateway.address),
            )
            client = await unless_stopped(connecting, stop)
        except StoppedDuringStartup:
            break
        except (RuntimeError, RPCError) as error:
            if is_joining and (fault := _CERTIFICATE_FAULT.search(str(error))):
                raise JoinFailed(
                    f"This worker cannot trust the certificate of the gateway {gateway.address} "
                    f"({fault[1]}), so it would get no jobs. The certificate must be valid for that name and "
                    "signed by a separate authority, which a self-signed one from `openssl req -x509` is "
                    "not. Put a private authority in RUNLANE_CA_FILE, and start the worker again."
                ) from error
            log.warning("gateway_unavailable", address=gateway.address, error=str(error))
        else:
            listener = partial(_update_api_key, weakref.ref(client))
            gateway.token.listeners.append(listener)
            weakref.finalize(client, gateway.token.listeners.remove, listener)
            client.api_key = gateway.token.value  # The token may have rotated while connecting.
            return client
        await pause(backoff.next(), stop)
    return None


def count_polls(queue: AssignedQueue, queues: Sequence[AssignedQueue]) -> int:
    """Return how many concurrent Temporal polls this scan worker should use for the task queue `queue`.

    All of the worker's `queues` share a budget of polls. A queue that can run more batches at once gets a
    larger share.
    """
    share = _POLL_BUDGET * queue.slots // sum(each.slots for each in queues)
    return max(_MIN_POLLS, min(queue.slots // _SLOTS_PER_POLL, share))


def _update_api_key(client: weakref.ref[Client], token: str) -> None:
    if live_client := client():
        live_client.api_key = token


@dataclass(frozen=True, slots=True)
class QueuePoller:
    """Runs the Temporal workers for a scan worker's task queues.

    At shutdown, running batches have `drain_s` seconds to finish.
    """

    gateway: GatewayConfig
    queues: Sequence[AssignedQueue]
    activities: ScanActivities
    drain_s: float
    _renewals: dict[str, asyncio.Event] = field(default_factory=lambda: defaultdict(asyncio.Event))
    _slots: dict[str, BatchSlots] = field(default_factory=dict)

    def offer_extra_slot(self, task_queue: str) -> None:
        """Poll a task queue once more even if its slots are taken, because an urgent batch is waiting."""
        if slots := self._slots.get(task_queue):
            slots.offer_extra()

    def renew(self, toolsets: Sequence[str]) -> None:
        """Restart polling for these toolsets, without stopping the batches that are running."""
        for toolset in toolsets:
            self._renewals[toolset].set()

    async def serve(self, stop: asyncio.Event) -> None:
        """Poll until `stop` is set and all batches have ended."""
        client = await connect(self.gateway, stop, is_joining=True)
        if client is None:
            return
        async with AsyncExitStack() as checks, asyncio.TaskGroup() as group:
            checks.enter_context(health.expect_progress("heartbeat"))
            for queue in self.queues:
                name = names.polling_check(queue.task_queue)
                checks.enter_context(health.expect_progress(name, health.POLLING_TIMEOUT_S))
                group.create_task(self._serve_queue(client, queue, stop, group))

    async def _serve_queue(
        self, client: Client, queue: AssignedQueue, stop: asyncio.Event, group: asyncio.TaskGroup
    ) -> None:
        backoff = Backoff(maximum=MAX_RETRY_DELAY, jitter=WIDE_JITTER)
        renewal = self._renewals[queue.toolset]
        while not stop.is_set():
            renewal.clear()
            worker = _RunningWorker.start(self._build_worker(client, queue))
            try:
                await worker.wait(stop, renewal)
            except (RuntimeError, RPCError) as error:  # The SDK's fatal errors.
                log.warning("polling_failed", task_queue=queue.task_queue, error=str(error))
                await pause(backoff.next(), stop)
            if not worker.task.done():
                log.warning("polls_renewed", task_queue=queue.task_queue)
                group.create_task(worker.shut_down(self.drain_s + _SHUTDOWN_MARGIN_S))
            # A worker that failed at startup stays registered with its client, which then rejects another.
            client = await connect(self.gateway, stop) or client

    def _build_worker(self, client: Client, queue: AssignedQueue) -> Worker:
        unused = FixedSizeSlotSupplier(2)
        get_spare = partial(self.activities.get_spare_slots, queue.toolset)
        slots = self._slots[queue.task_queue] = BatchSlots(queue.slots, get_spare)
        tuner = WorkerTuner.create_composite(
            activity_supplier=slots,
            workflow_supplier=unused,
            local_activity_supplier=unused,
            nexus_supplier=unused,
        )
        return Worker(
            client,
            task_queue=queue.task_queue,
            activities=[self.activities.run_batch],
            build_id=version("runlane"),
            tuner=tuner,
            max_concurrent_activity_task_polls=count_polls(queue, self.queues),
            max_heartbeat_throttle_interval=_MAX_HEARTBEAT_INTERVAL,
            graceful_shutdown_timeout=timedelta(seconds=self.drain_s),
            disable_eager_activity_execution=True,
        )


@dataclass(frozen=True, slots=True)
class _RunningWorker:
    worker: Worker
    task: asyncio.Task[None]

    @classmethod
    def start(cls, worker: Worker) -> Self:
        return cls(worker, asyncio.create_task(worker.run()))

    async def wait(self, stop: asyncio.Event, renewal: asyncio.Event) -> None:
        """Wait until the Temporal worker fails or one of the two events is set.

        `stop` requests a shutdown: the worker is shut down before this returns. `renewal` asks the caller to
        start a replacement worker: the old worker is left running so that its batches can finish.
        """
        is_renewed = False
        waits = [asyncio.create_task(event.wait()) for event in (stop, renewal)]
        try:
            await asyncio.wait([self.task, *waits], return_when=asyncio.FIRST_COMPLETED)
            is_renewed = renewal.is_set() and not stop.is_set() and not self.task.done()
            if not is_renewed:
                if not self.task.done():
                    await self.worker.shutdown()
                await self.task
        finally:
            for wait in waits:
                wait.cancel()
            if not is_renewed:
                self.task.cancel()
                await asyncio.wait([self.task])

    async def shut_down(self, timeout_s: float) -> None:
        """Shut the Temporal worker down gracefully, waiting at most `timeout_s` seconds.

        After a timeout, the shutdown continues in the background.
        """
        # Do not cancel the worker on timeout: the Temporal SDK would keep it registered, and would send
        # heartbeats for it until the process exits.
        shutdown = asyncio.create_task(self.worker.shutdown())
        try:
            done, _ = await asyncio.wait([self.task], timeout=timeout_s)
        except asyncio.CancelledError:
            self.task.cancel()
            await asyncio.wait([self.task])
            raise
        finally:
            shutdown.cancel()
        if not done:
            log.warning("polls_abandoned")
            _abandoned_workers.add(self.task)
            self.task.add_done_callback(_abandoned_workers.discard)
