"""Request and response models for notifications, their rules and mutes."""

from datetime import datetime
from typing import Annotated, Self
from uuid import UUID

from pydantic import Field, StringConstraints, model_validator

from api.dependencies import PageQuery
from api.schemas import (
    EventFilterRequest,
    EventFilterResponse,
    Name,
    Printable,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    ScopeParams,
)
from runlane.alerts.notifications.model import Topic

RuleName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]


class InboxQuery(ScopeParams, PageQuery):
    """Filters for listing notifications."""

    unread: bool = Field(default=False, description="List only unread notifications.")
    topic: Topic | None = Field(None, description="Leave out the notifications about the other topic.")


class UnreadCount(ResponseModel):
    """The number of unread notifications."""

    unread: int


class MarkRequest(RequestModel):
    """The notifications to mark as read or unread: either those listed in `ids`, or `all`."""

    ids: list[UUID] | None = Field(default=None, max_length=1_000)
    all: bool = False
    up_to: UUID | None = Field(default=None, description="With `all`, skip notifications after this ID.")

    @model_validator(mode="after")
    def _check_selection(self) -> Self:
        if self.all == (self.ids is not None):
            raise ValueError(
                "Select the notifications in exactly one way: list their `ids`, or set `all` to true."
            )
        if self.up_to is not None and not self.all:
            raise ValueError("`up_to` can be used only with `all`. Set `all` to true, or leave out `up_to`.")
        return self


class MarkResult(ResponseModel):
    """The number of notifications that were newly marked as read or unread."""

    changed: int


class NewNotificationRule(ReasonRequest, EventFilterRequest):
    """A notification rule to create or replace."""

    name: RuleName = Field(description="The name `default` replaces the built-in rule.")
    recipients: list[Name] = Field(
        default_factory=list,
        max_length=100,
        description="Names of members or API keys. Empty selects all that may read notifications.",
    )
    enabled: bool = True


class NotificationRule(EventFilterResponse):
    """A rule that says which events cause notifications, and who receives them."""

    id: UUID | None = Field(description="Null for the built-in default rule.")
    name: str
    recipients: list[str]
    enabled: bool
    created_by: str | None
    created_at: datetime | None
    updated_at: datetime | None


class NewMute(ReasonRequest, EventFilterRequest):
    """A request to suppress notifications temporarily: those that match `rule` and the event filter."""

    rule: RuleName | None = Field(default=None, description="The name of a notification rule.")
    for_s: int = Field(ge=60, le=2_592_000, description="The duration in seconds.")

    @model_validator(mode="after")
    def _check_selection(self) -> Self:
        if not (self.rule or self.filter):
            raise ValueError("Choose what to mute: set `rule`, `types`, `min_severity` or `scope`.")
        return self


class Mute(EventFilterResponse):
    """A temporary suppression of notifications."""

    id: UUID
    rule: str | None
    until: datetime
    reason: str | None
    created_by: str | None
    created_at: datetime
