"""Request and response models for scan exclusions."""

from datetime import datetime
from typing import Annotated, Self
from uuid import UUID

from pydantic import Field, StringConstraints, model_validator

from api.schemas import NetworkRef, Printable, ReasonRequest, ResponseModel
from runlane.scanning.tools.exclusions import ExclusionKind

Value = Annotated[Printable, StringConstraints(min_length=1, max_length=253)]


class NewPlatformExclusion(ReasonRequest):
    """A domain, host, network or port that no workspace may scan."""

    kind: ExclusionKind = Field(description="`domain` includes subdomains; `host` matches only the name.")
    value: Value


class NewExclusion(NewPlatformExclusion):
    """A request to exclude a domain, host, network or port from scanning.

    The exclusion can apply to the whole workspace, to one target or to one internal network.
    """

    target_id: UUID | None = Field(default=None, description="Apply only to this target.")
    network: NetworkRef = Field(default=None, description="Apply only in this internal network (name or id).")

    @model_validator(mode="after")
    def _check_single_scope(self) -> Self:
        if self.target_id and self.network:
            raise ValueError(
                "An exclusion can be limited to one target or one network. Set at most one of `target_id` "
                "and `network`."
            )
        return self


class Exclusion(ResponseModel):
    """A domain, host, network or port that must not be scanned."""

    id: UUID
    workspace_id: UUID | None = Field(description="Null for a platform exclusion.")
    target_id: UUID | None
    network_id: UUID | None = Field(description="The internal network that the exclusion applies to, if any.")
    kind: ExclusionKind
    value: str
    reason: str | None
    created_by: str | None
    created_at: datetime


class CreatedExclusion(Exclusion):
    """The response to a request to create a scan exclusion.

    `jobs` is the number of jobs that the request skipped or cancelled. It is 0 if the exclusion already
    existed.
    """

    jobs: int


class Exclusions(ResponseModel):
    items: list[Exclusion]
