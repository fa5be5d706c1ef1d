"""Endpoints of a workspace, and the parts that tell them, one at a time or all together."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import count
from uuid import UUID, uuid4

from temporalio.common import Priority
from temporalio.testing import ActivityEnvironment

from activities.deliveries import (
    MAX_CONCURRENT_INTEGRATIONS,
    DeliveryActivities,
    SenderResources,
    SendRequest,
)
from lanes.sinks.integrations import IntegrationsSink
from runlane.bus.audit import AuditContext
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.db.connection import Pool
from runlane.events import EVENT_CATALOG, BusEvent, Envelope, Severity, envelope
from runlane.events.payloads.base import FindingSeverity
from runlane.events.payloads.inventory import VulnerabilityDetected
from runlane.events.payloads.scanning import JobCancelled
from runlane.integrations import sender as integration_sender
from runlane.integrations import service as integration_service
from runlane.integrations.model import IntegrationKind
from runlane.integrations.secrets import IntegrationRef
from runlane.integrations.sender import DeliveryBatch
from runlane.integrations.service import NewIntegration
from runlane.integrations.transports.registry import build_transports
from runlane.integrations.transports.webhook_signing import generate_signing_key
from runlane.settings import Settings
from tests.support.bus.receivers import LOOPBACK, Received, Reply, sender

NOWHERE = "http://127.0.0.1:1/hook"


def answering(*statuses: int, **headers: str) -> Callable[[Received], Reply]:
    """Answers each request with the next status, and the last one from then on."""
    left = list(statuses)

    def respond(_request: Received) -> Reply:
        return Reply(left.pop(0) if len(left) > 1 else left[0], b"said so", headers)

    return respond


def cancelled(workspace_id: UUID, run_id: UUID | None = None, cause: str | None = None) -> Envelope:
    """An event that endpoints may ask for."""
    job_id = uuid4()
    payload = JobCancelled(
        job_id=job_id, run_id=run_id or uuid4(), step_id="ports", tool_id="portprobe", attempt=0, reason=None
    )
    return envelope(
        EVENT_CATALOG.job.cancelled,
        payload,
        workspace_id=workspace_id,
        subject=names.job_subject(job_id),
        cause=cause,
    )


def detected(workspace_id: UUID, run_id: UUID | None = None, severity: FindingSeverity = "high") -> Envelope:
    """A new finding."""
    finding_id = uuid4()
    payload = VulnerabilityDetected(
        vulnerability_id=finding_id, asset_id=uuid4(), check_id="git-exposed",
        severity=severity, url=None, run_id=run_id,
    )  # fmt: skip
    subject = names.vulnerability_subject(finding_id)
    return envelope(EVENT_CATALOG.vulnerability.detected, payload, workspace_id=workspace_id, subject=subject)


@dataclass(slots=True)
class DeliveryWorld:
    """What endpoints get, and what becomes of it."""

    pool: Pool
    workspace_id: UUID
    keyring: Keyring
    activities: DeliveryActivities
    numbers: "count[int]" = field(default_factory=lambda: count(1))

    async def connect(
        self,
        url: str,
        *,
        events: Sequence[str] = (),
        least: Severity = Severity.INFO,
        is_ordered: bool = False,
        workspace_id: UUID | None = None,
    ) -> UUID:
        """Connects a webhook; returns its id."""
        return await self._connect(
            NewIntegration(
                workspace_id or self.workspace_id, IntegrationKind.WEBHOOK, f"hook {uuid4()}", {"url": url},
                events=events, min_severity=least, is_ordered=is_ordered, signing_key=generate_signing_key(),
            )
        )  # fmt: skip

    async def connect_as(
        self, kind: IntegrationKind, config: Mapping[str, object], secrets: Mapping[str, str]
    ) -> UUID:
        """Connects an endpoint of any kind; returns its id."""
        return await self._connect(NewIntegration(self.workspace_id, kind, kind, config, secrets))

    async def _connect(self, wanted: NewIntegration) -> UUID:
        async with self.pool.acquire() as conn, conn.transaction():
            row = await integration_service.create_integration(conn, wanted, self.keyring, AuditContext())
        return row.id

    async def hear(self, *events: Envelope) -> None:
        """What the lane does in one turn."""
        now = datetime.now(UTC)
        async with self.pool.acquire() as conn, conn.transaction():
            heard = [BusEvent(event, next(self.numbers), now) for event in events]
            await IntegrationsSink().handle(conn, heard)

    async def deliver(self, integration_id: UUID, *, owner: UUID | None = None) -> int:
        """What the workflow has done in one turn, in the name of a workspace; answers how many attempts."""
        environment = ActivityEnvironment()
        priority = Priority(fairness_key=str(owner or self.workspace_id))
        environment.info = replace(environment.info, priority=priority)
        answer = await environment.run(self.activities.deliver, SendRequest(str(integration_id)))
        return int(answer.attempts)

    async def take(self, integration_id: UUID) -> DeliveryBatch:
        """What a sender has done that ends before it has sent anything."""
        async with self.pool.acquire() as conn, conn.transaction():
            load = await integration_sender.claim_deliveries(conn, integration_id, self.keyring)
        assert load is not None
        return load

    async def let_time_pass(self, integration_id: UUID) -> None:
        """Makes what waits due now, and ends what an endpoint is left alone for."""
        await self.pool.execute(
            """UPDATE deliveries SET due_at = clock_timestamp()
               WHERE integration_id = $1 AND state = 'pending'""",
            integration_id,
        )
        await self.pool.execute(
            "UPDATE integrations SET paused_until = NULL, held_until = NULL WHERE id = $1", integration_id
        )

    async def states(self, integration_id: UUID) -> list[str]:
        """`state/attempts/status` of the deliveries of an endpoint, in their order."""
        rows = await self.pool.fetch(
            """SELECT state || '/' || attempts || '/' || coalesce(status::text, '-') AS shown FROM deliveries
               WHERE integration_id = $1 ORDER BY sequence, id""",
            integration_id,
        )
        return [row["shown"] for row in rows]

    async def endpoint(self, integration_id: UUID) -> dict[str, object]:
        """The row of an endpoint."""
        row = await self.pool.fetchrow("SELECT * FROM integrations WHERE id = $1", integration_id)
        assert row is not None
        return dict(row)

    async def told(self, prefix: str = "integration.") -> list[str]:
        """Types of events that were published, in their order."""
        rows = await self.pool.fetch("SELECT type FROM outbox WHERE type LIKE $1 || '%' ORDER BY id", prefix)
        return [row["type"] for row in rows]

    def place(self, integration_id: UUID) -> IntegrationRef:
        """Whose it is."""
        return IntegrationRef(self.workspace_id, integration_id)


@asynccontextmanager
async def delivery_world(
    settings: Settings, pool: Pool, workspace_id: UUID, *, places: int = MAX_CONCURRENT_INTEGRATIONS
) -> AsyncIterator[DeliveryWorld]:
    """Deliveries to receivers on loopback, by a process with so many places."""
    keyring = Keyring.from_passphrases(settings.secret_key_texts)
    async with sender() as (client, _):
        outbound = SenderResources(client, build_transports(LOOPBACK), keyring, jitter=lambda: 0.5)
        yield DeliveryWorld(pool, workspace_id, keyring, DeliveryActivities(pool, outbound, places))
