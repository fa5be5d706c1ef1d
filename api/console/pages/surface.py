"""A target's tree of names, addresses and services, its DNS records and its recent changes."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from pydantic import Field

from api.console.components import (
    Block,
    Branch,
    Chips,
    Column,
    Filters,
    Lines,
    Link,
    Mono,
    Pager,
    Pairs,
    Row,
    SeverityCounts,
    Status,
    Table,
    View,
    link_addresses,
)
from api.console.routing import Context, page
from api.inventory.schemas import InventoryQuery
from api.targets.routes import get_target
from runlane.core.hosts import format_endpoint
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory.lists import counts, surface
from runlane.inventory.lists.check_states import load_checks
from runlane.inventory.lists.queries import Host, InventoryFilter
from runlane.inventory.targets.service import Target
from runlane.registry.scans.exclusions import find_excluded_assets
from runlane.workspaces.api_keys import Permission

MAX_CHANGES: Final = 10
_RECORD_COLUMNS: Final = (Column("Type", lambda row: Chips([row.type]), "xs"), Column("Value", "value"))


class TreeQuery(InventoryQuery):
    limit: int = Field(25, ge=1, le=MAX_LIMIT)


@dataclass(frozen=True, slots=True)
class _Node:
    id: UUID | str
    depth: int
    host: Host | None
    """None for a parent domain that is not on this page. `id` is then its name."""


@dataclass(frozen=True, slots=True)
class _Record:
    name: Link
    type: str
    value: Link | Mono


async def load_surface(context: Context, target: Target, run_id: UUID | None) -> list[Block]:
    """Build the sections of a target's page that show its hosts. `run_id` is the target's latest run."""
    args, query = (context.access.conn, context.access.workspace_id, target.id), context.query(TreeQuery)
    found = await surface.list_tree(*args, query.filters, query.page)
    is_domain = target.kind == "domain"
    tree = Table(
        list(_build_nodes(found.items, target.value if is_domain else None)),
        await _load_tree_columns(context, found.items),
        title="Names, addresses and services" if is_domain else "Addresses with services",
        empty="Nothing matches these filters." if query.filters.names else "Nothing has been found yet.",
        more=Link("All hosts", f"/inventory?target={target.id}"),
    )
    rows = await surface.list_changes(*args, MAX_CHANGES)
    changes = Table(
        rows,
        [
            Column("Change", lambda row: Status(row.change), "xs"),
            Column("Host or port", _describe_change),
            Column("When", "at", "xs"),
        ],
        title="Recent changes",
        empty="Nothing has been found yet.",
        key="number",  # Rows have no such key and are numbered, because one host can have several changes.
        more=Link("Changes of the latest run", f"/runs/{run_id}/changes") if run_id else None,
    )
    sections = [changes]
    if is_domain:
        first = await surface.list_tree(*args, InventoryFilter(), PageRequest(1))
        own = [host for host in first.items if host.value == target.value]
        more = Link("Records of all names", f"/targets/{target.id}/records")
        empty = f"No records of {target.value} itself are known."
        sections.append(
            Table(_list_records(own), _RECORD_COLUMNS, title="DNS records", empty=empty, more=more, wrap=True)
        )
    filters = Filters(TreeQuery, ["search", "port", "product", "gone"], {"gone": "Include gone"})
    return [filters, tree, Pager(found.next), Row(sections)]


@page("/targets/{target_id:uuid}/records", Permission.INVENTORY_READ)
async def list_records(context: Context, target_id: UUID) -> View:
    access, query = context.access, context.query(InventoryQuery)
    access.principal.require(Permission.TARGETS_READ)
    target = await get_target(access, target_id)
    found = await surface.list_tree(access.conn, access.workspace_id, target_id, query.filters, query.page)
    table = Table(
        _list_records(found.items),
        [Column("Name", "name"), *_RECORD_COLUMNS],
        empty="No DNS records of these names are known.",
        wrap=True,
    )
    blocks = [Filters(InventoryQuery, ["search"]), table, Pager(found.next)]
    return View("DNS records", blocks, badges=[Link(target.value, f"/targets/{target_id}")])


def _list_records(hosts: Sequence[Host]) -> list[_Record]:
    records = []
    for host in hosts:
        name = Link(host.value, f"/inventory/hosts/{host.id}")
        links = {link.text: link for link in link_addresses(host.addresses)}
        for kind, values in sorted(host.records.items()):
            records += [_Record(name, kind, links.get(value) or Mono(value)) for value in values]
    return records


def _build_nodes(hosts: Sequence[Host], domain: str | None) -> Iterator[_Node]:
    """Yield hosts that are in tree order, each after any parents below `domain` that are not among them."""
    shown = set()
    for host in hosts:
        labels = host.value.split(".")
        depth = len(labels) - len(domain.split(".")) if domain else 0
        for level in range(1, depth):
            if (parent := ".".join(labels[depth - level :])) not in shown:
                shown.add(parent)
                yield _Node(parent, level, None)
        shown.add(host.value)
        yield _Node(host.id, depth, host)


async def _load_tree_columns(context: Context, hosts: Sequence[Host]) -> list[Column]:
    args = context.access.conn, context.access.workspace_id, [host.id for host in hosts]
    findings, excluded = await counts.count_open(*args), await find_excluded_assets(*args)
    addresses, checks = await surface.get_addresses(*args), await load_checks(*args)
    services: dict[tuple[UUID, str], list[Link]] = defaultdict(list)
    for each in await surface.list_listeners(*args):
        port = f"{each.port}{'/udp' if each.protocol == 'udp' else ''}"
        # The scheme may come from any of the addresses.
        name = each.service if each.addresses[1:] else each.scheme or each.service
        for address in list(map(str, each.addresses)) or [""]:
            label = f"{port} {name}" if name and each.is_identified_on(address) else port
            services[each.host_id, address].append(Link(label, f"/inventory/services/{each.id}"))

    def describe_name(node: _Node) -> Branch:
        if (host := node.host) is None:
            return Branch(node.id, node.depth)
        statuses = {"excluded": host.id in excluded, "gone": host.gone_at, "stale": host.stale_at}
        notes: list[object] = [Status(name) for name, applies in statuses.items() if applies]
        notes += [f"Alias of {name.rstrip('.')}" for name in host.records.get("CNAME", [])[:1]]
        return Branch(Lines(Link(host.value, f"/inventory/hosts/{host.id}"), notes), node.depth)

    def describe_addresses(host: Host) -> Pairs:
        pairs: list[tuple[object, object]] = [
            (link, Chips(services[host.id, str(link.text)])) for link in link_addresses(addresses[host.id])
        ]
        if elsewhere := services[host.id, ""]:
            pairs.append(("No current address", Chips(elsewhere)))
        return Pairs(pairs)

    return [
        Column("Host", describe_name),
        Column("Addresses and services", lambda node: node.host and describe_addresses(node.host)),
        Column(
            "Open findings",
            lambda node: (
                node.host
                and SeverityCounts(findings[node.id], f"/findings?host_id={node.id}", checks[node.id])
            ),
        ),
    ]


def _describe_change(change: surface.SurfaceChange) -> Lines:
    if change.port is None:
        return Lines(Link(change.host, f"/inventory/hosts/{change.id}"), link_addresses(change.addresses))
    endpoint = format_endpoint(change.host, change.port) + ("/udp" if change.protocol == "udp" else "")
    return Lines(Link(endpoint, f"/inventory/services/{change.id}"), None)
