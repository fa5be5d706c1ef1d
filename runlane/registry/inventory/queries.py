"""Paginated queries for assets, services, URLs, findings and screenshots."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, FromClause, case, func, select
from sqlalchemy.dialects.postgresql import ARRAY, aggregate_order_by, array
from sqlalchemy.types import Text

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import asset_services, assets, screenshots, technologies, urls, vulnerabilities
from runlane.registry.inventory.triage import FindingStatus
from runlane.tools.addresses import Address
from runlane.tools.records import RecordSeverity

_SEVERITY_RANK: Final = case(
    *((vulnerabilities.c.severity == name, rank) for rank, name in enumerate(RecordSeverity)), else_=0
)

ASSET_ORDERS: Final[Orders] = {
    "created_at": (assets.c.id,),
    "last_seen": (assets.c.last_seen, assets.c.id),
    "value": (assets.c.value, assets.c.id),
}
SERVICE_ORDERS: Final[Orders] = {
    "created_at": (asset_services.c.id,),
    "last_seen": (asset_services.c.last_seen, asset_services.c.id),
    "port": (asset_services.c.port, asset_services.c.id),
}
URL_ORDERS: Final[Orders] = {"created_at": (urls.c.id,), "last_seen": (urls.c.last_seen, urls.c.id)}
FINDING_ORDERS: Final[Orders] = {
    "created_at": (vulnerabilities.c.id,),
    "last_seen": (vulnerabilities.c.last_seen, vulnerabilities.c.id),
    "severity": (_SEVERITY_RANK, vulnerabilities.c.id),
}
SCREENSHOT_ORDERS: Final[Orders] = {
    "created_at": (screenshots.c.id,),
    "observed_at": (screenshots.c.observed_at, screenshots.c.id),
}


@dataclass(frozen=True, slots=True)
class InventoryFilter:
    """Conditions for an inventory query. Unset fields match everything."""

    target_id: UUID | None = None
    asset_id: UUID | None = None
    run_id: UUID | None = None
    """The run that first found the entry."""
    include_gone: bool = False
    severity: Sequence[str] = ()
    status: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _EntryRow:
    id: UUID
    target_id: UUID
    run_id: UUID | None
    first_seen: datetime
    last_seen: datetime


@dataclass(frozen=True, slots=True)
class AssetRow(_EntryRow):
    value: str
    is_primary: bool
    enabled: bool
    records: dict[str, list[str]]
    addresses: list[Address]
    created_at: datetime
    gone_at: datetime | None


@dataclass(frozen=True, slots=True)
class ServiceRow(_EntryRow):
    asset_id: UUID
    host: str
    port: int
    protocol: str
    address: Address | None
    banner: str | None
    is_tls: bool | None
    scheme: str | None
    url: str | None
    status: int | None
    title: str | None
    server: str | None
    tls: dict[str, object] | None
    technologies: list[str]
    web_seen_at: datetime | None
    closed_at: datetime | None


@dataclass(frozen=True, slots=True)
class UrlRow(_EntryRow):
    asset_id: UUID
    host: str
    service_id: UUID | None
    url: str
    status: int | None
    content_type: str | None
    source: str | None
    gone_at: datetime | None


@dataclass(frozen=True, slots=True)
class FindingRow(_EntryRow):
    asset_id: UUID
    host: str
    service_id: UUID | None
    tool_id: str | None
    check_id: str
    name: str
    severity: str
    url: str | None
    description: str | None
    evidence: str | None
    remediation: str | None
    reference_urls: list[str]
    cwe: list[str]
    status: FindingStatus
    triage: dict[str, object] | None
    resolved_at: datetime | None


@dataclass(frozen=True, slots=True)
class ScreenshotRow:
    id: UUID
    run_id: UUID
    service_id: UUID
    job_id: UUID
    asset_id: UUID
    target_id: UUID
    host: str
    url: str
    width: int
    height: int
    size_bytes: int
    observed_at: datetime


@dataclass(frozen=True, slots=True)
class StoredScreenshot:
    """An image's key in object storage, and the size and hash to verify on download."""

    object_key: str
    size_bytes: int
    sha256: bytes


async def list_assets(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[AssetRow]:
    statement = select(*query.columns(assets, AssetRow)).where(*_conditions(assets, workspace_id, filters))
    if not filters.include_gone:
        statement = statement.where(assets.c.gone_at.is_(None))
    return await fetch_page(conn, statement, ASSET_ORDERS, page, AssetRow)


async def list_services(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[ServiceRow]:
    statement = _select_with_asset(asset_services, ServiceRow, technologies=_technologies())
    statement = statement.where(*_conditions(asset_services, workspace_id, filters))
    if not filters.include_gone:
        statement = statement.where(asset_services.c.closed_at.is_(None))
    return await fetch_page(conn, statement, SERVICE_ORDERS, page, ServiceRow)


async def list_urls(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[UrlRow]:
    statement = _select_with_asset(urls, UrlRow).where(*_conditions(urls, workspace_id, filters))
    if not filters.include_gone:
        statement = statement.where(urls.c.gone_at.is_(None))
    return await fetch_page(conn, statement, URL_ORDERS, page, UrlRow)


async def list_findings(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[FindingRow]:
    """List findings, including resolved ones unless `filters.status` excludes them."""
    statement = _select_with_asset(vulnerabilities, FindingRow)
    statement = statement.where(*_conditions(vulnerabilities, workspace_id, filters))
    if filters.severity:
        statement = statement.where(vulnerabilities.c.severity.in_(filters.severity))
    if filters.status:
        statement = statement.where(vulnerabilities.c.status.in_(filters.status))
    return await fetch_page(conn, statement, FINDING_ORDERS, page, FindingRow)


async def list_screenshots(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[ScreenshotRow]:
    columns = query.columns(
        screenshots, ScreenshotRow, asset_id=assets.c.id, host=assets.c.value, target_id=assets.c.target_id
    )
    statement = (
        select(*columns)
        .join_from(screenshots, asset_services, _references(screenshots, "service_id", asset_services))
        .join(assets, _references(asset_services, "asset_id", assets))
        .where(*_conditions(screenshots, workspace_id, filters))
    )
    return await fetch_page(conn, statement, SCREENSHOT_ORDERS, page, ScreenshotRow)


async def get_screenshot(conn: Connection, workspace_id: UUID, screenshot_id: UUID) -> StoredScreenshot:
    """Return the location of a screenshot's image, or raise `NotFound`."""
    statement = select(*query.columns(screenshots, StoredScreenshot)).where(
        screenshots.c.workspace_id == workspace_id, screenshots.c.id == screenshot_id
    )
    row = await query.fetch_optional(conn, statement, StoredScreenshot)
    return require_found(row, "screenshot", screenshot_id)


def _select_with_asset(table: FromClause, row_type: type, **computed: ColumnElement[Any]) -> Statement:
    columns = query.columns(table, row_type, host=assets.c.value, target_id=assets.c.target_id, **computed)
    return select(*columns).join_from(table, assets, _references(table, "asset_id", assets))


def _references(child: FromClause, column: str, parent: FromClause) -> query.Condition:
    return (parent.c.workspace_id == child.c.workspace_id) & (parent.c.id == child.c[column])


def _conditions(table: FromClause, workspace_id: UUID, filters: InventoryFilter) -> list[query.Condition]:
    """Build the tenant and filter conditions for a statement that includes `assets`."""
    optional = (
        (assets.c.target_id, filters.target_id),
        (assets.c.id, filters.asset_id),
        (table.c.run_id, filters.run_id),
    )
    conditions = [column == value for column, value in optional if value is not None]
    return [table.c.workspace_id == workspace_id, *conditions]


def _technologies() -> ColumnElement[list[str]]:
    label = technologies.c.name + func.coalesce(" " + technologies.c.version, "")
    labels = func.array_agg(aggregate_order_by(label, technologies.c.name), type_=ARRAY(Text))
    return (
        select(func.coalesce(labels, array([], type_=Text)))
        .where(
            technologies.c.workspace_id == asset_services.c.workspace_id,
            technologies.c.service_id == asset_services.c.id,
        )
        .scalar_subquery()
    )
