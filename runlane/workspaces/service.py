"""Workspace (tenant) creation, lookup, policy and deletion."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from ipaddress import ip_network
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import ARRAY, Text, cast, select, true, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.payloads.administration import WorkspaceCreated, WorkspaceDeleted, WorkspaceUpdated
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.core.names import validate_resource_name
from runlane.db import commands, locks, query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import workspaces
from runlane.workspaces.api_keys import revoke_keys
from runlane.workspaces.issuers import MEMBER_QUOTA, revoke_workers


@dataclass(frozen=True, slots=True)
class WorkspacePolicy:
    """A workspace's capacity settings. In an update, None keeps the current value."""

    allow_shared: bool | None = None
    """Whether shared scan workers may claim its jobs."""
    shared_slot_share: float | None = None
    """The fraction of shared worker slots that it may hold while other workspaces wait."""
    max_open_runs: int | None = None
    """How many scans may be open at once."""
    max_open_workflows: int | None = None
    """How many runs may be open at once, without counting children."""


@dataclass(frozen=True, slots=True)
class WorkspaceRow:
    id: UUID
    name: str
    allowed_networks: list[str]
    authorities: str
    allow_shared: bool
    shared_slot_share: float | None
    max_open_runs: int | None
    max_open_workflows: int
    requires_second_factor: bool
    deleted_at: datetime | None
    purged_at: datetime | None


_ALLOW_NETWORKS: Final = """
UPDATE workspaces
SET allowed_networks = (SELECT array_agg(DISTINCT n) FROM unnest(allowed_networks || $2::text[]::cidr[]) n)
WHERE id = $1 AND NOT allowed_networks @> $2::text[]::cidr[]
RETURNING name
"""

_DISALLOW_NETWORK: Final = """
UPDATE workspaces SET allowed_networks = array_remove(allowed_networks, $2::text::cidr)
WHERE id = $1 AND $2::text::cidr = ANY (allowed_networks)
RETURNING name
"""


async def create_workspace(conn: Connection, name: str, networks: Sequence[str] = ()) -> UUID:
    """Create a workspace that may scan public addresses and the CIDRs in `networks`.

    Raises:
        Invalid: A bad name (`workspace.name`, `name.ambiguous`) or CIDR (`workspace.network`).
        Conflict: `workspace.duplicate`.
    """
    if not 1 <= len(name) <= 200 or not name.isprintable():
        detail = f"Invalid workspace name {name[:64]!r}. Use 1 to 200 printable characters."
        raise Invalid(detail, code="workspace.name", fields={"name": detail})
    validate_resource_name(name)
    cidrs = [_parse_cidr(network) for network in networks]
    # Names have no unique index, so the lock is what prevents duplicates.
    await locks.lock(conn, f"workspace/{name}")
    if await query.exists(conn, workspaces, workspaces.c.name == name, workspaces.c.deleted_at.is_(None)):
        raise Conflict(f"Workspace '{name}' already exists. Choose another name.", code="workspace.duplicate")
    statement = insert(workspaces).values(name=name, allowed_networks=cidrs).returning(workspaces.c.id)
    workspace_id: UUID = await query.fetch_value(conn, statement)
    payload = WorkspaceCreated(workspace_id=workspace_id, name=name)
    subject = names.workspace_subject(workspace_id)
    event = envelope(EVENT_CATALOG.workspace.created, payload, workspace_id=workspace_id, subject=subject)
    await outbox.insert(conn, [event])
    return workspace_id


async def find_workspace(conn: Connection, name_or_id: str) -> UUID:
    """Return a workspace's id, or raise `workspace.not_found`."""
    try:
        matches = workspaces.c.id == UUID(name_or_id)
    except ValueError:
        matches = workspaces.c.name == name_or_id
    statement = select(workspaces.c.id).where(matches, workspaces.c.deleted_at.is_(None))
    found: UUID | None = await query.fetch_value(conn, statement.order_by(workspaces.c.id).limit(1))
    return require_found(found, "workspace", name_or_id, "Create it with `runlane admin workspace create`.")


async def list_workspaces(
    conn: Connection, workspace_id: UUID | None = None, *, deleted: bool = False
) -> list[WorkspaceRow]:
    """Return the existing or the `deleted` workspaces sorted by name, or only the one with `workspace_id`."""
    networks = cast(workspaces.c.allowed_networks, ARRAY(Text))
    statement = select(*query.columns(workspaces, WorkspaceRow, allowed_networks=networks))
    statement = statement.where(workspaces.c.deleted_at.is_not(None) == deleted).order_by(workspaces.c.name)
    if workspace_id is not None:
        statement = statement.where(workspaces.c.id == workspace_id)
    return await query.fetch_all(conn, statement, WorkspaceRow)


async def delete_workspace(conn: Connection, workspace_id: UUID, audit: AuditContext) -> WorkspaceRow:
    """End all access to a workspace and free its name, or raise `workspace.not_found`.

    The `frequent` sweep then stops its work and removes its data; see `runlane.maintenance.purge`.
    """
    await MEMBER_QUOTA.lock(conn, workspace_id)
    mark = update(workspaces).filter_by(id=workspace_id, deleted_at=None).returning(workspaces.c.name)
    found = await query.fetch_value(conn, mark.values(deleted_at=query.clock_timestamp()))
    name = require_found(found, "workspace", workspace_id, "See `runlane admin workspace list`.")
    await revoke_keys(conn, workspace_id, true(), audit)
    await revoke_workers(conn, workspace_id, true(), audit)
    event = envelope(
        EVENT_CATALOG.workspace.deleted,
        WorkspaceDeleted(
            workspace_id=workspace_id, name=name, deleted_by=audit.name, reason=audit.clean_reason
        ),
        workspace_id=workspace_id,
        subject=names.workspace_subject(workspace_id),
        actor=audit.actor,
    )
    await outbox.insert(conn, [event])
    (row,) = await list_workspaces(conn, workspace_id, deleted=True)
    return row


async def disallow_networks(
    conn: Connection, workspace_id: UUID, networks: Sequence[str], actor: Actor | None = None
) -> None:
    """Remove CIDRs from those that a workspace may scan. Jobs that are already running are not affected.

    Raises:
        Invalid: A CIDR is malformed or is not in the workspace's list (`workspace.network`).
    """
    for cidr in dict.fromkeys(map(_parse_cidr, networks)):
        name = await conn.fetchval(_DISALLOW_NETWORK, workspace_id, cidr)
        if name is None:
            detail = f"{cidr} is not one of the allowed networks. See `runlane admin workspace list`."
            raise Invalid(detail, code="workspace.network")
        await _emit_updated(conn, workspace_id, name, ["allowed_networks"], actor)


async def allow_networks(
    conn: Connection, workspace_id: UUID, networks: Sequence[str], actor: Actor | None = None
) -> None:
    """Add CIDRs to those that a workspace may scan. Idempotent; raises `workspace.network` for a bad CIDR."""
    name = await conn.fetchval(_ALLOW_NETWORKS, workspace_id, [_parse_cidr(network) for network in networks])
    if name is not None:
        await _emit_updated(conn, workspace_id, name, ["allowed_networks"], actor)


async def set_authorities(conn: Connection, workspace_id: UUID, pem: str) -> None:
    """Replace the private certificate authorities that a workspace's scans trust. `pem` must be valid."""
    changed = update(workspaces).where(workspaces.c.id == workspace_id, workspaces.c.authorities != pem)
    if name := await query.fetch_value(conn, changed.values(authorities=pem).returning(workspaces.c.name)):
        await _emit_updated(conn, workspace_id, name, ["authorities"])


async def update_policy(conn: Connection, workspace_id: UUID, policy: WorkspacePolicy) -> WorkspacePolicy:
    """Change a workspace's capacity settings, such as its limit on concurrent runs, and return them all.

    Fields of `policy` that are None stay unchanged. Work that is already running is not interrupted.

    Raises:
        Invalid: A value is out of range (`workspace.share`, `workspace.open_runs`).
    """
    share = policy.shared_slot_share
    if share is not None and not 0 < share <= 1:
        raise Invalid(
            "The fraction of shared worker capacity that a workspace may use must be above 0 and at most 1, "
            f"not {share}.",
            code="workspace.share",
        )
    for limit in (policy.max_open_runs, policy.max_open_workflows):
        if limit is not None and limit < 1:
            raise Invalid(
                f"The maximum number of concurrent runs must be at least 1, not {limit}.",
                code="workspace.open_runs",
            )
    fields = asdict(policy)
    statement = (
        update(workspaces)
        .where(workspaces.c.id == workspace_id)
        .values({name: workspaces.c[name] if value is None else value for name, value in fields.items()})
        .returning(workspaces, *(query.old(workspaces.c[name]).label(f"old_{name}") for name in fields))
    )
    (row,) = await query.fetch_records(conn, statement)
    if policy.allow_shared is not None:
        await commands.nudge_scans(conn, workspace_id)
    if changes := [name for name in fields if row[name] != row[f"old_{name}"]]:
        await _emit_updated(conn, workspace_id, row["name"], changes)
    return query.to_row(row, WorkspacePolicy)


async def _emit_updated(
    conn: Connection, workspace_id: UUID, name: str, changes: Sequence[str], actor: Actor | None = None
) -> None:
    updated = envelope(
        EVENT_CATALOG.workspace.updated,
        WorkspaceUpdated(workspace_id=workspace_id, name=name, changes=tuple(changes)),
        workspace_id=workspace_id,
        subject=names.workspace_subject(workspace_id),
        ordinal=str(uuid4()),
        actor=actor,
    )
    await outbox.insert(conn, [updated])


def _parse_cidr(text: str) -> str:
    try:
        return str(ip_network(text))
    except ValueError as error:
        detail = f"{text[:64]!r} is not a network. Use a CIDR without host bits, such as 10.0.0.0/8."
        raise Invalid(detail, code="workspace.network") from error
