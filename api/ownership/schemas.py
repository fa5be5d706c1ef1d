"""Request and response models for the origins, tags and notes of hosts, and for related domains."""

from typing import Annotated

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import ReasonRequest, ShortValue, TagName
from runlane.inventory.related_domains import RelatedStatus

Note = Annotated[str, StringConstraints(max_length=2000, strip_whitespace=True, pattern=r"^[^\x00]*$")]


class AnnotateHostRequest(ReasonRequest):
    """A host's new tags or note. An omitted field stays as it is."""

    tags: list[TagName] | None = Field(None, max_length=20, description="Replaces the host's own tags.")
    note: Note | None = Field(None, description="Empty text removes the note.")


class RelatedDomainQuery(PageQuery):
    """Filters for listing related domains."""

    status: RelatedStatus = RelatedStatus.PENDING


class DecideDomainsRequest(ReasonRequest):
    """The related domains to accept or reject."""

    domains: list[ShortValue] = Field(min_length=1, max_length=200, description="Names or IDs.")
