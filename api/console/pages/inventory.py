"""Console pages for the discovered assets, services, URLs and screenshots."""

from collections.abc import Mapping
from datetime import datetime
from typing import Final
from uuid import UUID

from fastapi import Response

from api.console.components import (
    Block,
    Column,
    ExternalLink,
    Facts,
    Filters,
    Gallery,
    Link,
    Pager,
    Status,
    Table,
    Text,
    Thumbnail,
    View,
    run_tabs,
)
from api.console.formatting import with_query
from api.console.forms import Done, Form, validate
from api.console.pages.findings import FINDING_COLUMNS
from api.console.pages.knowledge import load_exposures
from api.console.pages.targets import link_targets
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.inventory import routes as rest
from api.inventory.schemas import Asset, FindingQuery, InventoryQuery, ScopeQuery, Screenshot, Service
from api.schemas import ReasonRequest
from runlane.db.crud import require_found
from runlane.tools.hosts import format_endpoint
from runlane.workspaces.api_keys import Scope

_SEARCH_FIELDS: Final = ("search", "port", "product", "technology")
_EMPTY: Final = "Nothing has been found yet. Start a scan to build the inventory."


def _presence(gone_at: datetime | None, stale_at: datetime | None) -> Status:
    return Status("gone" if gone_at else "stale" if stale_at else "active")


def _endpoint(service: Service) -> str:
    return format_endpoint(service.host, service.port) + ("/udp" if service.protocol == "udp" else "")


def _product(service: Service) -> str | None:
    return f"{service.product} {service.version or ''}" if service.product else service.server


_PRESENCE: Final = Column("Status", lambda entry: _presence(entry.gone_at, entry.stale_at), "xs")
_SEEN: Final = (
    Column("First seen", "first_seen", "xs", sort="created_at"),
    Column("Last seen", "last_seen", "xs"),
)
_SERVICE_COLUMNS: Final = (
    Column("Status", lambda service: _presence(service.closed_at, service.stale_at), "xs"),
    Column("Service", lambda service: Link(_endpoint(service), f"/inventory/services/{service.id}")),
    Column("Protocol", lambda service: service.scheme or service.service, "xs"),
    Column("Product", _product),
    Column("Title or banner", lambda service: service.title or service.banner),
    *_SEEN,
)


def _list_view(context: Context, table: Table, cursor: str | None) -> View:
    filters = {name: values for name, values in context.values.items() if name not in PageQuery.model_fields}
    paths = {"Assets": "/inventory", "Services": "/inventory/services", "URLs": "/inventory/urls"}
    tabs = [Link(label, with_query(path, **filters)) for label, path in paths.items()]
    return View(
        "Inventory",
        [Filters(InventoryQuery, [*_SEARCH_FIELDS, "gone"], {"gone": "Include gone"}), table, Pager(cursor)],
        tabs=run_tabs(context.query(InventoryQuery).run) or tabs,
    )


@page("/inventory", Scope.INVENTORY_READ, "Inventory")
async def list_assets(context: Context) -> View:
    found = await rest.list_assets(context.access, context.query(InventoryQuery))
    name = Column("Asset", lambda asset: Link(asset.value, f"/inventory/assets/{asset.id}"), sort="value")
    columns = [_PRESENCE, name, Column("Addresses", "addresses"), *_SEEN]
    return _list_view(context, Table(found.items, columns, empty=_EMPTY), found.next)


@page("/inventory/services", Scope.INVENTORY_READ, "Services")
async def list_services(context: Context) -> View:
    found = await rest.list_services(context.access, context.query(InventoryQuery))
    return _list_view(context, Table(found.items, _SERVICE_COLUMNS, empty=_EMPTY), found.next)


@page("/inventory/urls", Scope.INVENTORY_READ, "URLs")
async def list_urls(context: Context) -> View:
    found = await rest.list_urls(context.access, context.query(InventoryQuery))
    columns = [
        _PRESENCE,
        Column("URL", "url"),
        Column("HTTP status", "status", "xs"),
        Column("Content type", "content_type", "s"),
        *_SEEN,
    ]
    return _list_view(context, Table(found.items, columns, empty=_EMPTY), found.next)


@page("/inventory/assets/{asset_id:uuid}", Scope.INVENTORY_READ)
async def show_asset(context: Context, asset_id: UUID) -> View:
    query = validate(InventoryQuery, {"asset": asset_id, "gone": True, "limit": 20})
    asset = await _get_asset(context, asset_id)
    services = await rest.list_services(context.access, query.model_copy(update={"sort": "port"}))
    facts = {
        "Addresses": asset.addresses,
        **{f"{kind} records": values for kind, values in asset.records.items() if kind not in ("A", "AAAA")},
        "Target": await link_targets(context, [asset.target_id]),
        "First seen": asset.first_seen,
        "Last seen": asset.last_seen,
        "Gone since": asset.gone_at,
    }
    more = Link("All services", f"/inventory/services?asset={asset_id}")
    table = Table(services.items, _SERVICE_COLUMNS, title="Services", empty="No open ports found.", more=more)
    blocks = [
        Facts(facts),
        table,
        await load_exposures(context, asset=asset_id),
        *await _load_related(context, asset=asset_id),
    ]
    return View(
        asset.value,
        blocks,
        badges=[_presence(asset.gone_at, asset.stale_at)],
        actions=[f"/inventory/assets/{asset_id}/delete"],
    )


@action("/inventory/assets/{asset_id:uuid}/delete", Scope.INVENTORY_WRITE, "Delete", "danger")
async def delete_asset(context: Context, asset_id: UUID) -> Form:
    asset = await _get_asset(context, asset_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_asset(context.access, context.resources, context.background, asset_id, body.reason)
        return Done("Asset deleted.", "/inventory")

    text = (
        f"Delete {asset.value} with its services, URLs, screenshots and findings? "
        "This cannot be undone, but a later scan can discover the asset again."
    )
    return Form(text, submit)


async def _get_asset(context: Context, asset_id: UUID) -> Asset:
    found = await rest.list_assets(
        context.access, validate(InventoryQuery, {"asset": asset_id, "gone": True})
    )
    return require_found(next(iter(found.items), None), "asset", asset_id)


@page("/inventory/services/{service_id:uuid}", Scope.INVENTORY_READ)
async def show_service(context: Context, service_id: UUID) -> View:
    service = await rest.get_service(context.access, service_id)
    response = service.response
    facts = {
        "Asset": Link(service.host, f"/inventory/assets/{service.asset_id}"),
        "Address": service.address,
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
        "Closed": service.closed_at,
    }
    blocks = [
        Facts(facts),
        _describe_certificate(service.tls) if service.tls else None,
        Text("Banner", service.banner),
        Text("Response headers", response and "\n".join(map(": ".join, response.headers.items()))),
        await load_exposures(context, service=service_id),
        *await _load_related(context, asset=service.asset_id, port=[service.port]),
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
    findings = await rest.list_findings(
        context.access, validate(FindingQuery, {**filters, "sort": "-severity", "limit": 20})
    )
    screenshots = await rest.list_screenshots(context.access, validate(ScopeQuery, {**filters, "limit": 3}))
    more = Link("All findings", with_query("/findings", **filters))
    return [
        Table(findings.items, FINDING_COLUMNS, title="Findings", more=more),
        Gallery([_thumbnail(each) for each in screenshots.items]),
    ]


def _thumbnail(screenshot: Screenshot) -> Thumbnail:
    caption = Link(screenshot.url, f"/inventory/services/{screenshot.service_id}")
    return Thumbnail(f"/screenshots/{screenshot.id}", caption, screenshot.observed_at)


@page("/screenshots", Scope.INVENTORY_READ, "Screenshots")
async def list_screenshots(context: Context) -> View:
    query = context.query(ScopeQuery)
    found = await rest.list_screenshots(context.access, query)
    empty = "No screenshots yet. Select “Take screenshots” when you start a scan."
    gallery = Gallery([_thumbnail(each) for each in found.items], empty)
    return View(
        "Screenshots",
        [Filters(ScopeQuery, _SEARCH_FIELDS), gallery, Pager(found.next)],
        tabs=run_tabs(query.run),
    )


@page("/screenshots/{screenshot_id:uuid}", Scope.INVENTORY_READ)
async def show_screenshot(context: Context, screenshot_id: UUID) -> Response:
    response = await rest.download_screenshot(context.access, context.resources, screenshot_id)
    response.headers.update({"Cache-Control": "private, max-age=300", "Vary": "Cookie"})
    return response
