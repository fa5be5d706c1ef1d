"""Request and response models for job limits and rate limits."""

from datetime import datetime
from typing import Annotated, Self
from uuid import UUID

from pydantic import Field, model_validator

from api.schemas import ReasonRequest, ResponseModel, StepName
from runlane.core.rate import MAX_RATE
from runlane.registry.policies.concurrency import MAX_LIMIT

Number = Annotated[int, Field(ge=1, le=MAX_LIMIT)]


class JobLimitCaps(ReasonRequest):
    """The maximum number of concurrent jobs and of job starts per minute. An omitted value is unlimited."""

    max_in_progress: Number | None = Field(default=None, description="Maximum number of concurrent jobs.")
    per_minute: Number | None = Field(default=None, description="Maximum jobs started in any 60 seconds.")


class NewJobLimit(JobLimitCaps):
    """A request to limit how many jobs may run at once or start per minute.

    The limit applies to the whole workspace, or to one toolset in it.
    """

    toolset: StepName | None = Field(default=None, description="Omit to limit all toolsets combined.")


class NewPlatformJobLimit(JobLimitCaps):
    """A job limit for one toolset. The jobs of all workspaces count toward it."""

    toolset: StepName


class JobLimit(ResponseModel):
    """A cap on concurrent jobs, on jobs started per minute, or on both."""

    id: UUID
    workspace_id: UUID | None = Field(description="Null for a platform limit.")
    toolset: str | None
    max_in_progress: int | None
    per_minute: int | None
    created_at: datetime


class JobLimitWithUsage(JobLimit):
    """A job limit and its current usage."""

    in_progress: int
    last_minute: int = Field(description="Jobs started in the last 60 seconds.")


class JobLimits(ResponseModel):
    items: list[JobLimitWithUsage]


PerSecond = Annotated[int, Field(ge=1, le=MAX_RATE, description="Maximum packets or requests per second.")]


class NewPlatformRateLimit(ReasonRequest):
    """A rate limit that applies separately to each target in every workspace."""

    per_second: PerSecond


class NewRateLimit(NewPlatformRateLimit):
    """A request to limit the packets or requests per second that scan jobs send in total.

    The limit covers the scans of one target, of one internal network, or of the whole workspace.
    """

    target_id: UUID | None = Field(default=None, description="Limit only this target.")
    network_id: UUID | None = Field(default=None, description="Limit only this internal network.")

    @model_validator(mode="after")
    def _check_single_scope(self) -> Self:
        if self.target_id and self.network_id:
            raise ValueError(
                "A rate limit can apply to one target or one network. Set at most one of `target_id` and "
                "`network_id`."
            )
        return self


class RateLimit(ResponseModel):
    """A cap on packets or requests per second."""

    id: UUID
    workspace_id: UUID | None = Field(description="Null for the platform's per-target limit.")
    target_id: UUID | None
    network_id: UUID | None
    per_second: int
    created_by: str | None
    created_at: datetime


class RateLimits(ResponseModel):
    items: list[RateLimit]
