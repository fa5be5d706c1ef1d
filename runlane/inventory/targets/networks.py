"""Internal networks: address ranges that only the scan workers assigned to the network can scan.

Two networks may have the same CIDRs, because different sites reuse private ranges. Code that adds a reference
to a network first locks it (FOR KEY SHARE), so it cannot be deleted until that transaction ends. Functions
that take a network's id or name raise `network.not_found` if it does not exist.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Text, and_, cast, delete, or_, select, update
from sqlalchemy.dialects.postgresql import ARRAY, insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.core.names import validate_resource_name
from runlane.core.read_models import described, internal, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.query import Condition
from runlane.db.tables import api_keys, targets, workers, workspaces
from runlane.db.tables import internal_networks as networks
from runlane.scanning.tools.targets import parse_cidrs
from runlane.workspaces.api_keys import IS_ACTIVE_KEY

QUOTA: Final = Quota("network", networks, 200)

ORDERS: Final[Orders] = {"created_at": (networks.c.id,), "name": (networks.c.name, networks.c.id)}


@dataclass(frozen=True, slots=True)
class NetworkUpdate:
    """Changes to an internal network. A field that is None is left unchanged.

    The update is rejected unless `version` is the network's current version.
    """

    version: int
    name: str | None = None
    cidrs: Sequence[str] | None = None


@read_model
class Network:
    """An internal network: a named set of address ranges (CIDRs) with its own scan workers."""

    id: UUID
    workspace_id: UUID = internal()
    name: str
    cidrs: list[str]
    version: int = described("Increases with every change. Also returned as the `ETag`.")
    created_by: str | None
    created_at: datetime


@dataclass(frozen=True, slots=True)
class AddressSpace:
    """The IP address ranges (CIDRs) in which a scan target may be created.

    If `network_id` is set, only `cidrs`, the ranges of that internal network, are allowed. If it is None, all
    public addresses are allowed, and `cidrs` lists the non-public ranges that the workspace may also scan.
    """

    network_id: UUID | None
    cidrs: Sequence[str]

    @property
    def is_bound(self) -> bool:
        """Whether this is an internal network, in which only addresses within `cidrs` may be scanned."""
        return self.network_id is not None


_COLUMNS: Final = query.columns(networks, Network, cidrs=cast(networks.c.cidrs, ARRAY(Text)))
_NOT_FOUND_HINT: Final = "List networks with `runlane target network list`."

_TARGETS_OUTSIDE: Final = """
SELECT value FROM targets
WHERE network_id = $2 AND workspace_id = $1 AND deleted_at IS NULL AND kind IN ('ip', 'cidr')
  AND NOT EXISTS (SELECT FROM unnest($3::text[]) c (cidr) WHERE value::inet <<= c.cidr::inet)
LIMIT 5
"""

# Each branch has its own limit, so that one kind of reference does not hide the others.
_REFERENCES: Final = """
(SELECT 'target ' || value AS name FROM targets
 WHERE network_id = $2 AND workspace_id = $1 AND deleted_at IS NULL LIMIT 2)
UNION ALL
(SELECT 'worker ' || name FROM workers
 WHERE network_id = $2 AND workspace_id = $1 AND deleted_at IS NULL LIMIT 2)
UNION ALL
(SELECT 'key ' || name FROM api_keys
 WHERE network_id = $2 AND workspace_id = $1 AND revoked_at IS NULL
   AND (expires_at IS NULL OR expires_at > clock_timestamp()) LIMIT 2)
UNION ALL
(SELECT 'source ' || name FROM sources WHERE network_id = $2 AND workspace_id = $1 LIMIT 2)
UNION ALL
(SELECT 'rate ' || id FROM rates WHERE network_id = $2 AND workspace_id = $1)
UNION ALL
(SELECT 'exclusion ' || id FROM exclusions WHERE network_id = $2 AND workspace_id = $1 LIMIT 2)
UNION ALL
(SELECT 'declaration ' || id FROM declarations WHERE network_id = $2 AND workspace_id = $1 LIMIT 2)
UNION ALL
(SELECT 'blackout window ' || id FROM blackout_windows WHERE network_id = $2 AND workspace_id = $1 LIMIT 2)
"""


async def create_network(
    conn: Connection, workspace_id: UUID, name: str, cidrs: Sequence[str], audit: AuditContext
) -> Network:
    """Create a network.

    Raises:
        Invalid: `name.ambiguous` if the name looks like an ID; `network.cidr` if a CIDR is invalid;
            `network.cidrs` if there are none or too many; `network.overlap` if two of them overlap.
        Conflict: `network.duplicate`, `network.too_many`.
    """
    validate_resource_name(name)
    cidrs = parse_cidrs(cidrs)
    await QUOTA.reserve(conn, workspace_id)
    await QUOTA.reserve_name(conn, workspace_id, name)
    statement = insert(networks).values(
        workspace_id=workspace_id, name=name, cidrs=cidrs, created_by=audit.name
    )
    network = await query.fetch_one(conn, statement.returning(*_COLUMNS), Network)
    await record_audit(conn, audit, _audit_entry(AuditAction.NETWORK_CREATE, network))
    return network


async def update_network(
    conn: Connection, workspace_id: UUID, network_id: UUID, changes: NetworkUpdate, audit: AuditContext
) -> Network:
    """Rename an internal network or replace its CIDRs. New CIDRs do not affect jobs that are already running.

    Raises:
        Stale: The network has changed since `changes.version`.
        Invalid: As for `create_network`.
        Conflict: `network.duplicate`; `network.in_use` if a target would be outside the new CIDRs.
    """
    network = await get_network(conn, workspace_id, network_id, lock=True)
    check_version("network", current=network.version, expected=changes.version)
    name = changes.name or network.name
    validate_resource_name(name)
    cidrs = network.cidrs if changes.cidrs is None else parse_cidrs(changes.cidrs)
    if outside := await query.fetch_values(conn, _TARGETS_OUTSIDE, workspace_id, network_id, cidrs):
        detail = f"The new CIDRs exclude the targets {', '.join(outside)}. Delete them or widen the CIDRs."
        raise Conflict(detail, code="network.in_use")
    await QUOTA.reserve_name(conn, workspace_id, name, networks.c.id != network_id)
    statement = (
        update(networks)
        .where(_is_network(workspace_id, network_id))
        .values(name=name, cidrs=cidrs, version=networks.c.version + 1)
    )
    network = await query.fetch_one(conn, statement.returning(*_COLUMNS), Network)
    await record_audit(conn, audit, _audit_entry(AuditAction.NETWORK, network))
    return network


async def delete_network(
    conn: Connection, workspace_id: UUID, network_id: UUID, audit: AuditContext
) -> Network:
    """Delete an internal network. The hosts and services that were found in it stay in the inventory.

    Raises:
        Conflict: `network.in_use` if a target, worker, active API key, rate limit, scan exclusion or blackout
            window refers to the network.
    """
    network = await get_network(conn, workspace_id, network_id, lock=True)
    if references := await query.fetch_values(conn, _REFERENCES, workspace_id, network_id):
        detail = f"Network '{network.name}' is used by {', '.join(references[:5])}. Remove these first."
        raise Conflict(detail, code="network.in_use")
    # Detach only obsolete rows. The foreign keys reject the deletion if any other reference remains.
    for table, is_obsolete in (
        (targets, targets.c.deleted_at.is_not(None)),
        (workers, workers.c.deleted_at.is_not(None)),
        (api_keys, ~IS_ACTIVE_KEY),
    ):
        in_network = and_(table.c.workspace_id == workspace_id, table.c.network_id == network_id)
        await query.execute(conn, update(table).where(in_network, is_obsolete).values(network_id=None))
    await record_audit(conn, audit, _audit_entry(AuditAction.NETWORK_DELETE, network))
    await query.execute(conn, delete(networks).where(_is_network(workspace_id, network_id)))
    return network


async def get_network(
    conn: Connection, workspace_id: UUID, network_id: UUID, *, lock: bool = False
) -> Network:
    statement = select(*_COLUMNS).where(_is_network(workspace_id, network_id))
    network = await query.fetch_optional(conn, statement.with_for_update() if lock else statement, Network)
    return require_found(network, "network", network_id, _NOT_FOUND_HINT)


async def list_networks(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[Network]:
    statement = select(*_COLUMNS).where(networks.c.workspace_id == workspace_id)
    return await fetch_page(conn, statement, ORDERS, page, Network)


async def pin_network(conn: Connection, workspace_id: UUID, network: str) -> UUID:
    """Lock the network with this name or id against deletion, and return its id."""
    return (await _fetch_pinned(conn, workspace_id, network)).id


async def pin_network_by_id(conn: Connection, workspace_id: UUID | None, network_id: UUID) -> str:
    """Lock a network against deletion and return its name."""
    return (await _fetch_pinned(conn, workspace_id, str(network_id))).name


async def get_address_space(conn: Connection, workspace_id: UUID, network: str | None) -> AddressSpace:
    """Return the address ranges of an internal network, and lock the network against deletion.

    If `network` is None, return the non-public ranges that the workspace may scan.
    """
    if network is None:
        allowed = select(cast(workspaces.c.allowed_networks, ARRAY(Text)))
        cidrs = await query.fetch_value(conn, allowed.where(workspaces.c.id == workspace_id))
        return AddressSpace(None, cidrs or ())
    row = await _fetch_pinned(conn, workspace_id, network)
    return AddressSpace(row.id, row.cidrs)


def _is_network(workspace_id: UUID, network_id: UUID) -> Condition:
    return and_(networks.c.workspace_id == workspace_id, networks.c.id == network_id)


async def _fetch_pinned(conn: Connection, workspace_id: UUID | None, name_or_id: str) -> Network:
    matches = or_(networks.c.name == name_or_id, cast(networks.c.id, Text) == name_or_id.lower())
    statement = select(*_COLUMNS).where(networks.c.workspace_id == workspace_id, matches)
    row = await query.fetch_optional(conn, statement.with_for_update(read=True, key_share=True), Network)
    return require_found(row, "network", name_or_id, _NOT_FOUND_HINT)


def _audit_entry(action: AuditAction, network: Network) -> AuditEntry:
    subject = names.network_subject(network.id)
    return AuditEntry(action, network.workspace_id, subject, ordinal=str(network.version), value=network.name)
