"""Request and response models for scan exclusions."""

from datetime import datetime
from typing import Annotated, Self
from uuid import UUID

from pydantic import Field, StringConstraints, model_validator

from api.schemas import Answer, NetworkRef, Printable, ReasonRequest
from runlane.tools.exclusions import ExclusionKind

Value = Annotated[Printable, StringConstraints(min_length=1, max_length=253)]


class NewPlatformExclusion(ReasonRequest):
    """What no workspace may scan."""

    kind: ExclusionKind = Field(description="domain: the name and all below it; host: that name only")
    value: Value


class NewExclusion(NewPlatformExclusion):
    """What the workspace does not scan."""

    target_id: UUID | None = Field(default=None, description="only in jobs of this target")
    network: NetworkRef = Field(
        default=None, description="only in this internal network: its name or id; null: wherever it is"
    )

    @model_validator(mode="after")
    def _is_about_one(self) -> Self:
        if self.target_id and self.network:
            raise ValueError("an exclusion is of one target, of one network, or of the workspace")
        return self


class Exclusion(Answer):
    """An exclusion."""

    id: UUID
    workspace_id: UUID | None = Field(description="null: of the platform, it counts in every workspace")
    target_id: UUID | None
    network_id: UUID | None = Field(description="only in this internal network; null: wherever it is")
    kind: ExclusionKind
    value: str
    reason: str | None
    created_by: str | None
    created_at: datetime


class ExclusionSet(Exclusion):
    """An exclusion that was made, and how many jobs it ended; 0 if it had been there before."""

    jobs: int


class Exclusions(Answer):
    """Exclusions that count."""

    items: list[Exclusion]
