"""Request and response models for projects."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints

from api.schemas import Answer, Printable, Request
from runlane.projects.model import MAX_RULES, RuleKind

ProjectName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]


class ProjectRule(Request):
    """A rule: an asset that it fits is in the project."""

    kind: RuleKind
    value: Annotated[Printable, StringConstraints(min_length=1, max_length=253)]


Rules = Annotated[list[ProjectRule], Field(max_length=MAX_RULES)]


class NewProject(Request):
    """A project to be made."""

    name: ProjectName
    rules: Rules


class ProjectPatch(Request):
    """What is to be changed; what is left out stays."""

    name: ProjectName | None = None
    rules: Rules | None = None


class NormalizedProjectRule(Answer):
    """A rule in its one spelling; of a group or a target: its id."""

    kind: RuleKind
    value: str


class Project(Answer):
    """A project in a list."""

    id: UUID
    name: str
    version: int = Field(description="counts its changes; as `ETag` it is what `If-Match` says")
    created_by: str | None
    created_at: datetime


class ProjectDetail(Project):
    """A project with its rules and its size."""

    rules: list[NormalizedProjectRule]
    assets: int = Field(description="that are in it now; after a change of rules it takes a moment")


class ProjectAsset(Answer):
    """An asset that is in a project."""

    id: UUID
    target_id: UUID
    value: str
    since: datetime
