"""Per-worker rate limiting of gateway calls."""

from typing import Final

CALLS_PER_S: Final = 300.0
"""Sustained call rate per worker: enough for 128 concurrent batches, and within a gateway's capacity."""

BURST: Final = 600.0


class CallRateLimiter:
    """A token bucket with capacity `BURST` that refills at `CALLS_PER_S`."""

    def __init__(self, now_s: float) -> None:
        self._tokens = BURST
        self._filled_at_s = now_s

    def try_acquire(self, now_s: float) -> bool:
        """Count one call against the rate limit. Return False if the limit does not allow it."""
        self._tokens = min(BURST, self._tokens + (now_s - self._filled_at_s) * CALLS_PER_S)
        self._filled_at_s = now_s
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True
