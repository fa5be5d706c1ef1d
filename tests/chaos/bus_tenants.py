"""Workspaces for a bus chaos run, each with recipients, a webhook, a project and a definition."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.alerts.integrations import service as integration_service
from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.service import NewIntegration
from runlane.alerts.integrations.transports.webhook_signing import generate_signing_key
from runlane.alerts.notifications import rules
from runlane.alerts.notifications.model import RoutingRule
from runlane.bridge.bus.audit import AuditContext
from runlane.cli.platform import Platform
from runlane.core.crypto import Keyring
from runlane.db.connection import Connection, Pool
from runlane.inventory.projects import service as project_service
from runlane.inventory.projects.model import MembershipRule, RuleKind
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.service import save_definition
from runlane.workspaces import api_keys
from runlane.workspaces import service as workspace_service
from runlane_sdk import EventFilter
from tests.support.bus.receivers import Received, Receiver, Reply, receiver

TENANTS: Final = 4
RECIPIENTS: Final = ("ann", "ben")
PROJECT: Final = "chaos"
LISTENS_TO: Final = ("target.*", "vulnerability.*")
"""The event types that every webhook subscribes to."""

VERBOSE_TENANT: Final = 0
"""The index of the workspace that also subscribes to job events and all notifications."""

NETWORKS: Final = "127.0.0.0/8"
"""The networks that webhooks may be sent to."""

_SCAN: Final = {
    "name": "chaos",
    "on": [{"types": ["project.assets.added"], "scope": {"projects": [PROJECT]}}],
    "jobs": {"only": {"run": "noop"}},
}


@dataclass(frozen=True, slots=True)
class Tenant:
    """A workspace whose project contains all assets under `domain`."""

    id: UUID
    integration_id: UUID
    domain: str
    listens_to: tuple[str, ...]


@dataclass
class WebhookLog:
    """A webhook receiver that counts deliveries by id."""

    server: Receiver
    arrived: Counter[str] = field(default_factory=Counter)


@asynccontextmanager
async def open_webhook_log() -> AsyncIterator[WebhookLog]:
    """Run a receiver that accepts every delivery."""
    arrived: Counter[str] = Counter()

    def accept(received: Received) -> Reply:
        arrived[received.headers["webhook-id"]] += 1
        server.received.clear()
        return Reply(204)

    async with receiver(accept) as server:
        yield WebhookLog(server, arrived)


async def make_tenants(
    platform: Platform, pool: Pool, webhooks: WebhookLog, *, has_runs: bool
) -> list[Tenant]:
    """Create the workspaces. Recipients come first, so that all events have the same audience."""
    tenants = []
    for number in range(TENANTS):
        async with pool.acquire() as conn, conn.transaction():
            workspace_id = await workspace_service.create_workspace(conn, f"chaos-{number}")
            await _add_recipients(conn, platform, workspace_id, number)
        async with pool.acquire() as conn, conn.transaction():
            tenants.append(await _populate(conn, platform, webhooks, workspace_id, number))
            if has_runs:
                await save_definition(
                    conn, workspace_id, parse_definition(_SCAN), AuditContext(may_read_events=True)
                )
    return tenants


async def _add_recipients(conn: Connection, platform: Platform, workspace_id: UUID, number: int) -> None:
    pepper = api_keys.check_pepper(platform.settings.key_pepper.get_secret_value())
    for name in RECIPIENTS:
        request = api_keys.NewKey(name, workspace_id, [api_keys.Permission.NOTIFICATIONS_READ])
        await api_keys.create_key(conn, request, pepper)
    if number == VERBOSE_TENANT:
        await rules.save_rule(conn, workspace_id, RoutingRule("all", EventFilter()), AuditContext())


async def _populate(
    conn: Connection, platform: Platform, webhooks: WebhookLog, workspace_id: UUID, number: int
) -> Tenant:
    domain = f"chaos{number}.test"
    listens_to = (*LISTENS_TO, "job.cancelled", "job.failed") if number == VERBOSE_TENANT else LISTENS_TO
    request = NewIntegration(
        workspace_id,
        IntegrationKind.WEBHOOK,
        "chaos",
        {"url": f"http://127.0.0.1:{webhooks.server.port}/{number}"},
        filter=EventFilter(types=listens_to),
        signing_key=generate_signing_key(),
    )
    keyring = Keyring.from_passphrases(platform.settings.secret_key_texts)
    integration = await integration_service.create_integration(conn, request, keyring, AuditContext())
    await project_service.create_project(
        conn, workspace_id, PROJECT, [MembershipRule(RuleKind.DOMAIN, domain)], AuditContext()
    )
    return Tenant(workspace_id, integration.id, domain, listens_to)
