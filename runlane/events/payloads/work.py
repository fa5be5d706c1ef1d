"""Payloads of work items; `runlane.events.payloads.scanning` says the rules."""

from uuid import UUID

from runlane.events.payloads.base import Count, ErrorText, Payload, Text


class WorkItemPayload(Payload):
    """What every event of a work item says. `attempt`: claims of it so far."""

    item_id: UUID
    kind: Text
    attempt: Count


class WorkItemDone(WorkItemPayload):
    """Its work is done. `is_late`: by a worker from which it had been taken back, but given to no other."""

    is_late: bool


class WorkItemFailed(WorkItemPayload):
    """It is not tried again by itself. `reason`: permanent, timeout, budget, quarantined …

    `epoch`: retries by hand so far.
    """

    reason: Text
    error: ErrorText
    failures: Count
    epoch: Count


class WorkItemRetried(WorkItemPayload):
    """It is to be worked on once more: a transient failure, or somebody wants it (`is_by_hand`).

    `run_after`: not before that (RFC 3339); null: at once.
    """

    is_by_hand: bool
    failures: Count
    run_after: Text | None
    error: ErrorText | None


class WorkItemReleased(WorkItemPayload):
    """Nobody's fault: others can have it. `outcome`: expired (its lease ran out), released (given back)."""

    outcome: Text


class WorkItemCancelled(WorkItemPayload):
    """Somebody does not want it any more; what is finished of it later counts for nothing."""

    reason: Text | None
