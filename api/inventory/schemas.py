"""Request and response models for assets, services, URLs, findings and screenshots."""

from dataclasses import replace
from datetime import datetime
from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Literal
from uuid import UUID

from pydantic import AfterValidator, Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import Printable, RequestModel, ResponseModel
from runlane.knowledge.queries import SubjectRow
from runlane.registry.inventory.queries import InventoryFilter
from runlane.registry.inventory.triage import MAX_FINDINGS, FindingStatus
from runlane.tools.hosts import normalize_host

Severity = Literal["info", "low", "medium", "high", "critical"]
SearchText = Annotated[Printable, StringConstraints(min_length=1, max_length=253)]


class TriageDecision(ResponseModel):
    """The most recent manual status change of a finding."""

    by: str | None = Field(description="The name of the member or API key that made the change.")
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
    """The result of changing the status of one or more findings."""

    changed: int = Field(description="The number of findings whose status or reason changed.")


class _Entry(ResponseModel):
    id: UUID
    run_id: UUID | None = Field(
        description="The run that first found the entry. Null if the run was deleted."
    )
    first_seen: datetime
    last_seen: datetime
    stale_at: datetime | None = Field(description="Set if no scan has confirmed the entry for a long time.")


class Asset(_Entry):
    """A domain name or IP address that belongs to a scan target, such as a discovered subdomain."""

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


class DeletedAsset(ResponseModel):
    """An asset that has been deleted."""

    id: UUID
    target_id: UUID
    value: str


class Service(_AssetEntry):
    """An open port on a host, and the service that listens on it."""

    port: int
    protocol: str
    address: IPv4Address | IPv6Address | None
    banner: str | None
    service: str | None = Field(description="The application protocol, such as `ssh`.")
    product: str | None
    version: str | None
    cpe: list[str]
    is_tls: bool | None
    scheme: str | None
    url: str | None
    status: int | None
    title: str | None
    server: str | None
    tls: dict[str, object] | None = Field(description="The TLS session and certificate.")
    technologies: list[str]
    web_seen_at: datetime | None
    closed_at: datetime | None


class HttpRedirect(ResponseModel):
    """A URL that responded with a redirect."""

    url: str
    status: int


class HttpResponse(ResponseModel):
    """A web service's response to `GET /`. Hashes are hexadecimal."""

    headers: dict[str, str]
    redirects: list[HttpRedirect]
    final_url: str | None
    content_type: str | None
    content_length: int | None
    body_sha256: str | None
    favicon_sha256: str | None


class ServiceDetail(Service):
    """A service with its latest HTTP response."""

    response: HttpResponse | None


class Url(_AssetEntry):
    """A URL found by a crawl."""

    service_id: UUID | None
    url: str
    status: int | None
    content_type: str | None
    source: str | None
    gone_at: datetime | None


class FindingMatch(ResponseModel):
    """One location, such as a URL, at which a scanner detected a finding. A finding can have several."""

    matched_at: str | None = None
    evidence: str | None = None
    reproduction: str | None = None


class Finding(_AssetEntry):
    """A vulnerability or misconfiguration found on an asset."""

    service_id: UUID | None
    tool_id: str | None
    check_id: str
    name: str
    severity: Severity
    location: str = Field(description="The URL, `host:port` or host.")
    url: str | None
    port: int | None
    protocol: str | None
    discriminator: str | None = Field(description="Distinguishes findings of one check at one location.")
    matched_at: str | None = Field(description="The location exactly as the tool reported it.")
    description: str | None
    evidence: str | None
    remediation: str | None
    reference_urls: list[str]
    reproduction: str | None
    matches: list[FindingMatch]
    cwe: list[str]
    cve: list[str]
    cvss_score: float | None
    cvss_vector: str | None
    epss_score: float | None
    cpe: list[str]
    tags: list[str]
    status: FindingStatus
    triage: TriageDecision | None = Field(
        description="The manual triage decision. Null if a scan set the status."
    )
    resolved_at: datetime | None


class FindingDetail(Finding):
    """A finding, with information about its CVEs from security advisories.

    The advisories never change the severity that the scanner reported.
    """

    advisories: list[SubjectRow]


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
    run: UUID | None = Field(None, description="Filter by the ID of a run that saw the entry.")
    host: Annotated[SearchText, AfterValidator(normalize_host)] | None = Field(
        None, description="Filter by host name or address."
    )
    port: list[Annotated[int, Field(ge=1, le=65_535)]] = Field(
        [], max_length=100, description="Filter by port. May be repeated."
    )
    search: SearchText | None = Field(None, description="Part of a host, address, URL, name or banner.")
    product: SearchText | None = Field(None, description="Part of the service's product or `Server` header.")
    technology: SearchText | None = Field(None, description="Part of a technology's name and version.")
    title: SearchText | None = Field(None, description="Part of the service's page title.")

    @property
    def filters(self) -> InventoryFilter:
        return InventoryFilter(
            self.target,
            self.asset,
            self.run,
            host=self.host,
            port=self.port,
            product=self.product,
            technology=self.technology,
            title=self.title,
            search=self.search,
        )


class InventoryQuery(ScopeQuery):
    """Filters for assets, services and URLs."""

    gone: bool = Field(
        False, description="Include entries that later scans no longer found. Implied by `run`."
    )

    @property
    def filters(self) -> InventoryFilter:
        return replace(super().filters, include_gone=self.gone or self.run is not None)


class FindingQuery(ScopeQuery):
    """Filters for findings."""

    severity: list[Severity] = Field([], max_length=5, description="Filter by severity. May be repeated.")
    status: list[FindingStatus] = Field([], max_length=5, description="Filter by status. May be repeated.")
    check: SearchText | None = Field(None, description="Filter by check ID.")
    cve: str | None = Field(
        None, pattern=r"^[Cc][Vv][Ee]-[0-9]{4}-[0-9]{1,19}$", description="Filter by CVE ID."
    )

    @property
    def filters(self) -> InventoryFilter:
        return replace(
            super().filters, severity=self.severity, status=self.status, check=self.check, cve=self.cve
        )
