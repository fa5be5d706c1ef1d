"""The branch of work items."""

from typing import Final

from runlane.events.leaf import transient
from runlane.events.payloads import work
from runlane.events.policy import Severity

_EVENTS: Final = "runlane.work.events"
_IN_ROWS: Final = "a queue moves thousands of items a second: the row says it, and each end has its event"


class WorkItem:
    """Stages of work that the queue drives."""

    __slots__ = ()
    enqueued: Final = transient(
        "work_item.enqueued", work.WorkItemPayload, Severity.NONE, why_reserved=_IN_ROWS
    )
    started: Final = transient(
        "work_item.started", work.WorkItemPayload, Severity.NONE, why_reserved=_IN_ROWS
    )
    done: Final = transient("work_item.done", work.WorkItemDone, Severity.NONE, _EVENTS, is_batchable=True)
    failed: Final = transient(
        "work_item.failed", work.WorkItemFailed, Severity.MEDIUM, _EVENTS, is_outbound=True, is_batchable=True
    )
    retried: Final = transient(
        "work_item.retried", work.WorkItemRetried, Severity.NONE, _EVENTS, is_batchable=True
    )
    released: Final = transient(
        "work_item.released", work.WorkItemReleased, Severity.NONE, _EVENTS, is_batchable=True
    )
    cancelled: Final = transient(
        "work_item.cancelled", work.WorkItemCancelled, Severity.NONE, _EVENTS, is_batchable=True
    )
