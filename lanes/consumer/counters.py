"""In-memory counts of the events that each lane has handled, skipped or failed to handle."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class LaneCounters:
    """Counts of the events that one lane has processed since it last saved its statistics.

    The keys of `counts` include:

    - `acked`: Events that need no further attempt. This includes the `dead` ones.
    - `dead`: Events that failed too often and were moved to the dead-letter table.
    - `failed`: Failed attempts. One event can count several times.
    - `skipped`: Events of a type that the lane does not handle.
    - `unknown`: Events that could not be decoded.
    - `lost`: Events that were deleted before the lane read them.
    """

    counts: Counter[str] = field(default_factory=Counter)
    last_error: str | None = None
    """The latest error since the previous report."""

    def record_failure(self, error: str) -> None:
        """Count a failed sink attempt."""
        self.counts["failed"] += 1
        self.last_error = error
