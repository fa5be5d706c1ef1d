"""Division of a scan rate limit (packets or requests per second) among concurrent jobs.

Only a few jobs run at once, each with a large share of the limit. Running many jobs with small shares would
give the same throughput, but each would be slow enough to time out.
"""

import mmap
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

DEFAULT_SHARE_PER_S: Final = 50
"""A rate that is enough for most jobs. Higher limits are split among several jobs."""

MAX_SHARES: Final = 16
"""Maximum number of jobs that share one limit at a time."""

ADDRESS_RATE_PER_S: Final = 200
"""The connections and requests per second that one worker's probes send to an address without a limit."""

ADDRESS_PORT_RATE_PER_S: Final = 3_000
"""The same for a port scan, most of whose connection attempts never reach a server program."""

MAX_RATE: Final = 1_000_000
"""The highest configurable limit, per second."""


@dataclass(slots=True)
class RateBudget:
    """A scan rate limit (packets or requests per second), and how much of it jobs are already using."""

    per_second: int
    used: int = 0

    @property
    def remaining(self) -> int:
        """The packets or requests per second that no job is using yet."""
        return max(0, self.per_second - self.used)

    def share(self, min_share: int = 1) -> int:
        """Return how many packets or requests per second the next job may use, or 0 if it must wait.

        The job waits until at least `min_share` is free. If the whole limit is lower than `min_share`, the
        job waits until the whole limit is free.
        """
        share = min(self.remaining, max(DEFAULT_SHARE_PER_S, -(-self.per_second // MAX_SHARES), min_share))
        return share if share >= min(min_share, self.per_second) else 0


class RateAllocator:
    """Divides scan rate limits (packets or requests per second) among jobs.

    `rates` holds the limits by key, such as a target's id. `min_share` is the lowest rate that a job needs.
    """

    def __init__(self, rates: Mapping[Hashable, RateBudget], min_share: int = 1) -> None:
        self._rates = rates
        self._min_share = min_share

    def covers(self, keys: Sequence[Hashable]) -> bool:
        """Return whether any of `keys` has a rate limit. Typical keys are target ids and network ids."""
        return any(key in self._rates for key in keys)

    def share(self, keys: Sequence[Hashable]) -> int | None:
        """Return how many packets or requests per second a job could get, without reserving them.

        `keys` selects the rate limits that apply to the job. Returns None if no limit applies, and 0 if the
        job must wait.
        """
        return min(
            (self._rates[key].share(self._min_share) for key in keys if key in self._rates), default=None
        )

    def allocate(self, keys: Sequence[Hashable]) -> int | None:
        """Reserve part of each applicable rate limit for a job, and return the rate that the job may use.

        `keys` identifies the limits, for example by target id. The result is in packets or requests per
        second. It is 0 if the job must wait, and None if no limit applies.
        """
        share = self.share(keys)
        for key in keys:
            if share and key in self._rates:
                self._rates[key].used += share
        return share

    def exhausted_keys(self) -> list[Hashable]:
        """Return the keys of the rate limits that have too little capacity left for another job."""
        return [key for key, rate in self._rates.items() if rate.share(self._min_share) == 0]


class RequestSpacer:
    """A scheduler that spaces a job's packets or requests evenly and never allows a burst."""

    def __init__(self, per_second: float) -> None:
        self._interval_s = 1.0 / per_second
        self._next = float("-inf")

    def wait_s(self, now: float) -> float:
        """Reserve a time slot for the next packet or request, and return the seconds to wait for it."""
        at = max(now, self._next)
        self._next = at + self._interval_s
        return at - now


class AddressSpacer:
    """A rate limiter per IP address, shared with the processes that are forked after its creation.

    It has no lock, which a killed process could leave held. A race lets one extra request through, and a hash
    collision makes two addresses share a rate.
    """

    BURST_S: Final = 0.25
    _SLOTS: Final = 65_536

    def __init__(self) -> None:
        self._next = memoryview(mmap.mmap(-1, 8 * self._SLOTS)).cast("d")

    def wait_s(self, address: str, per_second: float, now: float, count: int = 1) -> float:
        """Reserve `count` time slots and return the seconds to wait. `now` is from the monotonic clock."""
        slot = hash((address, per_second)) % self._SLOTS
        at = max(now - self.BURST_S, self._next[slot])
        self._next[slot] = at + count / per_second
        return max(0.0, at - now)
