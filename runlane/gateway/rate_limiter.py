"""Per-worker rate limiting of gateway calls."""

from typing import Final

CALLS_PER_S: Final = 300.0
"""Enough for a host with 128 concurrent batches, and within one gateway process's capacity."""

BURST: Final = 600.0


class Bucket:
    """A token bucket with capacity `BURST` that refills at `CALLS_PER_S`."""

    def __init__(self, now_s: float) -> None:
        self._room = BURST
        self._filled_at_s = now_s

    def take(self, now_s: float) -> bool:
        """Consume a token. Return False if none is available."""
        self._room = min(BURST, self._room + (now_s - self._filled_at_s) * CALLS_PER_S)
        self._filled_at_s = now_s
        if self._room < 1.0:
            return False
        self._room -= 1.0
        return True
