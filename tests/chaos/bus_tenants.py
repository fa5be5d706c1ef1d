"""The workspaces of a storm of the bus: people who are told, an endpoint, a project, and a definition."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.bus.audit import AuditContext
from runlane.cli.platform import Platform
from runlane.core.crypto import Keyring
from runlane.db.connection import Connection, Pool
from runlane.events import Severity
from runlane.integrations import service as integration_service
from runlane.integrations.model import IntegrationKind
from runlane.integrations.service import NewIntegration
from runlane.integrations.transports.webhook_signing import generate_signing_key
from runlane.notifications import rules
from runlane.notifications.rules import NewRule
from runlane.projects import service as project_service
from runlane.projects.model import MembershipRule, RuleKind
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.service import save_definition
from runlane.workspaces import api_keys
from runlane.workspaces import service as workspace_service
from tests.support.bus.receivers import Received, Receiver, Reply, receiver

TENANTS: Final = 4
READERS: Final = ("ann", "ben")
PROJECT: Final = "storm"
LISTENS_TO: Final = ("target.*", "vulnerability.*")
"""What an endpoint asks for; that of the first workspace also for what happens to jobs."""

CURIOUS: Final = 0
"""The workspace that wants to know everything."""

NETWORKS: Final = "127.0.0.0/8"
"""Where endpoints may be, as a setting of the processes."""

_SCAN: Final = {
    "name": "storm",
    "on": [{"event": "project.assets.added", "projects": [PROJECT]}],
    "jobs": {"only": {"run": "noop"}},
}


@dataclass(frozen=True, slots=True)
class Tenant:
    """A workspace, and the domain below which its assets are, which is that of its project."""

    id: UUID
    integration_id: UUID
    domain: str
    listens_to: tuple[str, ...]


@dataclass
class Post:
    """What has reached the endpoints: how often each delivery came, by its id."""

    server: Receiver
    came: Counter[str] = field(default_factory=Counter)


@asynccontextmanager
async def open_post() -> AsyncIterator[Post]:
    """Receives until the end of the block; every delivery is accepted at once."""
    came: Counter[str] = Counter()

    def accept(received: Received) -> Reply:
        came[received.headers["webhook-id"]] += 1
        server.received.clear()
        return Reply(204)

    async with receiver(accept) as server:
        yield Post(server, came)


async def make_tenants(platform: Platform, pool: Pool, post: Post, *, has_runs: bool) -> list[Tenant]:
    """Makes them, people first: whoever is told of an event must not depend on when it came."""
    made = []
    for number in range(TENANTS):
        async with pool.acquire() as conn, conn.transaction():
            workspace_id = await workspace_service.create_workspace(conn, f"storm-{number}")
            await _add_people(conn, platform, workspace_id, number)
        async with pool.acquire() as conn, conn.transaction():
            made.append(await _furnish(conn, platform, post, workspace_id, number))
            if has_runs:
                await save_definition(conn, workspace_id, parse_definition(_SCAN), AuditContext())
    return made


async def _add_people(conn: Connection, platform: Platform, workspace_id: UUID, number: int) -> None:
    pepper = api_keys.check_pepper(platform.settings.key_pepper.get_secret_value())
    for name in READERS:
        wanted = api_keys.NewKey(name, workspace_id, [api_keys.Scope.NOTIFICATIONS_READ])
        await api_keys.create_key(conn, wanted, pepper)
    if number == CURIOUS:
        await rules.save_rule(conn, NewRule(workspace_id, "all", [], Severity.INFO), AuditContext())


async def _furnish(
    conn: Connection, platform: Platform, post: Post, workspace_id: UUID, number: int
) -> Tenant:
    domain = f"storm{number}.test"
    listens_to = (*LISTENS_TO, "job.*") if number == CURIOUS else LISTENS_TO
    wanted = NewIntegration(
        workspace_id,
        IntegrationKind.WEBHOOK,
        "storm",
        {"url": f"http://127.0.0.1:{post.server.port}/{number}"},
        events=listens_to,
        signing_key=generate_signing_key(),
    )
    keyring = Keyring.from_passphrases(platform.settings.secret_key_texts)
    connected = await integration_service.create_integration(conn, wanted, keyring, AuditContext())
    await project_service.create_project(
        conn, workspace_id, PROJECT, [MembershipRule(RuleKind.DOMAIN, domain)], AuditContext()
    )
    return Tenant(workspace_id, connected.id, domain, listens_to)
