"""Summaries of histories as sets of command types, ignoring order, count and arguments.

Two recordings of a scenario differ in timing but use the same command types. A command that appears in no
stored history therefore indicates a code path without replay coverage.
"""

import json
import re
from typing import Final

from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import WorkflowHistory

from runlane.core import names

_VARIABLE: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|\d+")
"""Ids and numbers, which differ between recordings."""


def describe(history: WorkflowHistory) -> tuple[str, ...]:
    """Return the sorted command types of a history, including the one that closed it."""
    return tuple(sorted({command for event in history.events if (command := _command(event))}))


def _command(event: HistoryEvent) -> str:
    """Describe the command behind an event, or return an empty string if there is none."""
    kind = str(event.WhichOneof("attributes")).removesuffix("_event_attributes")
    match kind:
        case "activity_task_scheduled":
            scheduled = event.activity_task_scheduled_event_attributes
            return f"activity {scheduled.activity_type.name}"
        case "start_child_workflow_execution_initiated":
            child = event.start_child_workflow_execution_initiated_event_attributes
            return f"child {child.workflow_type.name}"
        case "timer_started":
            return f"timer: {_summary(event)}"
        case "marker_recorded":
            return _marker(event)
        case "upsert_workflow_search_attributes":
            changed = event.upsert_workflow_search_attributes_event_attributes.search_attributes
            return f"search attributes {', '.join(sorted(changed.indexed_fields))}"
        case "activity_task_cancel_requested" | "signal_external_workflow_execution_initiated":
            return kind
        case _ if kind.startswith("workflow_execution_") and kind.endswith(
            ("completed", "failed", "canceled", "continued_as_new")
        ):
            return kind
        case _:
            return ""


def _marker(event: HistoryEvent) -> str:
    """Describe a local activity by its type."""
    marker = event.marker_recorded_event_attributes
    if marker.marker_name == "core_local_activity":
        details = json.loads(marker.details["data"].payloads[0].data)
        is_step = details["activity_type"].startswith(names.STEP_ACTIVITY_PREFIX)
        return f"local activity {'of a step' if is_step else details['activity_type']}"
    return f"marker {marker.marker_name}"


def _summary(event: HistoryEvent) -> str:
    data = event.user_metadata.summary.data
    return _VARIABLE.sub("N", json.loads(data).partition(":")[0]) if data else "without a summary"
