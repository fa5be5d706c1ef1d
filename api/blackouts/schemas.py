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
    ScopeField,
    Timestamp,
)
from runlane_sdk.scope import Scope


class WeeklyWindow(RequestModel):
    """A blackout window that repeats every week."""

    weekdays: list[int] = Field(max_length=7, description="The days on which the window opens. 1 is Monday.")
    begins: time = Field(description="Local start time, such as 22:00.")
    ends: time = Field(description="Local end time, on the next day if it is not after `begins`.")
    time_zone: Annotated[Printable, Field(max_length=64)] = "UTC"


class BlackoutOptions(ReasonRequest):
    starts_at: Timestamp | None = None
    ends_at: Timestamp | None = None
    weekly: WeeklyWindow | None = None
    network: NetworkRef = Field(default=None, description="Cover only this internal network (name or id).")


class NewBlackout(BlackoutOptions):
    """A request to create a one-off or weekly blackout window. Without `scope`, it covers all hosts."""

    scope: ScopeField


class Blackout(ResponseModel):
    """A period in which the hosts of a scope are not scanned."""

    id: UUID
    scope: Scope
    network_id: UUID | None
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
