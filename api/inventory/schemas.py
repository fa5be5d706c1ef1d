"""Request and response models for assets, services, URLs, findings and screenshots."""

from datetime import datetime
from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Literal
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import Printable, RequestModel, ResponseModel
from runlane.registry.inventory.queries import InventoryFilter
from runlane.registry.inventory.triage import MAX_FINDINGS, FindingStatus

Severity = Literal["info", "low", "medium", "high", "critical"]


class TriageDecision(ResponseModel):
    """The most recent manual status change of a finding."""

    by: str | None = Field(description="The name of the API key that made the change.")
    reason: str | None
    at: datetime


class TriageRequest(RequestModel):
    """A new status for a finding, and the reason for it."""

    status: FindingStatus
    reason: Annotated[Printable, StringConstraints(min_length=1, max_length=1000)]


class BulkTriageRequest(TriageRequest):
    """A new status for several findings, and the reason for it."""

    findings: list[UUID] = Field(min_length=1, max_length=MAX_FINDINGS, description="The findings' IDs.")


class TriageResponse(ResponseModel):
    """The result of a triage request."""

    changed: int = Field(description="The number of findings whose status or reason changed.")


class _Entry(ResponseModel):
    id: UUID
    run_id: UUID | None = Field(
        description="The run that first found the entry. Null if the run was deleted."
    )
    first_seen: datetime
    last_seen: datetime


class Asset(_Entry):
    """A domain name or IP address that belongs to a target."""

    target_id: UUID
    value: str
    is_primary: bool
    enabled: bool
    records: dict[str, object]
    addresses: list[IPv4Address | IPv6Address]
    created_at: datetime
    gone_at: datetime | None


class _AssetEntry(_Entry):
    asset_id: UUID
    target_id: UUID
    host: str


class Service(_AssetEntry):
    """An open port of an asset and the service behind it."""

    port: int
    protocol: str
    address: IPv4Address | IPv6Address | None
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


class Url(_AssetEntry):
    """A URL found by a crawl."""

    service_id: UUID | None
    url: str
    status: int | None
    content_type: str | None
    source: str | None
    gone_at: datetime | None


class Finding(_AssetEntry):
    """A vulnerability or misconfiguration found on an asset."""

    service_id: UUID | None
    tool_id: str | None
    check_id: str
    name: str
    severity: Severity
    url: str | None
    description: str | None
    evidence: str | None
    remediation: str | None
    reference_urls: list[str]
    cwe: list[str]
    status: FindingStatus
    triage: TriageDecision | None = Field(
        description="The manual triage decision. Null if a scan set the status."
    )
    resolved_at: datetime | None


class Screenshot(ResponseModel):
    """The metadata of a screenshot of a web service."""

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


class ScopeQuery(PageQuery):
    """The filters that every inventory list accepts."""

    target: UUID | None = Field(None, description="Filter by target ID.")
    asset: UUID | None = Field(None, description="Filter by asset ID.")
    run: UUID | None = Field(None, description="Filter by the ID of the run that first recorded the entry.")

    @property
    def filters(self) -> InventoryFilter:
        return InventoryFilter(self.target, self.asset, self.run)


class InventoryQuery(ScopeQuery):
    """Filters for assets, services and URLs."""

    gone: bool = Field(False, description="Include entries that later scans no longer found.")

    @property
    def filters(self) -> InventoryFilter:
        return InventoryFilter(self.target, self.asset, self.run, self.gone)


class FindingQuery(ScopeQuery):
    """Filters for findings."""

    severity: list[Severity] = Field([], max_length=5, description="Filter by severity. May be repeated.")
    status: list[FindingStatus] = Field([], max_length=5, description="Filter by status. May be repeated.")

    @property
    def filters(self) -> InventoryFilter:
        return InventoryFilter(self.target, self.asset, self.run, severity=self.severity, status=self.status)
