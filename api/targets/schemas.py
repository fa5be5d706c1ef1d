"""Request and response models for targets and target groups."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import (
    Answer,
    GroupNames,
    NetworkRef,
    Printable,
    ReasonRequest,
    Request,
    TagName,
    TagNames,
    TargetIds,
)
from runlane.tools.targets import FileFormat


class NewTarget(Request):
    """What to scan from now on."""

    value: str = Field(
        max_length=1000, description="a domain, an address or a network", examples=["example.com"]
    )
    network: NetworkRef = None


class TargetImport(Request):
    """A file of targets."""

    format: FileFormat = FileFormat.NDJSON
    network: NetworkRef = None
    text: str = Field(
        description="the file: CSV lines of a target and its tags, or NDJSON of `value` and `tags`",
        examples=['{"value": "example.com", "tags": ["shop"]}'],
    )


class Target(Answer):
    """A target."""

    id: UUID
    kind: str
    value: str
    network_id: UUID | None = Field(description="internal network that it is in")
    tags: list[str]
    created_at: datetime


class ImportLineError(Answer):
    """What is wrong with a line of a file; the first line is 1."""

    line: int
    code: str
    detail: str


class TargetsImported(Answer):
    """What an import did: nothing, if it has faults."""

    added: int
    known: int = Field(description="were targets already")
    tagged: int = Field(description="known targets that got more tags")
    faults: list[ImportLineError]


class TargetQuery(PageQuery):
    """Which targets."""

    value: Printable | None = Field(None, max_length=253, description="the target of exactly this spelling")
    tag: list[TagName] = Field(default=[], max_length=20, description="repeatable: with all of these tags")
    network: Printable | None = Field(None, max_length=100, description="in this network, by name or id")


class MoveTargetRequest(ReasonRequest):
    """Where a target is from now on."""

    network: NetworkRef


class UpdateTagsRequest(ReasonRequest):
    """Which targets get and lose which tags."""

    targets: TargetIds = Field(default_factory=list)
    groups: GroupNames = Field(default_factory=list)
    tags: TagNames = Field(default_factory=list)
    add: list[TagName] = Field(default_factory=list, max_length=20)
    remove: list[TagName] = Field(default_factory=list, max_length=20)


class UpdateTagsResult(Answer):
    """What was changed."""

    changed: int = Field(description="targets whose tags are others now")


GroupName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]
GroupTags = Annotated[
    list[TagName], Field(max_length=20, description="targets with all of these tags are in the group")
]


class NewGroup(Request):
    """A group to be made."""

    name: GroupName
    tags: GroupTags = Field(default_factory=list)


class GroupPatch(Request):
    """What is to be changed; what is left out stays."""

    name: GroupName | None = None
    tags: GroupTags | None = None


class GroupMembers(ReasonRequest):
    """Targets that come in or leave: any of these, at least one."""

    targets: list[UUID] = Field(default_factory=list, max_length=10_000, description="ids of targets")
    values: list[Annotated[Printable, StringConstraints(max_length=253)]] = Field(
        default_factory=list, max_length=10_000, description="targets by their spelling"
    )
    tags: TagNames = Field(default_factory=list)


class Group(Answer):
    """A group in a list."""

    id: UUID
    name: str
    tags: list[str]
    version: int = Field(description="counts its changes; as `ETag` it is what `If-Match` says")
    created_by: str | None
    created_at: datetime


class GroupDetail(Group):
    """A group with its size."""

    members: int = Field(description="targets that were taken in one by one")
    targets: int = Field(description="all that are in it now, with those that its tags take in")


class GroupChanged(GroupDetail):
    """A group after its members were changed."""

    changed: int = Field(description="members that came in or left")
