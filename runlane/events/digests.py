"""The rules for combining similar events into one message (digest), and for an event's severity.

They apply to both notifications and integration deliveries.

Within a time window, the first events of one type and run are sent individually. The rest become one digest,
which takes the highest severity among them. Source: event bridge specification.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final, get_args

from runlane.events import EVENT_POLICY, Severity
from runlane.events.payloads.base import FindingSeverity

DIGEST_THRESHOLD: Final = 20
DIGEST_WINDOW: Final = timedelta(minutes=1)

SEVERITY_ORDER: Final = tuple(Severity)
"""All severities, lowest first."""


def count_individual(events: int, recent: int, *, is_bulk: bool, is_digest_open: bool = False) -> int:
    """Return how many new events to send as separate messages instead of in one summary (digest).

    `events` is the number of new events, and `recent` the number of similar ones sent recently. The result is
    0 if a digest is already collecting such events (`is_digest_open`), or if the events come from a bulk
    action such as cancelling a run (`is_bulk`).
    """
    if is_digest_open or is_bulk:
        return 0
    return min(events, max(0, DIGEST_THRESHOLD - recent))


def get_severity(event_type: str, data: Mapping[str, object]) -> Severity:
    """Return the severity of the vulnerability that an event reports, or else the default for its type."""
    severity = data.get("severity")
    if event_type.startswith(("vulnerability.", "exposure.")) and severity in get_args(FindingSeverity):
        return Severity(str(severity))
    policy = EVENT_POLICY.get(event_type)
    return policy.severity if policy else Severity.NONE


def severities_from(minimum: Severity) -> tuple[Severity, ...]:
    """Return `minimum` and all higher severities."""
    return SEVERITY_ORDER[SEVERITY_ORDER.index(minimum) :]
