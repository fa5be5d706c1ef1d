"""Payloads of work item events."""

from uuid import UUID

from runlane.bridge.events.payloads.base import Count, ErrorName, Payload, Text


class WorkItemPayload(Payload):
    """The work item that an event refers to. `attempt` is the number of times it has been claimed."""

    item_id: UUID
    kind: Text
    attempt: Count


class WorkItemDone(WorkItemPayload):
    """A work item completed.

    `is_late` is true if the worker finished after losing its claim on the item, for example because the lease
    had expired.
    """

    is_late: bool


class WorkItemFailed(WorkItemPayload):
    """A work item failed permanently, for a `reason` such as `timeout`.

    `epoch` is the number of times that the item has been retried manually. `error_type` is the class of the
    handler's exception, if there was one. The message is in `last_error` of `GET /v1/work-items/{item_id}`.
    If the item ran a step of a workflow, `run_id` identifies the workflow's run. Otherwise, `run_id` is null.
    """

    reason: Text
    error_type: ErrorName
    error_code: ErrorName
    failures: Count
    epoch: Count
    run_id: UUID | None = None


class WorkItemRetried(WorkItemPayload):
    """A work item was requeued after a transient failure, or manually (`is_by_hand`).

    `run_after` is its earliest start time (RFC 3339), or null to start immediately.
    """

    is_by_hand: bool
    failures: Count
    run_after: Text | None
    error_type: ErrorName
    error_code: ErrorName


class WorkItemReleased(WorkItemPayload):
    """A running work item returned to the queue without using up a retry.

    Either its worker gave it back or the worker's lease on it expired.
    """

    outcome: Text


class WorkItemCancelled(WorkItemPayload):
    """A work item was cancelled. If its worker still submits a result, that result is discarded."""

    reason: Text | None


class ApplicationEmitted(Payload):
    """Your application published an event of its own, with a `name` and `data` that the application chose.

    If a task emitted the event, `item_id` and `kind` identify the task's work item. Both fields are null if
    the event was published through the API.
    """

    name: Text
    data: dict[str, object]
    item_id: UUID | None = None
    kind: Text | None = None
