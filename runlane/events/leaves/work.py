"""The branch of work items."""

from typing import Final

from runlane.events import work_payloads as w
from runlane.events.leaf import transient
from runlane.events.policy import Severity

_EVENTS: Final = "runlane.work.events"
_IN_ROWS: Final = "a queue moves thousands of items a second: the row says it, and each end has its event"


class WorkItem:
    """Stages of work that the queue drives."""

    __slots__ = ()
    enqueued: Final = transient("work_item.enqueued", w.WorkItemPayload, Severity.NONE, why_reserved=_IN_ROWS)
    started: Final = transient("work_item.started", w.WorkItemPayload, Severity.NONE, why_reserved=_IN_ROWS)
    done: Final = transient("work_item.done", w.WorkItemDone, Severity.NONE, _EVENTS, is_batchable=True)
    failed: Final = transient(
        "work_item.failed", w.WorkItemFailed, Severity.MEDIUM, _EVENTS, is_outbound=True, is_batchable=True
    )
    retried: Final = transient(
        "work_item.retried", w.WorkItemRetried, Severity.NONE, _EVENTS, is_batchable=True
    )
    released: Final = transient(
        "work_item.released", w.WorkItemReleased, Severity.NONE, _EVENTS, is_batchable=True
    )
    cancelled: Final = transient(
        "work_item.cancelled", w.WorkItemCancelled, Severity.NONE, _EVENTS, is_batchable=True
    )
