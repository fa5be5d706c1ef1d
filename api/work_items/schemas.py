"""Request and response models for work items."""

from dataclasses import replace
from typing import Annotated
from uuid import UUID

from pydantic import BeforeValidator, Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import JsonObject, Printable, ReasonRequest, RequestModel, ResponseModel, Timestamp
from runlane.core import names
from runlane.work.admin import CHUNK_SIZE
from runlane.work.enqueue import MAX_ITEMS_PER_REQUEST
from runlane.work.model import ItemSelector
from runlane.work.queries import (
    ItemFilter,
    WorkCount,
)
from runlane.work.states import UnfinishedWorkStatus, WorkStatus
from runlane_sdk.effects import MAX_DEPENDENCIES, MAX_KEY_LENGTH, MAX_START_DELAY, ReleaseKey
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.kinds import KIND_NAME, MAX_FUNCTION_LENGTH, MAX_NAME_LENGTH, PRIORITIES, QUEUE_NAME


def _strip_prefix(value: object) -> object:
    return value.removeprefix(names.WORK_ID_PREFIX) if isinstance(value, str) else value


_ItemIdText = Annotated[str, Field(pattern=f"^({names.WORK_ID_PREFIX})?[0-9a-fA-F-]{{36}}$")]

ItemId = Annotated[UUID, BeforeValidator(_strip_prefix, json_schema_input_type=_ItemIdText)]
"""An item's UUID, optionally in the specification's form `work_item:<uuid>`."""

KindName = Annotated[str, Field(max_length=MAX_NAME_LENGTH, pattern=KIND_NAME)]
QueueName = Annotated[str, Field(max_length=64, pattern=QUEUE_NAME)]
ReasonName = Annotated[str, Field(max_length=64, pattern=r"^[a-z][a-z0-9_.]*$")]
Text = Annotated[Printable, StringConstraints(min_length=1, max_length=MAX_KEY_LENGTH)]
ItemIndex = Annotated[int, Field(ge=0, lt=MAX_ITEMS_PER_REQUEST, strict=True)]


class WorkQuery(PageQuery):
    """Filters and pagination for listing work items."""

    status: WorkStatus | None = None
    kind: KindName | None = Field(None, description="Only items of this kind.")
    queue: QueueName | None = Field(None, description="Only items in this named queue.")
    label: Text | None = Field(None, description="Only items with this label.")
    key: Text | None = Field(None, description="Only the item with this idempotency key.")
    since: Timestamp | None = Field(None, description="Only items enqueued at or after this time.")
    until: Timestamp | None = Field(None, description="Only items enqueued before this time.")
    standalone: bool = Field(False, description="Leave out the items that run the steps of runs.")

    @property
    def filters(self) -> ItemFilter:
        selector = ItemSelector(status=self.status, kind=self.kind, queue=self.queue, label=self.label)
        return ItemFilter(selector, self.key, self.since, self.until, self.standalone)


class WorkDeadLetterQuery(PageQuery):
    """Filters and pagination for listing the permanent failures of work items."""

    kind: KindName | None = Field(None, description="Only items of this kind.")
    reason: ReasonName | None = Field(None, description="Only items with this failure reason.")
    open: bool | None = Field(None, description="True for items not yet retried, false for retried ones.")


class RetryWorkItemsRequest(ReasonRequest):
    """A filter for the failed items to retry. At least one condition is required."""

    ids: Annotated[list[ItemId], Field(max_length=CHUNK_SIZE)] | None = None
    kind: KindName | None = None
    queue: QueueName | None = None
    label: Text | None = None

    @property
    def selector(self) -> ItemSelector:
        ids = None if self.ids is None else tuple(self.ids)
        return ItemSelector(ids=ids, kind=self.kind, queue=self.queue, label=self.label)


class CancelWorkItemsRequest(RetryWorkItemsRequest):
    """A filter for the unfinished items to cancel. At least one condition is required."""

    status: UnfinishedWorkStatus | None = None

    @property
    def selector(self) -> ItemSelector:
        return replace(super().selector, status=self.status)


class ReleaseWorkItemsRequest(ReasonRequest):
    """A dead queue worker whose running items are to be recovered."""

    worker: Text = Field(description="The `worker` of one of its items.")
    force: bool = Field(False, description="Release them even if the worker has missed no heartbeat.")


class NewWorkItem(RequestModel):
    """A work item to enqueue."""

    opaque_keys = ("payload",)

    kind: KindName
    function: Printable = Field(
        "",
        max_length=MAX_FUNCTION_LENGTH,
        description="Refuse the item unless the kind is this function, given as `[project:]import.path`.",
    )
    application: Text | None = Field(
        None, description="Refuse the item unless this application has the kind."
    )
    payload: JsonObject = Field(
        default_factory=dict, description="Must match the kind's schema; 256 KiB at most."
    )
    after: list[ItemIndex | ItemId] = Field(
        default_factory=list,
        max_length=MAX_DEPENDENCIES,
        description="Dependencies, as item ids or zero-based indexes in this request.",
    )
    key: Text | None = Field(None, description="Idempotency key. It never expires.")
    release_key: ReleaseKey = Field(
        False,
        description="Take `key` from an earlier item once that has been claimed (true) or has ended (`end`). "
        "The new item starts after the earlier one has ended.",
    )
    debounce_s: float | None = Field(
        None,
        ge=0,
        le=MAX_START_DELAY.total_seconds(),
        description="Like `release_key`, but replace an unclaimed item's payload and wait these seconds.",
    )
    label: Text | None = Field(None, description="A label for the item's subject, used for filtering.")
    queue: QueueName | None = Field(None, description="Overrides the kind's queue.")
    priority: int | None = Field(
        None,
        ge=PRIORITIES.start,
        lt=PRIORITIES.stop,
        description="Overrides the kind's priority. Within a queue, higher values run first.",
    )
    run_after: Timestamp | None = Field(None, description="The earliest time at which the item may run.")
    delay_s: float = Field(
        0, ge=0, le=MAX_START_DELAY.total_seconds(), description="Seconds until the item may run."
    )


class NewWorkItems(ReasonRequest):
    """Work items to enqueue atomically."""

    opaque_keys = ("payload",)

    items: list[NewWorkItem] = Field(min_length=1, max_length=MAX_ITEMS_PER_REQUEST)


class EnqueuedItem(ResponseModel):
    """The result of enqueuing one item."""

    id: UUID
    status: WorkStatus
    is_new: bool = Field(description="False if an item with the same key already existed.")


class EnqueuedItems(ResponseModel):
    """The enqueued items, in request order."""

    items: list[EnqueuedItem]


class WorkItemChanged(ResponseModel):
    """The result of retrying or cancelling an item."""

    id: UUID
    status: WorkStatus
    changed: bool = Field(description="False if the item already had this status.")


class WorkItemsChanged(ResponseModel):
    """The number of work items that a bulk request retried, cancelled or released.

    One request retries or cancels at most 1,000 items, so repeat it until this number is zero.
    """

    items: int


class WorkCounts(ResponseModel):
    """Exact counts of all work items in the workspace."""

    items: list[WorkCount]


class WorkKindInfo(ResponseModel):
    """A type of work item, with the limits that apply to it."""

    name: str
    application: str | None = Field(description="The owner of the kind, or null if it is built in.")
    cron: str | None
    on: list[str | EventFilter] = Field(
        description="The event types and filters for which items are enqueued."
    )
    queue: str
    priority: int
    lease_s: float
    timeout_s: float
    max_attempts: int
    payload: dict[str, object] = Field(description="JSON Schema of the payload.")
