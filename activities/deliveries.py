"""The activity that sends pending deliveries to an integration.

It claims messages in one transaction, sends them, and records the outcomes in a second transaction. If the
process dies in between, the claim expires and the messages are sent again.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from traceback import extract_tb
from typing import Any, Final
from uuid import UUID

import structlog
from httpx2 import AsyncClient
from prometheus_client import Histogram
from temporalio import activity

from activities.failures import translate_errors
from activities.heartbeats import send_heartbeats
from runlane.alerts.integrations.deliveries import release_sender
from runlane.alerts.integrations.due_watcher import DueWatcher
from runlane.alerts.integrations.model import (
    MAX_BREAKER_DELAY,
    DeliveryOutcome,
    IntegrationKind,
    classify_status,
)
from runlane.alerts.integrations.sender import (
    ClaimedDelivery,
    DeliveryAttempt,
    DeliveryBatch,
    claim_deliveries,
    finalize_attempts,
)
from runlane.alerts.integrations.transports.http_requests import attempt_timeout
from runlane.alerts.integrations.transports.transport import MAX_EXCERPT, EndpointGone, Transport
from runlane.alerts.messages.model import sanitize_text
from runlane.bridge.bus import outbox
from runlane.clients.egress_policy import DeliveryRejected
from runlane.core import tracing
from runlane.core.crypto import Keyring
from runlane.core.errors import RunlaneError
from runlane.core.fair_semaphore import FairSemaphore
from runlane.core.redaction.scrub import scrub_text
from runlane.db.connection import Connection, Pool
from runlane.telemetry.metrics import LATENCY_BUCKETS_S

log = structlog.get_logger(__name__)

TIME_BUDGET_S: Final = 20.0
"""The activity claims no more deliveries after running for this long."""

MAX_CONCURRENT_INTEGRATIONS: Final = 100
"""Integrations that one process sends to at once. High, because senders mostly wait for the network."""

MAX_ERROR_LENGTH: Final = 500
MAX_LOGGED_FRAMES: Final = 5

_ATTEMPT_SECONDS: Final = Histogram(
    "runlane_delivery_duration_seconds",
    "Duration of delivery attempts.",
    ["kind", "outcome"],
    buckets=LATENCY_BUCKETS_S,
)


@dataclass
class SendRequest:
    integration_id: str


@dataclass
class SendSummary:
    attempts: int = 0


@dataclass(frozen=True, slots=True)
class SenderResources:
    """The HTTP client, transports and encryption keys that a process uses to send to integrations."""

    client: AsyncClient
    transports: Mapping[IntegrationKind, Transport]
    keyring: Keyring
    jitter: Callable[[], float] = random.random
    browser_url: str = ""


class DeliveryActivities:
    """The activities that send deliveries to integrations. They have their own task queue."""

    def __init__(
        self,
        pool: Pool,
        resources: SenderResources,
        concurrency: int = MAX_CONCURRENT_INTEGRATIONS,
        watcher: DueWatcher | None = None,
    ) -> None:
        self._pool = pool
        self._resources = resources
        self._watcher = watcher
        self._semaphore = FairSemaphore(concurrency)
        self._connections = FairSemaphore(pool.get_max_size())

    @activity.defn
    async def deliver(self, request: SendRequest) -> SendSummary:
        """Send an integration's due messages, until none remain or `TIME_BUDGET_S` seconds have passed.

        If any messages remain unsent, a later workflow is scheduled to send them.

        Delivery is at least once. If the process crashes before it records a send, the message is sent again
        with the same event id.
        """
        integration_id, result = UUID(request.integration_id), SendSummary()
        clock = asyncio.get_running_loop().time
        owner = activity.info().priority.fairness_key or request.integration_id
        ends_at, has_more = math.inf, True
        async with send_heartbeats(), translate_errors():
            while has_more:
                async with self._semaphore.acquire(owner):
                    ends_at = min(ends_at, clock() + TIME_BUDGET_S)
                    attempts = await self._send_due(owner, integration_id, ends_at)
                result.attempts += attempts
                watcher = self._watcher if attempts > 0 and clock() < ends_at else None
                has_more = watcher is not None and await watcher.wait(integration_id)
            async with self._transaction(owner) as conn:
                await release_sender(conn, integration_id)
        return result

    @asynccontextmanager
    async def _transaction(self, owner: str) -> AsyncIterator[Connection]:
        # The pool alone would make a workspace's only sender wait behind every sender of another workspace.
        async with self._connections.acquire(owner), self._pool.acquire() as conn, conn.transaction():
            yield conn

    async def _send_due(self, owner: str, integration_id: UUID, ends_at: float) -> int:
        clock, attempts = asyncio.get_running_loop().time, 0
        while clock() < ends_at:
            async with self._transaction(owner) as conn:
                batch = await claim_deliveries(
                    conn, integration_id, self._resources.keyring, self._resources.browser_url
                )
            if batch is None:
                break
            await self._send(owner, batch)
            attempts += len(batch.deliveries)
        return attempts

    async def _send(self, owner: str, batch: DeliveryBatch) -> None:
        parents: dict[int, str] = {}
        if tracing.is_enabled():
            async with self._transaction(owner) as conn:
                sequences = [delivery.sequence for delivery in batch.deliveries]
                parents = await outbox.get_traceparents(conn, batch.ref.workspace_id, sequences)
        attempts = await asyncio.gather(
            *(self._attempt_in_trace(batch, each, parents.get(each.sequence)) for each in batch.deliveries)
        )
        async with self._transaction(owner) as conn:
            await finalize_attempts(conn, batch.ref, attempts)

    async def _attempt_in_trace(
        self, batch: DeliveryBatch, delivery: ClaimedDelivery, traceparent: str | None
    ) -> DeliveryAttempt:
        """Try once to send an event to an integration, and add a span for it to the event's trace."""
        attributes: tracing.Attributes = {
            "runlane.integration_id": str(batch.ref.integration_id),
            "runlane.event_id": str(delivery.event_id),
            "runlane.event_type": delivery.type,
            "runlane.attempt": delivery.attempt,
        }
        with (
            tracing.resume_trace(traceparent),
            tracing.start_span(f"deliver {batch.endpoint.kind}", "client", attributes) as span,
        ):
            attempt = await self._attempt(batch, delivery)
            if span is not None and attempt.outcome is not DeliveryOutcome.ACCEPTED:
                tracing.mark_failed(span, attempt.outcome.value)
        _ATTEMPT_SECONDS.labels(batch.endpoint.kind, attempt.outcome).observe(attempt.duration_ms / 1_000)
        return attempt

    async def _attempt(self, batch: DeliveryBatch, delivery: ClaimedDelivery) -> DeliveryAttempt:
        """Try once to send a delivery to an integration. Return the outcome and duration, even on failure."""
        clock = asyncio.get_running_loop().time
        started = clock()

        def finish(outcome: DeliveryOutcome, error: str | None, **details: Any) -> DeliveryAttempt:
            duration_ms = round((clock() - started) * 1_000)
            error, jitter = _sanitize(error, MAX_ERROR_LENGTH), self._resources.jitter()
            return DeliveryAttempt(delivery, outcome, duration_ms, error=error, jitter=jitter, **details)

        if batch.secrets_error is not None:
            # Only an operator can fix this, so pause the integration in the meantime.
            pause_s = MAX_BREAKER_DELAY.total_seconds()
            return finish(DeliveryOutcome.TRANSIENT_FAILURE, batch.secrets_error, retry_after_s=pause_s)
        if delivery.is_lost:
            return finish(
                DeliveryOutcome.LOST,
                f"The delivery was given up because the sending process stopped during {delivery.losses} "
                "attempts.",
            )
        try:
            transport = self._resources.transports[batch.endpoint.kind]
            async with attempt_timeout():
                result = await transport.send(self._resources.client, batch.endpoint, delivery, batch.at)
        except EndpointGone as error:
            return finish(DeliveryOutcome.GONE, error.detail, excerpt=error.excerpt or None)
        except DeliveryRejected as error:
            return finish(DeliveryOutcome.REFUSED, error.detail)
        except RunlaneError as error:
            return finish(DeliveryOutcome.TRANSIENT_FAILURE, error.detail)
        except Exception as error:  # noqa: BLE001  # a transport bug must not block the other deliveries
            _log_crash(error, batch.endpoint.kind, delivery)
            return finish(DeliveryOutcome.TRANSIENT_FAILURE, type(error).__name__)
        outcome = classify_status(result.status)
        return finish(
            outcome,
            result.error or (None if outcome is DeliveryOutcome.ACCEPTED else f"HTTP {result.status}"),
            status=result.status,
            excerpt=scrub_text(result.excerpt)[:MAX_EXCERPT] or None,
            ticket=result.ticket,
            is_new_ticket=result.is_new_ticket,
            retry_after_s=result.retry_after_s,
        )


def _sanitize(text: str | None, limit: int) -> str | None:
    """Make text from a remote endpoint safe to store by removing credentials and NUL characters."""
    return sanitize_text(scrub_text(text), limit) if text else None


def _log_crash(error: Exception, kind: IntegrationKind, delivery: ClaimedDelivery) -> None:
    """Log the type and location of an unexpected exception that was raised while sending a message.

    The exception's text is left out, because it may contain a credential.
    """
    frames = [f"{frame.filename}:{frame.lineno}" for frame in extract_tb(error.__traceback__)]
    log.error(
        "transport_crashed",
        delivery=str(delivery.delivery_id),
        kind=kind,
        error=type(error).__name__,
        at=frames[-MAX_LOGGED_FRAMES:],
    )
