"""Console pages for the discovered hosts, services, URLs and screenshots."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, Literal
from uuid import UUID

from fastapi import Response

from api.console.components import (
    Block,
    Chips,
    Column,
    ExternalLink,
    Facts,
    Filters,
    Gallery,
    Image,
    Lines,
    Link,
    Notice,
    Pager,
    SeverityCounts,
    Status,
    Table,
    Text,
    Thumbnail,
    View,
    link_addresses,
    run_tabs,
)
from api.console.filters import CountBy, add_counts, get_filters
from api.console.formatting import with_query
from api.console.forms import Done, Form, validate
from api.console.pages.findings import FINDING_COLUMNS
from api.console.pages.ownership import describe_ownership, describe_projects
from api.console.pages.policies import load_networks
from api.console.pages.rescans import rescan_outcome
from api.console.pages.targets import link_targets
from api.console.routing import NAVIGATION, Context, action, find_route, page
from api.inventory import routes as rest
from api.inventory.schemas import EntryQuery, FindingQuery, InventoryQuery, ServiceQuery
from api.schemas import ReasonRequest
from runlane.core.errors import NotFound
from runlane.core.hosts import format_endpoint, parse_range
from runlane.core.read_models import get_values
from runlane.db.crud import require_found
from runlane.db.tables import assets
from runlane.inventory.lists import counts, facets, surface
from runlane.inventory.lists.check_states import load_checks
from runlane.inventory.lists.queries import Host, Screenshot, Service
from runlane.inventory.projects.service import list_projects_of
from runlane.inventory.scopes import find_used_ranges
from runlane.inventory.targets.overlaps import list_asset_targets
from runlane.registry.scans.exclusions import find_excluded_assets
from runlane.scanning.tools.certificate_expiry import is_expiring
from runlane.scanning.tools.products import merge_labels, omit_binary
from runlane.workspaces.api_keys import Permission

_SEARCH_FIELDS: Final = ("search", "port", "product", "technology", "project", "tag", "mark", "access")
_IDENTIFICATION: Final = ("service", "scheme", "status", "title", "banner", "product", "server", "tls")
_EMPTY: Final = "Nothing has been found yet. Start a run to build the inventory."
EXPIRY_NOTICE: Final = timedelta(days=30)


class CertificateQuery(ServiceQuery):
    sort: Literal["certificate_expiry", "-certificate_expiry"] = "certificate_expiry"


def _presence(gone_at: datetime | None, stale_at: datetime | None) -> Status:
    return Status("gone" if gone_at else "stale" if stale_at else "seen")


def _endpoint(service: Service) -> str:
    return format_endpoint(service.host, service.port) + ("/udp" if service.protocol == "udp" else "")


def _product(service: Service) -> str | None:
    return f"{service.product} {service.version or ''}".strip() if service.product else service.server


def _status_columns(context: Context, rows: Sequence[Any], status: Callable[[Any], Status]) -> list[Column]:
    """Return a column for the rows that are not simply present, or none if all are."""
    if context.is_export:
        return [Column("Status", status)]
    column = Column("Status", lambda row: None if status(row).value == "seen" else status(row), "xs")
    return [column] if any(map(column.cell, rows)) else []


_SEEN: Final = (
    Column("First seen", "first_seen", "xs", sort="created_at"),
    Column("Last seen", "last_seen", "xs"),
)
_MARKS: Final = Column("Marks", lambda host: list(map(Status, host.marks)), "xs")
_SERVICE: Final = Column(
    "Service", lambda service: Link(_endpoint(service), f"/inventory/services/{service.id}")
)


def get_expiry(service: Service) -> datetime:
    """Return when the certificate of a service expires. The service must have one."""
    return datetime.fromisoformat(str((service.tls or {})["not_after"]))


def rate_certificate(service: Service) -> Status:
    now = datetime.now(UTC)
    if get_expiry(service) < now:
        return Status("expired")
    return Status("expiring" if is_expiring(service.tls or {}, now, EXPIRY_NOTICE) else "current")


CERTIFICATE_COLUMNS: Final = (
    Column("Status", rate_certificate, "xs"),
    _SERVICE,
    Column("Expires", get_expiry, "xs"),
)


async def load_host_columns(
    context: Context, hosts: Sequence[Host], address: str | None = None
) -> list[Column]:
    """Build the columns of hosts. With an `address`, they have only the ports and findings on it."""
    args = context.access.conn, context.access.workspace_id, [host.id for host in hosts]
    findings, ports = await surface.summarize_hosts(*args, address)
    checks = await load_checks(*args)
    only = f"&host={address}" if address else ""
    excluded, addresses = await find_excluded_assets(*args), await surface.get_addresses(*args)
    projects = await list_projects_of(*args[:2], assets, args[2])
    project = Column("Project", lambda row: [each.name for each in projects[row.id]], "xs")

    def link_ports(host: Host) -> Chips | str:
        if not (ports[host.id] or address or context.is_export) and checks[host.id] == "checked":
            return "Scanned, none open"
        path = f"/inventory/services?host_id={host.id}"
        return Chips([Link(str(port), f"{path}&port={port}{only}") for port in sorted(ports[host.id])])

    def describe_status(host: Host) -> Status:
        return Status("excluded") if host.id in excluded else _presence(host.gone_at, host.stale_at)

    has_networks = context.can(Permission.TARGETS_READ) and any(host.network_id for host in hosts)
    networks = await load_networks(context) if has_networks else {}
    return [
        Column(
            "Host",
            lambda row: Lines(
                Link(row.value, f"/inventory/hosts/{row.id}"), link_addresses(addresses[row.id], row.value)
            ),
            sort="value",
        ),
        Column(
            "Open findings",
            lambda row: SeverityCounts(findings[row.id], f"/findings?host_id={row.id}{only}", checks[row.id]),
            sort="risk",
        ),
        Column("Ports", link_ports),
        *([project] if any(projects.values()) else []),
        *([Column("Network", lambda row: networks.get(str(row.network_id)), "s")] if networks else []),
        *_status_columns(context, hosts, describe_status),
        *([_MARKS] if context.is_export or any(host.marks for host in hosts) else []),
        _SEEN[0],
        Column("Last seen", lambda row: _describe_last_seen(row, bool(ports[row.id])), "xs"),
    ]


def _describe_last_seen(host: Host, has_ports: bool) -> datetime | str:
    """A host that was only listed or mentioned has never resolved or answered."""
    return host.last_seen if host.records or has_ports or host.last_seen > host.first_seen else "Never"


def describe_service(service: Service) -> Lines:
    banner = None if service.product else omit_binary(service.banner)
    protocol = f"{service.scheme or service.service or ''} {service.status or ''}".strip()
    details = (protocol, service.title or banner, _name_other_hosts(service))
    return Lines(_SERVICE.cell(service), " · ".join(filter(None, details)))


def _name_other_hosts(service: Service) -> str | None:
    hosts = service.other_hosts
    if hosts[1:]:
        return f"also {len(hosts)}{'+' if service.has_more_hosts else ''} other hosts"
    return f"also {hosts[0]}" if hosts else None


async def load_service_columns(context: Context, services: Sequence[Service]) -> list[Column]:
    args = context.access.conn, context.access.workspace_id
    findings = await counts.count_open(*args, [each.host_id for each in services])
    checks = await load_checks(*args, list({each.host_id for each in services}))
    listeners = await surface.get_listeners(*args, [each.id for each in services])
    pictures = {
        key: f"/screenshots/{each.screenshot_id}" for key, each in listeners.items() if each.screenshot_id
    }

    def show_picture(service: Service) -> Image | None:
        path = pictures.get(service.id)
        return Image(path, f"Screenshot of {_endpoint(service)}") if path else None

    return [
        Column("Service", describe_service),
        *([Column("Screenshot", show_picture, "xs")] if pictures and not context.is_export else []),
        Column("Address", lambda row: _link_listener(row, listeners), "s"),
        Column("Software", _link_software),
        Column("Certificate", _summarize_certificate, "s"),
        Column(
            "Open findings",
            lambda row: SeverityCounts(findings[row.id], f"/findings?service={row.id}", checks[row.id]),
            "m",
        ),
        *_status_columns(context, services, lambda row: _presence(row.closed_at, row.stale_at)),
        _SEEN[0],
    ]


def _link_listener(service: Service, listeners: Mapping[UUID, surface.Listener]) -> object:
    """Link to a service's addresses. One that its host no longer has may have no page."""
    addresses = listeners[service.id].addresses if service.id in listeners else []
    links = link_addresses(addresses)
    return Lines(links[0], links[1:]) if links else service.address


def _summarize_certificate(service: Service) -> Lines | None:
    if not (service.tls and service.tls.get("not_after")):
        return None
    status = rate_certificate(service)
    expiry = f"Until {get_expiry(service):%Y-%m-%d}" if status.tone == "good" else status
    return Lines(expiry, _issuer(service.tls))


def _issuer(tls: Mapping[str, object]) -> object:
    return "Self-signed" if tls.get("self_signed") else tls.get("issuer_cn")


def _link_software(service: Service) -> Chips:
    # The technologies already include those of the `Server` header.
    product = _product(service) if service.product or not service.technologies else None
    names = merge_labels([product, *service.technologies])
    return Chips([Link(name, with_query("/inventory/services", search=name[:200])) for name in names])


async def _list_view(
    context: Context, table: Table, cursor: str | None, count_by: CountBy | None = None
) -> View:
    filters = Filters(InventoryQuery, [*_SEARCH_FIELDS, "gone"], {"gone": "Include gone"})
    if count_by:
        filters = await add_counts(context, filters, count_by, "port", "product", "technology")
    tabs = [
        Link(route.label, with_query(route.path, **get_filters(context, EntryQuery)))
        for route in filter(None, map(find_route, NAVIGATION["Inventory"]))
    ]
    return View(
        "Inventory", [filters, table, Pager(cursor)], tabs=run_tabs(context.query(ServiceQuery).run) or tabs
    )


@page("/inventory", Permission.INVENTORY_READ, "Hosts")
async def list_hosts(context: Context) -> View:
    query = context.query(InventoryQuery)
    found = await rest.list_hosts(context.access, query)
    table = Table(found.items, await load_host_columns(context, found.items), empty=_EMPTY)
    if (query.sort or "").endswith("risk"):
        note = "By their riskiest finding, exploited ones first. A shared finding ranks one of its hosts."
        table = replace(table, title="Hosts with open findings", note=note, empty="None is known.")
    return await _list_view(context, table, found.next, facets.count_hosts_by)


@page("/inventory/services", Permission.INVENTORY_READ, "Services")
async def list_services(context: Context) -> View:
    query = context.query(ServiceQuery)
    found = await rest.list_services(context.access, query)
    table = Table(found.items, await load_service_columns(context, found.items), empty=_EMPTY)
    return await _list_view(
        context, table, found.next, partial(facets.count_services_by, per_host=query.per_host)
    )


@page("/inventory/certificates", Permission.INVENTORY_READ, "Certificates")
async def list_certificates(context: Context) -> View:
    found = await rest.list_services(context.access, context.query(CertificateQuery))
    columns = [
        *CERTIFICATE_COLUMNS,
        Column("Subject", lambda row: Lines(row.tls.get("subject_cn"), row.tls.get("san"))),
        Column("Issuer", lambda row: _issuer(row.tls)),
    ]
    return await _list_view(
        context, Table(found.items, columns, empty="No TLS certificate has been found."), found.next
    )


@page("/inventory/urls", Permission.INVENTORY_READ, "URLs")
async def list_urls(context: Context) -> View:
    found = await rest.list_urls(context.access, context.query(InventoryQuery))
    columns = [
        *_status_columns(context, found.items, lambda row: _presence(row.gone_at, row.stale_at)),
        Column("URL", "url"),
        Column("HTTP status", "status", "xs"),
        Column("Content type", "content_type", "s"),
        *_SEEN,
    ]
    return await _list_view(context, Table(found.items, columns, empty=_EMPTY), found.next)


@page("/inventory/hosts/{host_id:uuid}", Permission.INVENTORY_READ)
async def show_host(context: Context, host_id: UUID) -> View:
    query = validate(ServiceQuery, {"host_id": host_id, "gone": True, "limit": 20})
    host = await _get_host(context, host_id)
    services = await rest.list_services(context.access, query.model_copy(update={"sort": "port"}))
    target_ids = await list_asset_targets(context.access.conn, context.access.workspace_id, host_id)
    addresses = await surface.get_addresses(context.access.conn, context.access.workspace_id, [host_id])
    projects = await list_projects_of(context.access.conn, context.access.workspace_id, assets, [host_id])
    facts = {
        "Addresses": link_addresses(addresses[host_id]),
        **{f"{kind} records": values for kind, values in host.records.items() if kind not in ("A", "AAAA")},
        "Target": await link_targets(context, target_ids),
        **describe_projects(projects[host_id]),
        "First seen": host.first_seen,
        "Last seen": _describe_last_seen(host, bool(services.items)),
        "Gone since": host.gone_at,
    }
    more = Link("All services", f"/inventory/services?host_id={host_id}")
    table = Table(
        services.items,
        await load_service_columns(context, services.items),
        title="Services",
        more=more,
    )
    args = context.access.conn, context.access.workspace_id, [host_id]
    is_excluded = host_id in await find_excluded_assets(*args)
    totals, checks = await counts.count_open(*args), await load_checks(*args)
    severities = SeverityCounts(totals[host_id], f"/findings?host_id={host_id}", checks[host_id])
    findings, gallery = await _load_related(context, host_id=host_id)
    warning = Link("An exclusion covers this host, so its results may be out of date.", "/policies")
    blocks = [
        Notice(warning if is_excluded else None, "warn"),
        *await rescan_outcome(context, host_id),
        findings,
        table,
        await _load_names(context, host.value, host) if parse_range(host.value) else None,
        Facts(facts),
        *await describe_ownership(context, host),
        gallery,
    ]
    return View(
        host.value,
        blocks,
        badges=[
            is_excluded and Status("excluded"),
            (host.gone_at or host.stale_at) and _presence(host.gone_at, host.stale_at),
            *map(Status, host.marks),
            severities,
        ],
        actions=[
            f"/inventory/hosts/{host_id}/delete",
            f"/inventory/hosts/{host_id}/edit",
            None if is_excluded else with_query("/policies/exclusions/new", host=host.value),
            f"/report?host_id={host_id}",
            f"/inventory/hosts/{host_id}/rescan",
        ],
    )


@page("/inventory/addresses/{address:str}", Permission.INVENTORY_READ)
async def show_address(context: Context, address: str) -> View:
    parsed = parse_range(address)
    if not (parsed and await find_used_ranges(context.access.conn, context.access.workspace_id, [address])):
        raise NotFound(f"No host has the address {address[:64]!r} now. Search the inventory for a name.")
    address = str(parsed[0])
    ports = await surface.list_address_ports(context.access.conn, context.access.workspace_id, address)
    others = {each.service.id: each.hosts - 1 for each in ports}

    def link_others(service: Service) -> Link | None:
        path = with_query("/inventory/services", host=address, port=service.port, per_host="true")
        return Link(f"{others[service.id]:,} more", path) if others[service.id] else None

    def omit_software(service: Service) -> Service:
        blanks: dict[str, Any] = dict.fromkeys(_IDENTIFICATION) | {"technologies": []}
        return Service(**get_values(service) | blanks)

    shown = [each.service if each.is_identified else omit_software(each.service) for each in ports]
    # The findings of one name would seem to be those of the whole port.
    omitted = ("Address", "Open findings")
    columns = [each for each in await load_service_columns(context, shown) if each.label not in omitted]
    table = Table(
        shown,
        [*columns, Column("Other names", link_others, "xs")],
        title="Services",
        empty="No open ports found.",
        more=Link("All services", with_query("/inventory/services", host=address)),
    )
    findings, gallery = await _load_related(context, host=[address])
    blocks = [await _load_names(context, address), table, findings, gallery]
    return View(address, blocks, actions=[with_query("/report", host=address)])


async def _load_names(context: Context, address: str, own: Host | None = None) -> Table:
    """List the hosts with an address. On the page of the address's `own` host, list its network's names."""
    query = validate(InventoryQuery, {"host": [address], "limit": 20, "gone": own is not None})
    found = await rest.list_hosts(context.access, query)
    hosts = [each for each in found.items if not own or (each != own and each.network_id == own.network_id)]
    hosts.sort(key=lambda each: each.value)
    return Table(
        hosts,
        await load_host_columns(context, hosts, address),
        title="Names at this address" if own else "Hosts at this address",
        note="The newest 20." if found.next else "",
        more=Link("All hosts", with_query("/inventory", host=address)),
    )


@action("/inventory/hosts/{host_id:uuid}/delete", Permission.INVENTORY_WRITE, "Delete", "danger")
async def delete_host(context: Context, host_id: UUID) -> Form:
    host = await _get_host(context, host_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_host(context.access, context.resources, context.background, host_id, body.reason)
        return Done("Host deleted.", "/inventory")

    text = (
        f"Delete {host.value} with its services, URLs, screenshots and findings? "
        "This cannot be undone, but a later run can discover the host again."
    )
    return Form(text, submit)


async def _get_host(context: Context, host_id: UUID) -> Host:
    found = await rest.list_hosts(
        context.access, validate(InventoryQuery, {"host_id": host_id, "gone": True})
    )
    return require_found(next(iter(found.items), None), "host", host_id)


@page("/inventory/services/{service_id:uuid}", Permission.INVENTORY_READ)
async def show_service(context: Context, service_id: UUID) -> View:
    service = await rest.get_service(context.access, service_id)
    response = service.response
    listeners = await surface.get_listeners(context.access.conn, context.access.workspace_id, [service_id])
    findings, gallery = await _load_related(context, host_id=service.host_id, port=[service.port])
    facts = {
        "Host": Link(service.host, f"/inventory/hosts/{service.host_id}"),
        "Address": _link_listener(service, listeners),
        "Protocol": service.scheme or service.service,
        "Product": _product(service),
        "CPE": service.cpe,
        "URL": service.url and ExternalLink(service.url),
        "HTTP status": service.status,
        "Redirects to": response.final_url if response and response.redirects else None,
        "Title": service.title,
        "Technologies": [
            Link(name, with_query("/inventory/services", technology=name)) for name in service.technologies
        ],
        "First seen": service.first_seen,
        "Last seen": service.last_seen,
        "Last checked": service.checked_at or "Never",
        "Closed": service.closed_at,
    }
    blocks = [
        Facts(facts),
        findings,
        _describe_certificate(service.tls) if service.tls else None,
        Text("Advisory coverage", "\n".join(service.advisory_coverage), is_prose=True),
        Text("Banner", service.banner),
        Text("Response headers", response and "\n".join(map(": ".join, response.headers.items()))),
        gallery,
    ]
    return View(_endpoint(service), blocks, badges=[_presence(service.closed_at, service.stale_at)])


def _describe_certificate(tls: Mapping[str, object]) -> Facts:
    expiry = tls.get("not_after")
    facts = {
        "Subject": tls.get("subject_cn"),
        "Issuer": tls.get("issuer_cn"),
        "Names": tls.get("san"),
        "Expires": expiry and datetime.fromisoformat(str(expiry)),
        "Self-signed": tls.get("self_signed"),
        "Version": tls.get("version"),
        "Cipher": tls.get("cipher"),
    }
    return Facts(facts, "TLS certificate")


async def _load_related(context: Context, **filters: object) -> list[Block]:
    findings = await rest.list_findings(context.access, validate(FindingQuery, {**filters, "limit": 10}))
    screenshots = await rest.list_screenshots(context.access, validate(EntryQuery, {**filters, "limit": 3}))
    more = Link("All findings", with_query("/findings", **filters))
    return [
        Table(findings.items, FINDING_COLUMNS, title="Open findings", more=more),
        Gallery([_thumbnail(each) for each in screenshots.items]),
    ]


def _thumbnail(screenshot: Screenshot) -> Thumbnail:
    caption = Link(screenshot.url, f"/inventory/services/{screenshot.service_id}")
    return Thumbnail(f"/screenshots/{screenshot.id}", caption, screenshot.observed_at)


@page("/screenshots", Permission.INVENTORY_READ, "Screenshots")
async def list_screenshots(context: Context) -> View:
    query = context.query(EntryQuery)
    found = await rest.list_screenshots(context.access, query)
    empty = "No screenshots yet. Select “Take screenshots” when you start a run."
    gallery = Gallery([_thumbnail(each) for each in found.items], empty)
    return View(
        "Screenshots",
        [Filters(EntryQuery, _SEARCH_FIELDS), gallery, Pager(found.next)],
        tabs=run_tabs(query.run),
    )


@page("/screenshots/{screenshot_id:uuid}", Permission.INVENTORY_READ)
async def show_screenshot(context: Context, screenshot_id: UUID) -> Response:
    response = await rest.download_screenshot(context.access, context.resources, screenshot_id)
    response.headers.update({"Cache-Control": "private, max-age=300", "Vary": "Cookie"})
    return response
