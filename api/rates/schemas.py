"""Request and response models for rate limits."""

from datetime import datetime
from typing import Annotated, Self
from uuid import UUID

from pydantic import Field, model_validator

from api.schemas import ReasonRequest, ResponseModel
from runlane.core.rate import MAX_RATE

PerSecond = Annotated[int, Field(ge=1, le=MAX_RATE, description="Maximum packets or requests per second.")]


class NewPlatformRateLimit(ReasonRequest):
    """A rate limit that applies separately to each target in every workspace."""

    per_second: PerSecond


class NewRateLimit(NewPlatformRateLimit):
    """A request to limit the packets or requests per second that scan jobs send in total.

    The limit covers the runs of one target, of one internal network, or of the whole workspace.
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
