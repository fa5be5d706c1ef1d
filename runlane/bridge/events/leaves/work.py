"""Event types for work items and for an application's own events."""

from typing import Final

from runlane.bridge.events.leaf import Branch, transient
from runlane.bridge.events.payloads import work
from runlane.bridge.events.policy import Severity

_EVENTS: Final = "runlane.work.events"


class WorkItemEvents(Branch):
    done: Final = transient("work_item.done", work.WorkItemDone, Severity.NONE, _EVENTS)
    failed: Final = transient(
        "work_item.failed", work.WorkItemFailed, Severity.MEDIUM, _EVENTS, outbound=True
    )
    retried: Final = transient("work_item.retried", work.WorkItemRetried, Severity.NONE, _EVENTS)
    released: Final = transient("work_item.released", work.WorkItemReleased, Severity.NONE, _EVENTS)
    cancelled: Final = transient("work_item.cancelled", work.WorkItemCancelled, Severity.NONE, _EVENTS)


class ApplicationEvents(Branch):
    emitted: Final = transient(
        "application.emitted",
        work.ApplicationEmitted,
        Severity.INFO,
        "runlane.work.application_events",
        outbound=True,
    )
