"""Rules for an event's severity, and for combining similar events into one digest.

The rules apply both to users' notifications and to chat integrations. Events are similar if they
have the same type and belong to the same run. In each time window, the first few similar events are sent
individually. The rest are sent as one digest, which has the severity of its most severe event and lists its
worst findings. The announcement of a critical finding is never part of a digest.

Source: event bridge specification.
"""

import json
from collections.abc import Mapping
from datetime import timedelta
from typing import Final, get_args

from runlane.bridge.events import EVENT_POLICY, Severity
from runlane.bridge.events.payloads.base import FindingSeverity

DIGEST_THRESHOLD: Final = 20
DIGEST_WINDOW: Final = timedelta(minutes=1)

ANNOUNCEMENTS: Final = ("vulnerability.detected", "vulnerability.reopened")
"""The event types that say that a finding needs attention."""

SEVERITY_ORDER: Final = tuple(Severity)
"""All severities, lowest first."""


def count_individual(events: int, recent: int, *, is_bulk: bool, is_digest_open: bool = False) -> int:
    """Return how many new events to send as separate messages. The rest go into one digest.

    In a burst of similar events, only the first `DIGEST_THRESHOLD` are sent separately.

    Args:
        events: The number of new events.
        recent: The number of earlier events in the same burst.
        is_bulk: Whether a bulk action, such as cancelling a run, caused the events. If so, the result is 0.
        is_digest_open: Whether the burst already has a digest. If so, the result is 0.
    """
    if is_digest_open or is_bulk:
        return 0
    return min(events, max(0, DIGEST_THRESHOLD - recent))


def get_severity(event_type: str, data: Mapping[str, object]) -> Severity:
    """Return an event's severity.

    An event about a vulnerability has the severity of that vulnerability. A failure that is left to its run
    to report is only information. Any other event has its type's severity.
    """
    if event_type == "target.scan.failed" and data.get("has_run_failed"):
        return Severity.INFO
    if event_type == "work_item.failed" and data.get("run_id"):
        return Severity.INFO
    severity = data.get("severity")
    if event_type.startswith("vulnerability.") and severity in get_args(FindingSeverity):
        return Severity(str(severity))
    policy = EVENT_POLICY.get(event_type)
    return policy.severity if policy else Severity.NONE


def is_always_individual(event_type: str, data: Mapping[str, object]) -> bool:
    """Return whether an event is sent separately in any burst, and does not count towards the threshold."""
    return event_type in ANNOUNCEMENTS and get_severity(event_type, data) is Severity.CRITICAL


def severities_from(minimum: Severity) -> tuple[Severity, ...]:
    """Return `minimum` and all higher severities."""
    return SEVERITY_ORDER[SEVERITY_ORDER.index(minimum) :]


def minimums_met_sql(severity: str) -> str:
    """Build the JSON array of the minimum severities that `severity` meets. It is NULL if that is."""
    met = {each: [minimum for minimum in Severity if each in severities_from(minimum)] for each in Severity}
    return f"('{json.dumps(met)}'::jsonb -> {severity})"


def severity_rank_sql(severity: str) -> str:
    """Build a SQL expression for the position of a severity in `SEVERITY_ORDER`."""
    return f"array_position(ARRAY{list(map(str, SEVERITY_ORDER))}, {severity})"
