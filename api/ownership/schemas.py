"""Request and response models for the origins, tags and notes of hosts, and for related domains."""

from datetime import datetime
from typing import Annotated, Literal
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import ReasonRequest, ResponseModel, ShortValue, TagName
from runlane.inventory.mentions import Doubt, OriginKind
from runlane.inventory.related_domains import RelatedStatus

Note = Annotated[str, StringConstraints(max_length=2000, strip_whitespace=True, pattern=r"^[^\x00]*$")]


class Origin(ResponseModel):
    """One way in which a host was found."""

    kind: OriginKind
    description: str
    first_via: str = Field(description="The target, host, zone, tool, file or source that first named it.")
    last_via: str = Field(description="The one that named it last.")
    first_seen: datetime
    last_seen: datetime
    withdrawn_at: datetime | None = Field(description="Set if the source no longer lists the host.")


class Origins(ResponseModel):
    """All origins of a host, oldest first."""

    items: list[Origin]


class AnnotateHostRequest(ReasonRequest):
    """A host's new tags or note. An omitted field stays as it is."""

    tags: list[TagName] | None = Field(None, max_length=20, description="Replaces the host's own tags.")
    note: Note | None = Field(None, description="Empty text removes the note.")


class RelatedDomain(ResponseModel):
    """A registrable domain outside the targets that a certificate or redirect of a host names."""

    id: UUID
    value: str
    status: RelatedStatus
    network_id: UUID | None = Field(description="The internal network in which it was seen.")
    kind: Literal["certificate", "redirect"]
    host: str = Field(description="The host whose certificate or redirect is the evidence.")
    name: str = Field(description="The name in that certificate or redirect.")
    evidence: str
    doubt: Doubt | None = Field(description="A reason to think that somebody else owns the domain.")
    warning: str | None = Field(description="`doubt` in words.")
    first_seen: datetime
    last_seen: datetime
    decided_by: str | None
    decided_at: datetime | None


class RelatedDomainQuery(PageQuery):
    """Filters for listing related domains."""

    status: RelatedStatus = RelatedStatus.PENDING


class DecideDomainsRequest(ReasonRequest):
    """The related domains to accept or reject."""

    domains: list[ShortValue] = Field(min_length=1, max_length=200, description="Names or IDs.")


class DecidedDomains(ResponseModel):
    """Related domains after a decision."""

    items: list[RelatedDomain]
