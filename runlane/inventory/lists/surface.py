# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Queries for the shape of the inventory: a target's tree of hosts, where services listen, and changes."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Literal
from uuid import UUID

from sqlalchemy import ColumnElement, false, null, select

from runlane.core.addresses import Address
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.pagination import Page, PageRequest, Statement, fetch_page
from runlane.db.tables import asset_addresses, asset_services, assets, targets
from runlane.inventory.lists.check_states import IS_IN_USE
from runlane.inventory.lists.counts import Counts, count_open
from runlane.inventory.lists.queries import (
    Host,
    InventoryFilter,
    Service,
    resolve_filter,
    select_assets,
    select_services,
)
from runlane.inventory.scopes import ListScope

MAX_SORTED_HOSTS: Final = 2_000
"""The changes of a larger target are read from indexes instead of being sorted."""


@dataclass(frozen=True, slots=True)
class Listener:
    """A host's service, with where it listens and what it looks like."""

    id: UUID
    host_id: UUID
    port: int
    protocol: str
    service: str | None
    scheme: str | None
    address: Address | None
    """The address that was scanned last."""
    is_open: bool
    addresses: list[Address]
    """Those of the host's current addresses on which the port is open."""
    screenshot_id: UUID | None
    """The latest screenshot."""

    def is_identified_on(self, address: str) -> bool:
        """Return whether the service's software was seen on this one of its addresses. Others may differ."""
        return len(self.addresses) <= 1 or str(self.address) == address


@dataclass(frozen=True, slots=True)
class SurfaceChange:
    change: Literal["new", "gone", "moved", "closed"]
    at: datetime
    id: UUID
    """The ID of the service if `port` is set, or else that of the host."""
    host: str
    addresses: list[Address]
    port: int | None
    protocol: str | None


@dataclass(frozen=True, slots=True)
class AddressPort:
    """An open port of an address, as one of its hosts sees it."""

    service: Service
    hosts: int
    is_identified: bool
    """False if the service's software was seen on another address of its host."""


def _listeners_sql(key: str) -> str:
    return f"""
SELECT s.id, s.asset_id AS host_id, s.port, s.protocol, s.service, s.scheme, s.address,
  s.closed_at IS NULL AS is_open,
  ARRAY(SELECT address FROM asset_addresses d
        WHERE d.workspace_id = $1 AND d.asset_id = s.asset_id AND (d.address = s.address OR EXISTS (
          SELECT FROM ports p
          WHERE (p.workspace_id, p.asset_id, p.address, p.port, p.protocol)
                = ($1, s.asset_id, d.address, s.port, s.protocol) AND p.closed_at IS NULL {AS_LOOKUP}))
        ORDER BY address) AS addresses,
  (SELECT id FROM screenshots WHERE workspace_id = $1 AND service_id = s.id
   ORDER BY observed_at DESC LIMIT 1) AS screenshot_id
FROM unnest($2::uuid[]) AS wanted (id),
  LATERAL (SELECT * FROM asset_services WHERE workspace_id = $1 AND {key} = wanted.id {AS_LOOKUP}) s
ORDER BY s.port, s.protocol
"""


_ADDRESSES: Final = """
SELECT id, ARRAY(SELECT address FROM asset_addresses WHERE workspace_id = $1 AND asset_id = a.id ORDER BY 1)
FROM unnest($2::uuid[]) AS a (id)
"""


async def list_tree(
    conn: Connection, workspace_id: UUID, target_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[Host]:
    """List a target's hosts, each name before its subdomains and addresses in numeric order.

    Addresses that never had a service are omitted. The only order is `tree`.
    """
    statement = select_assets(workspace_id, await resolve_filter(conn, workspace_id, filters))
    statement = statement.where(await _in_target(conn, workspace_id, target_id), IS_IN_USE)
    request = PageRequest(page.limit, page.after, page.sort or "tree", page.id_suffix)
    return await fetch_page(conn, statement, {"tree": (assets.c.path,)}, request, Host)


async def _in_target(conn: Connection, workspace_id: UUID, target_id: UUID) -> query.Condition:
    """Unlike `containment.of_target`, this lets the planner read a large target in the order of its paths."""
    bounds = select(targets.c.path, targets.c.path_end).filter_by(workspace_id=workspace_id, id=target_id)
    for start, end in await query.fetch_records(conn, bounds.where(targets.c.deleted_at.is_(None))):
        return (assets.c.path >= query.planned(start)) & (assets.c.path < query.planned(end))
    return false()


async def get_addresses(
    conn: Connection, workspace_id: UUID, host_ids: Sequence[UUID]
) -> dict[UUID, list[Address]]:
    """Return the current addresses of each host. Unlike `Host.addresses`, they include an alias's."""
    return {row[0]: row[1] for row in await conn.fetch(_ADDRESSES, workspace_id, host_ids)}


async def list_listeners(conn: Connection, workspace_id: UUID, host_ids: Sequence[UUID]) -> list[Listener]:
    """List the open services of hosts by port."""
    found = await query.fetch_all(conn, _listeners_sql("asset_id"), Listener, workspace_id, host_ids)
    return [each for each in found if each.is_open]


async def summarize_hosts(
    conn: Connection, workspace_id: UUID, host_ids: Sequence[UUID], address: str | None
) -> tuple[Counts, dict[UUID, set[int]]]:
    """Return the counts of open findings and the open ports that each host has, on one address or on all.

    A finding without an address counts wherever its port is open, and everywhere if it has no port.
    """
    listeners, ports = await list_listeners(conn, workspace_id, host_ids), defaultdict(set)
    here = [each for each in listeners if address in (None, *map(str, each.addresses))]
    for each in here:
        ports[each.host_id].add(each.port)
    return await count_open(
        conn, workspace_id, host_ids, address=address, service_ids=[e.id for e in here]
    ), ports


async def get_listeners(
    conn: Connection, workspace_id: UUID, service_ids: Sequence[UUID]
) -> dict[UUID, Listener]:
    """Return open or closed services by ID. Unknown IDs are omitted."""
    found = await query.fetch_all(conn, _listeners_sql("id"), Listener, workspace_id, service_ids)
    return {each.id: each for each in found}


async def list_address_ports(conn: Connection, workspace_id: UUID, address: str) -> list[AddressPort]:
    """List the open ports of an address in order, preferably each by a host that has it only here."""
    services = select_services(workspace_id, InventoryFilter(ListScope(hosts=[address])), per_host=True)
    ids = await query.fetch_values(conn, services.with_only_columns(asset_services.c.id))
    listeners = await get_listeners(conn, workspace_id, ids)
    by_port = defaultdict(list)
    for each in listeners.values():
        by_port[each.port, each.protocol].append(each)

    def preference(listener: Listener) -> tuple[bool, int, UUID]:
        return not listener.is_identified_on(address), len(listener.addresses), listener.id

    hosts = {min(own, key=preference).id: len(own) for own in by_port.values()}
    chosen = services.where(query.any_of(asset_services.c.id, hosts))
    return [
        AddressPort(service, hosts[service.id], listeners[service.id].is_identified_on(address))
        for service in await query.fetch_all(
            conn, chosen.order_by(*asset_services.c["port", "protocol"]), Service
        )
    ]


async def list_changes(
    conn: Connection, workspace_id: UUID, target_id: UUID, limit: int
) -> list[SurfaceChange]:
    """List the hosts and ports of a target that appeared or went last, and the names that got a new address.

    The newest come first. They are read from the current inventory, so a change that was undone is missing.
    `history.diff_run` has everything that one run changed.
    """
    host, service, address = assets.c, asset_services.c, asset_addresses.c
    shared = select(host.value.label("host"), host.addresses).where(
        host.workspace_id == workspace_id, await _in_target(conn, workspace_id, target_id)
    )
    hosts = shared.add_columns(host.id, null().label("port"), null().label("protocol"))
    services = shared.add_columns(*service["id", "port", "protocol"]).where(
        service.workspace_id == workspace_id, service.asset_id == host.id
    )
    moved = hosts.where(address.workspace_id == workspace_id, address.asset_id == host.id)
    # An index has all targets' rows, so it pays only for a large target. The others are sorted by time.
    is_large = await query.fetch_value(conn, select(shared.offset(MAX_SORTED_HOSTS).exists()))
    # The change, its rows, its time, and an indexed column in the order of that time.
    sources: list[tuple[str, Statement, ColumnElement[Any], ColumnElement[Any]]] = [
        ("gone", hosts, host.gone_at, host.gone_at),
        ("closed", services, service.closed_at, service.closed_at),
        ("moved", moved, address.moved_at, address.moved_at),
        ("new", hosts.where(IS_IN_USE), host.first_seen, host.id),
        ("new", services, service.first_seen, service.id),
    ]
    changes: dict[tuple[str, UUID], SurfaceChange] = {}
    for change, rows, time, order in sources:
        statement = rows.add_columns(query.inline(change).label("change"), time.label("at"))
        statement = statement if is_large else statement.order_by(time.desc())
        statement = statement.where(order.is_not(None)).order_by(order.desc()).limit(limit)
        for row in await query.fetch_all(conn, statement, SurfaceChange):
            changes.setdefault((change, row.id), row)
    return sorted(changes.values(), key=lambda each: each.at, reverse=True)[:limit]
