from collections.abc import Mapping
from datetime import timedelta
from typing import Final, get_args

from runlane.events import EVENT_POLICY, Severity
from runlane.events.payloads.base import FindingSeverity

SEVERITY_ORDER: Final = tuple(Severity)
"""Severities, the least first."""

DIGEST_THRESHOLD: Final = 20
"""A minute, of one recipient, type and run, that come one by one. Source: design, Event bridge."""

DIGEST_WINDOW: Final = timedelta(minutes=1)

_FINDINGS: Final = "vulnerability."


def get_severity(event_type: str, data: Mapping[str, object]) -> Severity:
    """How loud an event is: by its policy; a finding by its own severity."""
    own = data.get("severity")
    if event_type.startswith(_FINDINGS) and own in get_args(FindingSeverity):
        return Severity(str(own))
    policy = EVENT_POLICY.get(event_type)
    return policy.severity if policy else Severity.NONE


def count_individual(events: int, recent: int, *, is_digest_open: bool, is_bulk: bool) -> int:
    """How many of these events come one by one, of which `recent` like them did in the last minute."""
    if is_digest_open or is_bulk:
        return 0
    return min(events, max(0, DIGEST_THRESHOLD - recent))
