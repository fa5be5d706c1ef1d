"""Request and response models for job limits and rate limits."""

from datetime import datetime
from typing import Annotated, Self
from uuid import UUID

from pydantic import Field, model_validator

from api.schemas import Answer, ReasonRequest, StepName
from runlane.core.rate import MAX_RATE
from runlane.registry.policies.concurrency import MAX_LIMIT

Number = Annotated[int, Field(ge=1, le=MAX_LIMIT)]


class NewNumbers(ReasonRequest):
    """How much there may be. A number that is left out is not limited."""

    max_in_progress: Number | None = Field(default=None, description="jobs in progress at once")
    per_minute: Number | None = Field(default=None, description="claims in any minute")


class NewLimit(NewNumbers):
    """A limit of the workspace, or of one tool set in it."""

    toolset: StepName | None = Field(default=None, description="null: all tools of the workspace together")


class NewToolsetLimit(NewNumbers):
    """A limit of a tool set in all workspaces together."""

    toolset: StepName


class LimitSet(Answer):
    """A limit."""

    id: UUID
    workspace_id: UUID | None = Field(description="null: of a tool set everywhere")
    toolset: str | None
    max_in_progress: int | None
    per_minute: int | None
    created_at: datetime


class Limit(LimitSet):
    """A limit, and how much of it is used up now."""

    in_progress: int
    last_minute: int = Field(description="claims of the last minute")


class Limits(Answer):
    """Limits that count."""

    items: list[Limit]


PerSecond = Annotated[int, Field(ge=1, le=MAX_RATE, description="packets or requests a second")]


class NewPlatformRate(ReasonRequest):
    """What every single target is sent at most, in all workspaces."""

    per_second: PerSecond


class NewRate(NewPlatformRate):
    """What is sent at most to a target, to a network, or by the whole workspace."""

    target_id: UUID | None = Field(default=None, description="a target; all jobs about it together")
    network_id: UUID | None = Field(default=None, description="an internal network; all jobs in it together")

    @model_validator(mode="after")
    def _is_of_one(self) -> Self:
        if self.target_id and self.network_id:
            raise ValueError("a rate is of a target, of a network, or of the workspace")
        return self


class Rate(Answer):
    """A rate."""

    id: UUID
    workspace_id: UUID | None = Field(description="null: of each target everywhere")
    target_id: UUID | None
    network_id: UUID | None
    per_second: int
    created_by: str | None
    created_at: datetime


class Rates(Answer):
    """Rates that count."""

    items: list[Rate]
