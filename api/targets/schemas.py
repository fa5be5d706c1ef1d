"""Request and response models for targets and target groups."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import (
    GroupNames,
    NetworkRef,
    Printable,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    TagName,
    TagNames,
    TargetIds,
)
from runlane.inventory.targets.service import TargetFilter
from runlane.scanning.tools.targets import FileFormat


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


class Target(ResponseModel):
    """A domain, IP address or CIDR to scan."""

    id: UUID
    kind: str
    value: str
    network_id: UUID | None = Field(description="The internal network that the target is in, if any.")
    tags: list[str]
    created_at: datetime


class ImportLineError(ResponseModel):
    """An error in one line of an import. Line numbers start at 1."""

    line: int
    code: str
    detail: str


class TargetsImported(ResponseModel):
    """The result of an import. If there are errors, nothing was imported."""

    added: int = Field(description="The number of targets that were created.")
    known: int = Field(description="The number of targets that already existed.")
    tagged: int = Field(description="The number of existing targets that gained tags.")
    errors: list[ImportLineError]


class TargetQuery(PageQuery):
    """Filters for listing targets."""

    value: Printable | None = Field(None, max_length=253, description="Match this exact normalized value.")
    tag: list[TagName] = Field(default=[], max_length=20, description="Require this tag. Repeatable.")
    network: Printable | None = Field(None, max_length=100, description="An internal network's name or ID.")
    search: Printable | None = Field(None, max_length=253, description="Part of the value.")

    @property
    def filters(self) -> TargetFilter:
        return TargetFilter(self.value, self.tag, self.network, self.search)


class MoveTargetRequest(ReasonRequest):
    """A request to move a scan target into an internal network, or out of one."""

    network: NetworkRef


class UpdateTagsRequest(ReasonRequest):
    """A selection of targets, and the tags to add to and remove from them."""

    targets: TargetIds = Field(default_factory=list)
    groups: GroupNames = Field(default_factory=list)
    tags: TagNames = Field(default_factory=list)
    add: list[TagName] = Field(default_factory=list, max_length=20)
    remove: list[TagName] = Field(default_factory=list, max_length=20)


class UpdateTagsResult(ResponseModel):
    """The result of a tag update."""

    changed: int = Field(description="The number of targets whose tags changed.")


GroupName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]
GroupTags = Annotated[
    list[TagName], Field(max_length=20, description="Targets with all of these tags belong to the group.")
]


class NewGroup(RequestModel):
    """A target group to create."""

    name: GroupName
    tags: GroupTags = Field(default_factory=list)


class GroupPatch(RequestModel):
    """Changes to a target group. Omitted fields are kept."""

    name: GroupName | None = None
    tags: GroupTags | None = None


class GroupMembers(ReasonRequest):
    """The targets to add to or remove from a group. Set at least one of `targets`, `values` and `tags`."""

    targets: list[UUID] = Field(default_factory=list, max_length=10_000, description="Target IDs.")
    values: list[Annotated[Printable, StringConstraints(max_length=253)]] = Field(
        default_factory=list, max_length=10_000, description="Target values, such as domain names."
    )
    tags: TagNames = Field(default_factory=list)


class Group(ResponseModel):
    """A named set of targets."""

    id: UUID
    name: str
    tags: list[str]
    version: int = Field(description="Increases with every change. Also returned as the `ETag`.")
    created_by: str | None
    created_at: datetime


class GroupDetail(Group):
    """A target group with its member counts."""

    members: int = Field(description="The number of explicitly added targets.")
    targets: int = Field(description="The total number of targets, including those matched by tags.")


class GroupChanged(GroupDetail):
    """A target group, as it is after targets were added to it or removed from it."""

    changed: int = Field(description="The number of members added or removed.")
