"""Request and response models for blackout windows."""

from datetime import datetime, time
from typing import Annotated
from uuid import UUID

from pydantic import Field

from api.schemas import (
    NetworkRef,
    Printable,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    TagName,
    Timestamp,
)
from runlane.registry.policies.blackout_windows import BlackoutPolicy


class WeeklyWindow(RequestModel):
    """A blackout window that repeats every week."""

    weekdays: list[int] = Field(max_length=7, description="The days on which the window opens. 1 is Monday.")
    begins: time = Field(description="Local start time, such as 22:00.")
    ends: time = Field(description="Local end time, on the next day if it is not after `begins`.")
    time_zone: Annotated[Printable, Field(max_length=64)] = "UTC"


class NewBlackout(ReasonRequest):
    """A request to create a one-off or weekly blackout window.

    It applies to the whole workspace unless `target_id`, `tag` or `network` is set.
    """

    starts_at: Timestamp | None = None
    ends_at: Timestamp | None = None
    weekly: WeeklyWindow | None = None
    target_id: UUID | None = Field(default=None, description="Cover only this target.")
    tag: TagName | None = Field(default=None, description="Cover only targets with this tag.")
    network: NetworkRef = Field(default=None, description="Cover only this internal network (name or id).")
    policy: BlackoutPolicy = Field(
        default=BlackoutPolicy.FINISH, description="Let running jobs finish, or rerun them later."
    )


class Blackout(ResponseModel):
    """A blackout window for the whole workspace or for some of its targets."""

    id: UUID
    target_id: UUID | None
    tag: str | None
    network_id: UUID | None
    policy: BlackoutPolicy
    starts_at: datetime | None
    ends_at: datetime | None
    weekdays: list[int] | None
    begins: time | None
    ends: time | None
    time_zone: str | None
    reason: str | None
    created_by: str | None
    created_at: datetime


class Blackouts(ResponseModel):
    items: list[Blackout]
