"""In-memory counts of the events that each consumer has handled, skipped or failed to handle."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class LaneCounters:
    """The events that one consumer has processed since it last saved its statistics, counted by outcome.

    The outcomes are `acked` (handled or given up on), `skipped` (the consumer does not want the event's
    type), `unknown` (could not be decoded), `failed` (one failed attempt), `dead` (given up on) and `lost`
    (deleted before it was read).
    """

    counts: Counter[str] = field(default_factory=Counter)
    last_error: str | None = None
    """The latest error since the previous report."""

    def record_failure(self, error: str) -> None:
        """Count a failed handler attempt."""
        self.counts["failed"] += 1
        self.last_error = error
