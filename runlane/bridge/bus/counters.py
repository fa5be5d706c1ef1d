"""Prometheus counters and rate-limited logs for events that could not be published."""

import time
from typing import Final

import structlog
from prometheus_client import Counter

log = structlog.get_logger(__name__)

MAX_EVENT_TYPES: Final = 100
"""Bounds label cardinality. Further event types share the label `others`."""

LOG_INTERVAL_S: Final = 60.0


class PublishFailureCounter:
    """Counts and logs events that could not be published.

    Each instance covers one cause of failure, such as oversized events. It counts each event type separately,
    and logs at most one message per type every `LOG_INTERVAL_S` seconds.
    """

    def __init__(self, log_event: str, counter: Counter) -> None:
        self._log_event = log_event
        self._counter = counter
        self._next_log_at: dict[str, float] = {}
        self._times: dict[str, int] = {}

    def record(self, event_type: str, **details: str) -> None:
        """Count an event that could not be published. `details` are added to the log entry."""
        label = event_type if event_type in self._times or len(self._times) < MAX_EVENT_TYPES else "others"
        self._counter.labels(label).inc()
        # Not every process is scraped, so the log carries the total as well.
        self._times[label] = self._times.get(label, 0) + 1
        if (now := time.monotonic()) >= self._next_log_at.get(label, 0):
            self._next_log_at[label] = now + LOG_INTERVAL_S
            log.error(self._log_event, event_type=event_type[:100], times=self._times[label], **details)


UNKNOWN_EVENTS: Final = PublishFailureCounter(
    "event_refused", Counter("bridge_unknown_event_total", "Events rejected by the catalog.", ["type"])
)
OVERSIZED_EVENTS: Final = PublishFailureCounter(
    "event_oversized", Counter("bridge_oversized_events_total", "Events rejected as too large.", ["type"])
)
SWALLOWED_EVENTS: Final = PublishFailureCounter(
    "event_not_published", Counter("bridge_swallowed_events_total", "Best-effort events lost.", ["type"])
)
