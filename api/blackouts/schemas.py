"""Request and response models for blackout windows."""

from datetime import datetime, time
from typing import Annotated
from uuid import UUID

from pydantic import Field

from api.schemas import Answer, GroupRef, Moment, NetworkRef, Printable, ReasonRequest, Request, TagName
from runlane.registry.policies.blackout_windows import Policy


class WeeklyWindow(Request):
    """A window that opens every week."""

    weekdays: list[int] = Field(max_length=7, description="days on which it opens; 1 is Monday")
    begins: time = Field(description="time of day in its zone, such as 22:00")
    ends: time = Field(description="when not later than `begins`: of the next day")
    time_zone: Annotated[Printable, Field(max_length=64)] = "UTC"


class NewWindow(ReasonRequest):
    """A window: absolute or weekly."""

    starts_at: Moment | None = None
    ends_at: Moment | None = None
    weekly: WeeklyWindow | None = None
    target_id: UUID | None = Field(default=None, description="only for jobs of this target")
    group: GroupRef | None = Field(default=None, description="only for targets of this group: its name or id")
    tag: TagName | None = Field(default=None, description="only for targets with this tag")
    network: NetworkRef = Field(default=None, description="only in this internal network: its name or id")
    policy: Policy = Field(
        default=Policy.FINISH, description="of what runs when it opens; cancel: it runs again afterwards"
    )


class Window(Answer):
    """A window."""

    id: UUID
    target_id: UUID | None
    group_id: UUID | None
    tag: str | None
    network_id: UUID | None
    policy: Policy
    starts_at: datetime | None
    ends_at: datetime | None
    weekdays: list[int] | None
    begins: time | None
    ends: time | None
    time_zone: str | None
    reason: str | None
    created_by: str | None
    created_at: datetime


class Windows(Answer):
    """Windows of the workspace."""

    items: list[Window]
