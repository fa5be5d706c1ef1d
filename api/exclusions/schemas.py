"""Request and response models for scan exclusions."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field

from api.schemas import NetworkRef, ReasonRequest, ResponseModel, ScopeField
from runlane.scanning.tools.portlists import MAX_PORT
from runlane_sdk.scope import Scope

Port = Annotated[
    Annotated[int, Field(ge=1, le=MAX_PORT)] | None,
    Field(description="Exclude only this port of the scope's hosts, or of all hosts without a scope."),
]


class NewPlatformExclusion(ReasonRequest):
    """Hosts or a port that no workspace may scan. The scope can have only `hosts`."""

    scope: ScopeField
    port: Port = None


class ExclusionOptions(ReasonRequest):
    port: Port = None
    network: NetworkRef = Field(default=None, description="Apply only in this internal network (name or id).")
    allow_unknown_hosts: bool = Field(
        default=False, description="Accept hosts that no target contains, such as those of a third party."
    )


class NewExclusion(ExclusionOptions):
    """A request to exclude the hosts of a scope from scanning, or only one of their ports."""

    scope: ScopeField


class Exclusion(ResponseModel):
    """Hosts, or one of their ports, that must not be scanned."""

    id: UUID
    workspace_id: UUID | None = Field(description="Null for a platform exclusion.")
    scope: Scope
    port: int | None
    network_id: UUID | None = Field(description="The internal network that the exclusion applies to, if any.")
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
