"""Request and response models for assets, services, URLs, findings and screenshots."""

from datetime import datetime
from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Literal
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import Answer, Printable, Request
from runlane.registry.inventory.queries import InventoryFilter
from runlane.registry.inventory.triage import MAX_FINDINGS, FindingStatus

Severity = Literal["info", "low", "medium", "high", "critical"]


class Judged(Answer):
    """The word of a person."""

    by: str | None = Field(description="name of the API key")
    reason: str | None
    at: datetime


class Judgement(Request):
    """How a finding is, and why."""

    status: FindingStatus
    reason: Annotated[Printable, StringConstraints(min_length=1, max_length=1000)]


class Judgements(Judgement):
    """How findings are, and why."""

    findings: list[UUID] = Field(min_length=1, max_length=MAX_FINDINGS, description="ids; they must be there")


class FindingsJudged(Answer):
    """What was changed."""

    changed: int = Field(description="findings of which something else was said before")


class _Seen(Answer):
    id: UUID
    run_id: UUID | None = Field(description="the run that saw it first; null when that run is gone")
    first_seen: datetime
    last_seen: datetime


class Asset(_Seen):
    """A name or address of a target."""

    target_id: UUID
    value: str
    is_primary: bool
    enabled: bool
    records: dict[str, object]
    addresses: list[IPv4Address | IPv6Address]
    created_at: datetime
    gone_at: datetime | None


class _OfAsset(_Seen):
    asset_id: UUID
    target_id: UUID
    host: str


class Service(_OfAsset):
    """An open port of an asset and what answers there."""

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


class Url(_OfAsset):
    """A URL that was found."""

    service_id: UUID | None
    url: str
    status: int | None
    content_type: str | None
    source: str | None
    gone_at: datetime | None


class Finding(_OfAsset):
    """Something that is wrong, and where."""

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
    triage: Judged | None = Field(description="who says that it is so; null: what scans have seen")
    resolved_at: datetime | None


class InventoryQuery(PageQuery):
    """Which part of the inventory."""

    target: UUID | None = Field(None, description="id of a target")
    asset: UUID | None = Field(None, description="id of an asset")
    run: UUID | None = Field(None, description="id of the run that saw it first")
    gone: bool = Field(False, description="also what later scans no longer saw")

    @property
    def wanted(self) -> InventoryFilter:
        """The filter as the queries know it."""
        return InventoryFilter(self.target, self.asset, self.run, self.gone)


class FindingQuery(PageQuery):
    """Which findings."""

    target: UUID | None = Field(None, description="id of a target")
    asset: UUID | None = Field(None, description="id of an asset")
    run: UUID | None = Field(None, description="id of the run that saw it first")
    severity: list[Severity] = Field(default_factory=list, max_length=5, description="may be repeated")
    status: list[FindingStatus] = Field(default_factory=list, max_length=5, description="may be repeated")

    @property
    def wanted(self) -> InventoryFilter:
        """The filter as the queries know it."""
        return InventoryFilter(self.target, self.asset, self.run, severity=self.severity, status=self.status)


class Screenshot(Answer):
    """A screenshot that a run has taken of a web service."""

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


class ScreenshotQuery(PageQuery):
    """Which screenshots."""

    target: UUID | None = Field(None, description="id of a target")
    asset: UUID | None = Field(None, description="id of an asset")
    run: UUID | None = Field(None, description="id of the run that took it")

    @property
    def wanted(self) -> InventoryFilter:
        """The filter as the queries know it."""
        return InventoryFilter(self.target, self.asset, self.run)
