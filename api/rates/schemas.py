"""Request and response models for rate limits."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field

from api.schemas import NetworkRef, ReasonRequest, ResponseModel, ScopeField
from runlane.core.rate import MAX_RATE
from runlane_sdk.scope import Scope

PerSecond = Annotated[int, Field(ge=1, le=MAX_RATE, description="Maximum packets or requests per second.")]


class NewPlatformRateLimit(ReasonRequest):
    """A rate limit that applies separately to each target in every workspace."""

    per_second: PerSecond


class RateLimitOptions(NewPlatformRateLimit):
    network: NetworkRef = Field(default=None, description="Limit only this internal network (name or id).")


class NewRateLimit(RateLimitOptions):
    """A request to limit the packets or requests per second that the hosts of a scope receive in total."""

    scope: ScopeField


class RateLimit(ResponseModel):
    """A cap on packets or requests per second."""

    id: UUID
    workspace_id: UUID | None = Field(description="Null for the platform's per-target limit.")
    scope: Scope
    network_id: UUID | None
    per_second: int
    created_by: str | None
    created_at: datetime


class RateLimits(ResponseModel):
    items: list[RateLimit]
