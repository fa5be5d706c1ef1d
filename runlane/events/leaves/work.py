"""Event types for work items."""

from typing import Final

from runlane.events.leaf import Branch, transient
from runlane.events.payloads import work
from runlane.events.policy import Severity

_EVENTS: Final = "runlane.work.events"
_TOO_FREQUENT: Final = "too frequent to publish; only outcomes produce events"


class WorkItemEvents(Branch):
    enqueued: Final = transient(
        "work_item.enqueued", work.WorkItemPayload, Severity.NONE, reserved=_TOO_FREQUENT
    )
    started: Final = transient(
        "work_item.started", work.WorkItemPayload, Severity.NONE, reserved=_TOO_FREQUENT
    )
    done: Final = transient("work_item.done", work.WorkItemDone, Severity.NONE, _EVENTS, batchable=True)
    failed: Final = transient(
        "work_item.failed", work.WorkItemFailed, Severity.MEDIUM, _EVENTS, outbound=True, batchable=True
    )
    retried: Final = transient(
        "work_item.retried", work.WorkItemRetried, Severity.NONE, _EVENTS, batchable=True
    )
    released: Final = transient(
        "work_item.released", work.WorkItemReleased, Severity.NONE, _EVENTS, batchable=True
    )
    cancelled: Final = transient(
        "work_item.cancelled", work.WorkItemCancelled, Severity.NONE, _EVENTS, batchable=True
    )
    emitted: Final = transient(
        "work_item.emitted", work.WorkItemEmitted, Severity.INFO, _EVENTS, outbound=True
    )
