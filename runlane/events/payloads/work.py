"""Payloads of work item events."""

from uuid import UUID

from runlane.events.payloads.base import Count, ErrorText, Payload, Text


class WorkItemPayload(Payload):
    """The work item that an event refers to. `attempt` is the number of times it has been claimed."""

    item_id: UUID
    kind: Text
    attempt: Count


class WorkItemDone(WorkItemPayload):
    """A work item completed. `is_late` means that it finished after its lease had expired or was released."""

    is_late: bool


class WorkItemFailed(WorkItemPayload):
    """A work item failed permanently, for a `reason` such as `timeout`. `epoch` counts manual retries."""

    reason: Text
    error: ErrorText
    failures: Count
    epoch: Count


class WorkItemRetried(WorkItemPayload):
    """A work item was requeued after a transient failure, or manually (`is_by_hand`).

    `run_after` is its earliest start time (RFC 3339), or null to start immediately.
    """

    is_by_hand: bool
    failures: Count
    run_after: Text | None
    error: ErrorText | None


class WorkItemReleased(WorkItemPayload):
    """A work item can be claimed again, because its lease expired or was released. This uses up no retry."""

    outcome: Text


class WorkItemCancelled(WorkItemPayload):
    """A work item was cancelled. A late result is discarded."""

    reason: Text | None


class WorkItemEmitted(WorkItemPayload):
    """A custom event, with its own name and data, that a handler published when its work item completed."""

    name: Text
    data: dict[str, object]
