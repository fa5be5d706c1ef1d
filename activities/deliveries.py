"""Sends what is due at one endpoint outside of the platform, and writes down how it went.

The network is used between two short transactions, never inside of one. What is sent comes from rows, so a
worker that dies leaves nothing but attempts without an answer, which are made again a minute later.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from traceback import extract_tb
from typing import Final
from uuid import UUID

import structlog
from httpx2 import AsyncClient
from temporalio import activity

from activities.failures import translate_errors
from activities.fair_semaphore import FairSemaphore
from activities.heartbeats import send_heartbeats
from runlane.core.crypto import Keyring
from runlane.core.errors import RunlaneError
from runlane.db.connection import Pool
from runlane.events import scrub_text
from runlane.integrations.deliveries import schedule_senders
from runlane.integrations.model import MAX_BREAKER_DELAY, DeliveryOutcome, IntegrationKind, classify_status
from runlane.integrations.sender import (
    ClaimedDelivery,
    DeliveryAttempt,
    DeliveryBatch,
    claim_deliveries,
    finalize_attempts,
)
from runlane.integrations.transports.formatting import sanitize_text
from runlane.integrations.transports.transport import (
    ATTEMPT_TIMEOUT_S,
    MAX_EXCERPT,
    DeliveryRejected,
    Endpoint,
    EndpointGone,
    OutboundMessage,
    Transport,
)

log = structlog.get_logger(__name__)

TIME_BUDGET_S: Final = 20.0
"""Nothing more is taken in a turn that has lasted this long."""

MAX_CONCURRENT_INTEGRATIONS: Final = 100
"""Endpoints that one process delivers to at once; nearly all of that time is waiting."""

MAX_ERROR: Final = 500

MAX_TICKET: Final = 500
"""Characters of what a ticket is called that are kept."""

MAX_FRAMES: Final = 5


@dataclass
class SendRequest:
    """To which endpoint."""

    integration_id: str


@dataclass
class SendSummary:
    """How many attempts were made."""

    attempts: int = 0


@dataclass(frozen=True, slots=True)
class SenderResources:
    """What sending needs, shared by all endpoints of a process."""

    client: AsyncClient
    transports: Mapping[IntegrationKind, Transport]
    keyring: Keyring
    jitter: Callable[[], float] = random.random


class DeliveryActivities:
    """Activities of endpoints; they have a queue of their own."""

    def __init__(
        self, pool: Pool, resources: SenderResources, concurrency: int = MAX_CONCURRENT_INTEGRATIONS
    ) -> None:
        self._pool = pool
        self._resources = resources
        self._semaphore = FairSemaphore(concurrency)

    @activity.defn
    async def deliver(self, request: SendRequest) -> SendSummary:
        """Delivers what is due until nothing is, or the turn has lasted long, and calls for the rest.

        Idempotent as far as a network allows: a second run takes what the first one has not. What the first
        one has taken and not settled is sent again under the same id.
        """
        integration_id, result = UUID(request.integration_id), SendSummary()
        clock = asyncio.get_running_loop().time
        owner = activity.info().priority.fairness_key or request.integration_id
        async with send_heartbeats(), translate_errors(), self._semaphore.acquire(owner):
            ends_at = clock() + TIME_BUDGET_S
            while clock() < ends_at and (batch := await self._claim(integration_id)):
                await self._send(batch)
                result.attempts += len(batch.deliveries)
            async with self._pool.acquire() as conn, conn.transaction():
                await schedule_senders(conn, [integration_id])
        return result

    async def _claim(self, integration_id: UUID) -> DeliveryBatch | None:
        async with self._pool.acquire() as conn, conn.transaction():
            return await claim_deliveries(conn, integration_id, self._resources.keyring)

    async def _send(self, batch: DeliveryBatch) -> None:
        attempts = await asyncio.gather(*(self._attempt(batch, delivery) for delivery in batch.deliveries))
        async with self._pool.acquire() as conn, conn.transaction():
            await finalize_attempts(conn, batch.ref, attempts)

    async def _attempt(self, batch: DeliveryBatch, delivery: ClaimedDelivery) -> DeliveryAttempt:
        """One attempt; whatever goes wrong is its outcome, and it is made again when that may help."""
        clock = asyncio.get_running_loop().time
        started = clock()

        def done(answer: DeliveryOutcome, error: str | None = None) -> DeliveryAttempt:
            duration_ms = round((clock() - started) * 1_000)
            said = _sanitize(error, MAX_ERROR) if error else None
            return DeliveryAttempt(delivery, answer, duration_ms, error=said, jitter=self._resources.jitter())

        endpoint = Endpoint(
            batch.kind, batch.config, batch.credentials.secrets, batch.credentials.signing_keys
        )
        message = OutboundMessage(
            delivery.event_id, delivery.type, delivery.body, delivery.sequence, delivery.events
        )
        if batch.secrets_error is not None:
            # only an operator can mend that: the endpoint is left alone meanwhile
            return replace(
                done(DeliveryOutcome.TROUBLED, batch.secrets_error),
                retry_after_s=MAX_BREAKER_DELAY.total_seconds(),
            )
        if delivery.is_lost:
            return done(
                DeliveryOutcome.LOST, f"of {delivery.losses} attempts nothing is known: their senders ended"
            )
        try:
            transport = self._resources.transports[batch.kind]
            async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                result = await transport.send(self._resources.client, endpoint, message, batch.at)
        except TimeoutError:
            return done(DeliveryOutcome.TROUBLED, f"no answer within {ATTEMPT_TIMEOUT_S:g} s")
        except EndpointGone as error:
            return replace(done(DeliveryOutcome.GONE, error.detail), excerpt=error.excerpt or None)
        except DeliveryRejected as error:
            return done(DeliveryOutcome.REFUSED, error.detail)
        except RunlaneError as error:
            return done(DeliveryOutcome.TROUBLED, error.detail)
        except Exception as error:  # noqa: BLE001
            # the outermost frame of an attempt: a bug of a transport must not keep an endpoint from the rest
            _log_bug(error, batch.kind, delivery)
            return done(DeliveryOutcome.TROUBLED, type(error).__name__)
        answer = classify_status(result.status)
        made = done(answer, None if answer is DeliveryOutcome.ACCEPTED else f"HTTP {result.status}")
        return replace(
            made,
            status=result.status,
            excerpt=scrub_text(result.excerpt)[:MAX_EXCERPT] or None,
            ticket=_sanitize(result.ticket_ref, MAX_TICKET) if result.ticket_ref else None,
            is_new_ticket=result.is_new_ticket,
            retry_after_s=result.retry_after_s,
        )


def _sanitize(text: str, limit: int) -> str:
    """What an endpoint had a part in, as a text that every row takes: it may hold what none does."""
    return sanitize_text(scrub_text(text), limit)


def _log_bug(error: Exception, kind: IntegrationKind, delivery: ClaimedDelivery) -> None:
    """Says where a transport broke; the error's text may hold an address, and that a credential."""
    frames = [f"{frame.filename}:{frame.lineno}" for frame in extract_tb(error.__traceback__)]
    log.error(
        "delivery_broke",
        delivery=str(delivery.delivery_id),
        kind=kind,
        error=type(error).__name__,
        at=frames[-MAX_FRAMES:],
    )
