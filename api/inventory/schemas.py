"""Request and response models for hosts, services, URLs, findings and screenshots."""

import re
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from typing import Annotated, Literal, Self, cast
from uuid import UUID

from pydantic import AfterValidator, BeforeValidator, Field, StringConstraints, model_validator

from api.dependencies import PageQuery
from api.integrations.schemas import IntegrationName
from api.schemas import Printable, RequestModel, ResponseModel, ScopeParams
from runlane.alerts.integrations.tickets import FindingTicket
from runlane.core.errors import Invalid
from runlane.core.read_models import described, read_model
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.findings.triage import MAX_FINDINGS, FindingChanges, ManualStatus
from runlane.inventory.lists.queries import (
    Finding,
    InventoryFilter,
    Service,
    Severity,
    Verdict,
)
from runlane.inventory.sources.marks import HostMark
from runlane.knowledge.documents.queries import SubjectRow
from runlane.scanning.tools.intent import Access
from runlane.workspaces.api_keys import Principal

StatusFilter = Literal["open", "confirmed", "resolved", "closed", "accepted", "false_positive", "any"]
SearchText = Annotated[Printable, StringConstraints(min_length=1, max_length=253)]


def _split_commas(values: object) -> object:
    texts = [values] if isinstance(values, str) else values
    return (
        [part.strip() for text in texts for part in str(text).split(",")]
        if isinstance(texts, list)
        else values
    )


_COMMAS = BeforeValidator(_split_commas)


def _parse_since(text: str) -> datetime:
    if age := re.fullmatch(r"([0-9]{1,4})([hdw])", text):
        return datetime.now(UTC) - timedelta(hours=int(age[1]) * {"h": 1, "d": 24, "w": 168}[age[2]])
    try:
        moment = datetime.fromisoformat(text)
        return moment.replace(tzinfo=moment.tzinfo or UTC).astimezone(UTC)
    except ValueError, OverflowError:
        raise ValueError(f"{text!r} is neither an age such as 7d nor a date such as 2030-01-31.") from None


def _validate_since(text: str) -> str:
    _parse_since(text)
    return text


def _validate_last_day(day: date) -> date:
    if day < datetime.now(UTC).date():
        raise ValueError(f"{day} has passed. Choose today or a later day.")
    return day


def _resolve_assignee(name: str, caller: Principal) -> str:
    if name == "me" and caller.actor_type != "member":
        raise Invalid("An API key cannot use 'me'. Give a member's email address.", code="finding.assignee")
    return (caller.name if name == "me" else name).lower()


class TriageResponse(ResponseModel):
    """The result of triaging one or more findings."""

    changed: int = Field(description="The number of findings that changed or got a comment.")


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


@read_model
class ServiceDetail(Service):
    """A service with its latest HTTP response."""

    response: HttpResponse | None
    advisory_coverage: list[str] = described("What its products were matched with, in words.")


class TicketRequest(RequestModel):
    """The ticket to create or link."""

    integration: IntegrationName | None = Field(
        None, description="The tracker's name or ID. Optional if the workspace has only one."
    )
    link: Annotated[Printable, StringConstraints(min_length=1, max_length=500)] | None = Field(
        None, description="An existing ticket's URL, number or key. Without it, a ticket is created."
    )


@read_model
class FindingDetail(Finding):
    """A finding with its tickets, and information about its CVEs from security advisories.

    The advisories never change the severity that the scanner reported.
    """

    advisories: list[SubjectRow]
    tickets: list[FindingTicket]


class EntryFilters(ScopeParams):
    """The filters that every inventory list accepts."""

    host_id: UUID | None = Field(None, description="Filter by host ID.")
    run: UUID | None = Field(None, description="Filter by the ID of a run that saw the entry.")
    port: Annotated[list[Annotated[int, Field(ge=1, le=65_535)]], _COMMAS] = Field(
        [], max_length=100, description="Filter by port. May be repeated."
    )
    search: SearchText | None = Field(
        None, description="An address or CIDR range, or part of a host, URL, name or banner."
    )
    product: SearchText | None = Field(None, description="Part of the service's product or `Server` header.")
    technology: SearchText | None = Field(None, description="Part of a technology's name and version.")
    title: SearchText | None = Field(None, description="Part of the service's page title.")
    access: Access | None = Field(None, description="`open` for sites that open without a login.")
    mark: HostMark | None = Field(None, description="Filter by a mark that sources gave the host.")
    unowned: bool | None = Field(None, description="The host is in no project.")

    @property
    def filters(self) -> InventoryFilter:
        """The parameters that need no conversion have the names of the filter's fields."""
        plain = {name: value for name, value in self if name in InventoryFilter.__match_args__}
        return InventoryFilter(self.scope, self.host_id, self.run, **plain)


class EntryQuery(EntryFilters, PageQuery):
    """A page of an inventory list."""


class InventoryQuery(EntryQuery):
    """Filters for hosts, services and URLs."""

    gone: bool = Field(
        False, description="Include entries that later runs no longer found. Implied by `run`."
    )

    @property
    def filters(self) -> InventoryFilter:
        return replace(super().filters, include_gone=self.gone or self.run is not None)


class ServiceQuery(InventoryQuery):
    """Filters for services."""

    per_host: bool = Field(False, description="Repeat a service for each host that reaches it.")


class FindingFilters(EntryFilters):
    """Filters for findings. Lists may be comma-separated or repeated."""

    severity: Annotated[list[Severity], _COMMAS] = Field([], max_length=5, description="Filter by severity.")
    status: Annotated[list[StatusFilter], _COMMAS] = Field(
        [], max_length=6, description="Filter by status. Lists default to `open,confirmed`."
    )
    kind: Literal["finding", "exposure"] | None = Field(
        None, description="Reported by a scanner, or inferred from a version."
    )
    verdict: Annotated[list[Verdict], _COMMAS] = Field([], max_length=5, description="Filter by verdict.")
    assignee: SearchText | None = Field(None, description="A member's email address, `me` or `none`.")
    exploited: bool | None = Field(None, description="Known to be exploited by attackers.")
    overdue: bool | None = Field(None, description="Open after its due date.")
    undated: bool | None = Field(None, description="Without a due date.")
    postponed: bool | None = Field(
        None, description="Given a later date than the project's or a lower severity."
    )
    since: Annotated[SearchText, AfterValidator(_validate_since)] | None = Field(
        None, description="First seen since a date, a time, or an age such as `24h`, `7d` or `4w`."
    )
    service: UUID | None = Field(None, description="Filter by service ID.")
    group: SearchText | None = Field(None, description="Filter by the key of a group.")
    check: SearchText | None = Field(None, description="Filter by check ID.")
    cve: str | None = Field(
        None, pattern=r"^[Cc][Vv][Ee]-[0-9]{4}-[0-9]{1,19}$", description="Filter by CVE ID."
    )

    def resolve(self, caller: Principal) -> InventoryFilter:
        return replace(
            self.filters,
            status=tuple(FindingStatus) if "any" in self.status else self.status or OPEN_STATUSES,
            assignee=self.assignee and _resolve_assignee(self.assignee, caller),
            since=_parse_since(self.since) if self.since else None,
            service_id=self.service,
        )


class FindingQuery(FindingFilters, PageQuery):
    """A page of findings or of their groups."""


class TriageRequest(RequestModel):
    """Changes to a finding. An omitted field is kept, and null clears it. Dates are in UTC."""

    status: ManualStatus | None = Field(
        None,
        description="`resolved` reports a fix. The finding ends when a retest or scan no longer sees it.",
    )
    accepted_until: Annotated[date, AfterValidator(_validate_last_day)] | None = Field(
        None, description="With the status `accepted`: the finding reopens after this day."
    )
    severity_override: Severity | None = None
    reason: Annotated[Printable, StringConstraints(min_length=1, max_length=1000)] | None = Field(
        None, description="Required to change the status or severity, and to move or remove a due date."
    )
    assignee: SearchText | None = Field(None, description="A member's email address, or `me`.")
    due_on: date | None = None
    comment: (
        Annotated[
            str,
            StringConstraints(min_length=1, max_length=2000, strip_whitespace=True, pattern=r"^[^\x00]*$"),
        ]
        | None
    ) = None

    @model_validator(mode="after")
    def _check_changes(self) -> Self:
        given = self.model_fields_set
        if not (given & FindingChanges.__optional_keys__ or self.comment):
            raise ValueError("Nothing to change. Give a status, severity, assignee, due date or comment.")
        if "status" in given and self.status is None:
            raise ValueError("The status cannot be null. Omit it to keep it.")
        if "accepted_until" in given and self.status is not FindingStatus.ACCEPTED:
            raise ValueError("Only an accepted risk can expire. Set the status to accepted.")
        if given & {"status", "severity_override"} and not self.reason:
            raise ValueError("Give a reason for changing the status or severity.")
        return self

    def resolve(self, caller: Principal) -> FindingChanges:
        changes = self.model_dump(include=self.model_fields_set & FindingChanges.__optional_keys__)
        if self.assignee:
            changes["assignee"] = _resolve_assignee(self.assignee, caller)
        return cast("FindingChanges", changes)


class BulkTriageRequest(TriageRequest):
    """Changes to the listed findings, or to all that match a filter."""

    findings: list[UUID] = Field([], max_length=MAX_FINDINGS, description="The findings' IDs.")
    filter: FindingFilters | None = Field(None, description="Also requires `inventory:read`.")

    @model_validator(mode="after")
    def _check_selection(self) -> Self:
        if bool(self.findings) == (self.filter is not None):
            raise ValueError("Give either `findings` or `filter`.")
        return self
