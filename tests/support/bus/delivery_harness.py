"""A harness that drives integration deliveries step by step, without a running lane or workflow."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import count
from typing import Any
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
from runlane.alerts.integrations import sender as integration_sender
from runlane.alerts.integrations import service as integration_service
from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.integrations.sender import DeliveryBatch
from runlane.alerts.integrations.service import NewIntegration
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.alerts.integrations.transports.webhook_signing import generate_signing_key
from runlane.alerts.messages.model import EventSummary
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, LEAVES, BusEvent, Envelope, envelope
from runlane.bridge.events.payloads.base import FindingSeverity
from runlane.bridge.events.payloads.inventory import VulnerabilityDetected
from runlane.bridge.events.payloads.scanning import JobCancelled
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane_sdk.event_filter import EventFilter, MinSeverity
from tests.support.bus.receivers import LOOPBACK, Received, Reply, sender

BROWSER_URL = "https://runlane.test"
UNREACHABLE_URL = "http://127.0.0.1:1/hook"


def respond_with(*statuses: int, **headers: str) -> Callable[[Received], Reply]:
    """Build a handler that returns the statuses in order and then repeats the last one."""
    left = list(statuses)

    def respond(_request: Received) -> Reply:
        return Reply(left.pop(0) if len(left) > 1 else left[0], b"response body", headers)

    return respond


def cancelled(workspace_id: UUID, run_id: UUID | None = None, cause: str | None = None) -> Envelope:
    """Build a deliverable `job.cancelled` event."""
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
    """Build a `vulnerability.detected` event for a new finding."""
    finding_id = uuid4()
    payload = VulnerabilityDetected(
        vulnerability_id=finding_id, asset_id=uuid4(), check_id="git-exposed",
        severity=severity, url=None, run_id=run_id,
    )  # fmt: skip
    subject = names.vulnerability_subject(finding_id)
    return envelope(EVENT_CATALOG.vulnerability.detected, payload, workspace_id=workspace_id, subject=subject)


def build_event(workspace_id: UUID, event_type: str, ids: Mapping[str, str]) -> EventSummary:
    """Fill an event type's payload, with the ids of existing rows where possible. A finding is a new one."""

    def example(name: str, schema: dict[str, Any]) -> object:
        schema = schema.get("anyOf", [schema])[0]
        if schema.get("format") == "uuid":
            return ids.get(name, str(uuid4()))
        if "items" in schema:
            return [example(name, schema["items"])]
        return 7 if schema.get("type") == "integer" else schema.get("enum", [f"some-{name}"])[-1]

    fields, kind = LEAVES[event_type].payload.model_json_schema()["properties"], event_type.partition(".")[0]
    data = {name: example(name, schema) for name, schema in fields.items() if name != "previous_severity"}
    return EventSummary(workspace_id, event_type, f"{kind}/{ids.get(f'{kind}_id', uuid4())}", data)


@dataclass(slots=True)
class DeliveryHarness:
    """A workspace's integrations, with methods for each stage of a delivery."""

    pool: Pool
    workspace_id: UUID
    keyring: Keyring
    activities: DeliveryActivities
    numbers: count[int] = field(default_factory=lambda: count(1))

    async def add_webhook(
        self,
        url: str,
        *,
        events: Sequence[str] = (),
        min_severity: MinSeverity | None = None,
        is_ordered: bool = False,
        workspace_id: UUID | None = None,
    ) -> UUID:
        """Create a webhook and return its id."""
        return await self._create(
            NewIntegration(
                workspace_id or self.workspace_id,
                IntegrationKind.WEBHOOK,
                f"hook {uuid4()}",
                {"url": url},
                filter=EventFilter(types=tuple(events), min_severity=min_severity),
                is_ordered=is_ordered,
                signing_key=generate_signing_key(),
            )
        )

    async def add_chat(self, url: str) -> UUID:
        """Create a Slack integration and return its id."""
        name = f"chat {uuid4()}"
        return await self._create(
            NewIntegration(self.workspace_id, IntegrationKind.SLACK, name, {}, {"url": url})
        )

    async def add_integration(
        self, kind: IntegrationKind, config: Mapping[str, object], secrets: Mapping[str, str]
    ) -> UUID:
        """Create an integration of any kind and return its id."""
        return await self._create(NewIntegration(self.workspace_id, kind, kind, config, secrets))

    async def _create(self, request: NewIntegration) -> UUID:
        async with self.pool.acquire() as conn, conn.transaction():
            row = await integration_service.create_integration(conn, request, self.keyring, AuditContext())
        return row.id

    async def enqueue(self, *events: Envelope) -> None:
        """Pass one batch of events to the integrations sink."""
        now = datetime.now(UTC)
        async with self.pool.acquire() as conn, conn.transaction():
            batch = [BusEvent(event, next(self.numbers), now) for event in events]
            await IntegrationsSink().handle(conn, batch)

    async def deliver(self, integration_id: UUID, *, owner: UUID | None = None) -> int:
        """Run the delivery activity with `owner` as its fairness key, and return the number of attempts."""
        environment = ActivityEnvironment()
        priority = Priority(fairness_key=str(owner or self.workspace_id))
        environment.info = replace(environment.info, priority=priority)
        result = await environment.run(self.activities.deliver, SendRequest(str(integration_id)))
        return int(result.attempts)

    async def claim(self, integration_id: UUID) -> DeliveryBatch:
        """Claim deliveries without sending them, like a sender that then crashes."""
        async with self.pool.acquire() as conn, conn.transaction():
            batch = await integration_sender.claim_deliveries(conn, integration_id, self.keyring)
        assert batch is not None
        return batch

    async def make_due(self, integration_id: UUID) -> None:
        """Make pending deliveries due and end the integration's pauses."""
        await self.pool.execute(
            """UPDATE deliveries SET due_at = clock_timestamp()
               WHERE integration_id = $1 AND state = 'pending'""",
            integration_id,
        )
        await self.pool.execute(
            "UPDATE integrations SET paused_until = NULL, held_until = NULL WHERE id = $1", integration_id
        )

    async def states(self, integration_id: UUID) -> list[str]:
        """Return `state/attempts/status` for each of an integration's deliveries, in order."""
        rows = await self.pool.fetch(
            """SELECT state || '/' || attempts || '/' || coalesce(status::text, '-') AS shown FROM deliveries
               WHERE integration_id = $1 ORDER BY sequence, id""",
            integration_id,
        )
        return [row["shown"] for row in rows]

    async def get_integration(self, integration_id: UUID) -> dict[str, object]:
        row = await self.pool.fetchrow("SELECT * FROM integrations WHERE id = $1", integration_id)
        assert row is not None
        return dict(row)

    async def list_events(self, prefix: str = "integration.") -> list[str]:
        """Return the types of matching outbox events, in order."""
        rows = await self.pool.fetch("SELECT type FROM outbox WHERE type LIKE $1 || '%' ORDER BY id", prefix)
        return [row["type"] for row in rows]

    def ref(self, integration_id: UUID) -> IntegrationRef:
        return IntegrationRef(self.workspace_id, integration_id)


@asynccontextmanager
async def open_delivery_harness(
    settings: Settings, pool: Pool, workspace_id: UUID, *, concurrency: int = MAX_CONCURRENT_INTEGRATIONS
) -> AsyncIterator[DeliveryHarness]:
    """Open a harness that can deliver to loopback receivers."""
    keyring = Keyring.from_passphrases(settings.secret_key_texts)
    async with sender() as (client, _):
        outbound = SenderResources(client, build_transports(LOOPBACK), keyring, lambda: 0.5, BROWSER_URL)
        yield DeliveryHarness(pool, workspace_id, keyring, DeliveryActivities(pool, outbound, concurrency))
