"""Request and response models for targets."""

from pydantic import Field

from api.dependencies import PageQuery
from api.schemas import (
    NetworkRef,
    Printable,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    ScopeField,
    ScopeParams,
    TagName,
)
from runlane.inventory.targets.service import TargetFilter
from runlane.scanning.tools.targets import FileFormat
from runlane_sdk.scope import Entries


class NewTarget(RequestModel):
    """A target to create."""

    value: str = Field(max_length=1000, description="A domain, IP address or CIDR.", examples=["example.com"])
    network: NetworkRef = None


class TargetImport(RequestModel):
    """A request to create scan targets from the contents of a file."""

    format: FileFormat = FileFormat.NDJSON
    network: NetworkRef = None
    text: str = Field(
        description="CSV rows of a target and its tags, or NDJSON with `value` and `tags`.",
        examples=['{"value": "example.com", "tags": ["shop"]}'],
    )


class TargetQuery(ScopeParams, PageQuery):
    """Filters for listing targets."""

    value: Entries = Field(default=[], description="An exact normalized value. Repeatable.")
    network: Printable | None = Field(None, max_length=100, description="An internal network's name or ID.")
    search: Printable | None = Field(None, max_length=253, description="Part of the value.")

    @property
    def filters(self) -> TargetFilter:
        return TargetFilter(self.value, self.scope, self.network, self.search)


class UpdateTagsRequest(ReasonRequest):
    """A selection of targets or hosts, and the tags to add to and remove from them."""

    scope: ScopeField
    add: list[TagName] = Field(default_factory=list, max_length=20)
    remove: list[TagName] = Field(default_factory=list, max_length=20)


class UpdateTagsResult(ResponseModel):
    """The result of a tag update."""

    changed: int = Field(description="The number of targets or hosts whose tags changed.")
