"""Request and response models for projects."""

from typing import Annotated

from pydantic import Field, StringConstraints

from api.schemas import Printable, RequestModel
from runlane.bridge.events.payloads.base import FindingSeverity
from runlane.inventory.projects.model import MAX_DAYS_TO_FIX, MAX_RULES, RuleKind

ProjectName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]


class ProjectRule(RequestModel):
    """A rule that adds matching hosts to the project."""

    kind: RuleKind
    value: Annotated[Printable, StringConstraints(min_length=1, max_length=253)]


Rules = Annotated[list[ProjectRule], Field(max_length=MAX_RULES)]


Days = Annotated[int, Field(ge=0, le=MAX_DAYS_TO_FIX)]
Owner = Annotated[Printable, StringConstraints(min_length=1, max_length=320, to_lower=True)]


class ProjectSettings(RequestModel):
    """What a project gives to its findings, and whether it reports on them."""

    owner: Owner | None = Field(
        None, description="The member to whom findings are assigned. Null removes them."
    )
    days_to_fix: dict[FindingSeverity, Days] = Field(
        {}, description="Days until a finding is due, by severity. Other severities get no due date."
    )
    weekly_summary: bool = Field(False, description="Send a summary to the owner and the project's channels.")


class NewProject(ProjectSettings):
    """A project to create."""

    name: ProjectName
    rules: Rules


class ProjectPatch(ProjectSettings):
    """Changes to a project. Omitted fields are kept."""

    name: ProjectName | None = None
    rules: Rules | None = None
