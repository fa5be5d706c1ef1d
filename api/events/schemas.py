"""Request and response models for events, lanes and dead letters."""

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, field_validator

from api.dependencies import PageQuery
from api.schemas import (
    EventFilterParams,
    JsonObject,
    Name,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    Timestamp,
)
from runlane.bridge.bus.dead_letters import (
    MAX_BATCH_SIZE,
    DeadLetterFilter,
    DeadLetterStatus,
)
from runlane.bridge.bus.queries import Event, EventPage, EventSearch
from runlane.bridge.bus.reactions import Reaction, ReactionKind
from runlane.core.read_models import described, read_model
from runlane.db.connection import encode_json
from runlane_sdk.effects import MAX_EVENT_BYTES
from runlane_sdk.event_filter import EVENT_NAME

LaneName = Annotated[str, Field(max_length=40, pattern=r"^[a-z_]+$")]
EventType = Annotated[str, Field(max_length=100, pattern=r"^[a-z_.]+$")]
Subject = Annotated[str, Field(max_length=256, pattern=r"^[\x21-\x7e]+$")]


class NewEvent(RequestModel):
    """An application's own event."""

    opaque_keys = ("data",)

    name: str = Field(
        pattern=EVENT_NAME, description="Subscribers select it as `emitted:NAME`.", examples=["invoice.paid"]
    )
    data: JsonObject = Field(default_factory=dict, description="16 KiB of JSON at most.")
    caused_by: UUID | None = Field(
        None, description="The work item that sends it, so that loops are stopped."
    )

    @field_validator("data")
    @classmethod
    def _check_size(cls, data: dict[str, object]) -> dict[str, object]:
        if (size := len(encode_json(data).encode())) > MAX_EVENT_BYTES:
            raise ValueError(
                f"The data has {size} bytes, but the limit is {MAX_EVENT_BYTES}. Send IDs instead."
            )
        return data


class EmittedEvent(ResponseModel):
    """An event that has been stored and will be delivered."""

    id: UUID


class DeadLettersQuery(PageQuery):
    """Filters and pagination for listing dead letters."""

    lane: LaneName | None = Field(None, description="Filter by lane.")
    type: EventType | None = Field(None, description="Filter by event type.")
    status: DeadLetterStatus | None = Field(
        None, description="`open`, `redrive_requested` (awaiting redrive) or `redriven`."
    )
    since: Timestamp | None = Field(None, description="Only dead letters created at or after this time.")
    until: Timestamp | None = Field(None, description="Only dead letters created before this time.")

    @property
    def filters(self) -> DeadLetterFilter:
        return DeadLetterFilter(None, self.lane, self.type, self.status, self.since, self.until)


class DeadLetterSelection(ReasonRequest):
    """A filter that selects dead letters to redrive or purge.

    At least one condition must be set. If more than 500 events match, the oldest 500 are selected.
    """

    ids: Annotated[list[UUID], Field(max_length=MAX_BATCH_SIZE)] | None = None
    lane: LaneName | None = None
    type: EventType | None = None

    @property
    def filters(self) -> DeadLetterFilter:
        return DeadLetterFilter(self.ids, self.lane, self.type)


class DeadLetterCount(ResponseModel):
    """The number of dead letters that the request affected."""

    count: int


class DeadLetterSummary(ResponseModel):
    """An event that a lane failed to handle."""

    id: UUID
    lane: str
    event_id: UUID
    sequence: int = Field(validation_alias="bus_seq", description="Sequence number of the event.")
    type: str
    subject: str
    entry_id: str | None = Field(description="Stream entry ID; null if the event was read from the outbox.")
    attempts: int
    error: str
    status: DeadLetterStatus
    first_failed_at: datetime
    created_at: datetime = Field(description="When the last attempt failed.")
    requested_at: datetime | None
    redrives: int = Field(description="Number of redrives so far.")
    redriven_at: datetime | None
    redrive_error: str | None = Field(description="Error of the latest redrive.")


class DeadLetter(DeadLetterSummary):
    """A dead letter, including the event's full data."""

    fields: dict[str, str] = Field(description="All fields of the stream entry.")


class _CommonEventsQuery(PageQuery, EventFilterParams):
    subject: Subject | None = Field(None, description="Filter by subject, such as `run/<id>`.")
    since: Timestamp | None = Field(None, description="Only events recorded at or after this time.")
    until: Timestamp | None = Field(None, description="Only events recorded before this time.")


class EventsQuery(_CommonEventsQuery):
    """Filters and pagination for events."""

    search: Name | None = Field(None, description="The start of a word in the type, subject or data.")
    run: UUID | None = Field(
        None, description="The events of this run, and those that started it. Requires `runs:read`."
    )
    actor: Name | None = Field(None, description="The name of a member or API key.")
    audited: bool = Field(False, description="Only the audit log: who changed what.")
    newer_than: int | None = Field(None, ge=0, lt=2**62, description="A sequence number.")

    @property
    def conditions(self) -> EventSearch:
        return EventSearch(
            subject=self.subject,
            since=self.since,
            until=self.until,
            text=self.search,
            run_id=self.run,
            actor=self.actor,
            is_audit_log=self.audited,
            newer_than=self.newer_than,
        )


@read_model
class TracedEvent(Event):
    """An event and what it has caused."""

    reactions: list[Reaction] = described("Its runs, work items, deliveries and dead letters.")
    hidden_reactions: list[ReactionKind] = described("The kinds that the caller may not read.")


@read_model
class TracedEventPage(EventPage):
    """One page of events, with what they have caused."""

    items: Sequence[TracedEvent]


@read_model
class EventDetail(TracedEvent):
    """An event, what it has caused, and its CloudEvent."""

    cloud_event: dict[str, object] = described("The event in the JSON format of CloudEvents 1.0.")


class PlatformEventsQuery(_CommonEventsQuery):
    """Filters and pagination for events across workspaces."""

    workspace: UUID | None = Field(None, description="Filter by workspace ID.")


class LaneChanged(ResponseModel):
    """The result of pausing or resuming a lane."""

    lane: str
    changed: bool = Field(description="False if the lane was already in the requested state.")
