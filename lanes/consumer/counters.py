"""Event counts by outcome for each lane (event consumer), written to the database periodically."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class LaneCounters:
    """One event consumer's outcome counts that have not been written to the database yet.

    Keys: `acked` (handled or dead-lettered), `skipped` (not subscribed), `unknown` (undecodable), `failed`
    (attempts), `dead` (dead-lettered) and `lost` (deleted before delivery).
    """

    counts: Counter[str] = field(default_factory=Counter)
    last_error: str | None = None
    """The latest error since the previous report."""

    def record_failure(self, error: str) -> None:
        """Count a failed handler attempt."""
        self.counts["failed"] += 1
        self.last_error = error
