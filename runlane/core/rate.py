"""Division of a scan rate limit (packets or requests per second) among concurrent jobs.

Only a few jobs run at once, each with a large share of the limit. Running many jobs with small shares would
give the same throughput, but each would be slow enough to time out.
"""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

DEFAULT_SHARE_PER_S: Final = 50
"""A rate that is enough for most jobs. Higher limits are split among several jobs."""

MAX_SHARES: Final = 16
"""Maximum number of jobs that share one limit at a time."""

MAX_RATE: Final = 1_000_000
"""The highest configurable limit, per second."""

RATE_LIMITED_TOOLS: Final = frozenset(
    {
        *("dnsprobe", "dnscheck", "portprobe", "netcheck", "webprobe", "webcrawl", "webcheck"),
        *("naabu", "httpx", "nuclei", "katana", "nmap"),
    }
)
"""Tools that can be throttled to a given rate."""

PASSIVE_TOOLS: Final = frozenset({"subfinder", "noop"})
"""Tools that send nothing to their target, so that rate limits do not apply to them.

A tool that is neither here nor in `RATE_LIMITED_TOOLS` cannot run under a rate limit.
"""


@dataclass(slots=True)
class RateBudget:
    """A rate limit and the part of it that is already allocated."""

    per_second: int
    used: int = 0

    @property
    def remaining(self) -> int:
        """The unallocated rate, per second."""
        return max(0, self.per_second - self.used)

    def share(self, min_share: int = 1) -> int:
        """Return how many packets or requests per second the next job may use out of this rate limit.

        `min_share` is the lowest rate that the job needs. If less than that is unallocated, the result is 0
        and the job must wait. If the limit itself is below `min_share`, the job gets the whole limit once it
        is free.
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
        """Return whether a rate limit exists for any of the keys, such as a target's or a network's id."""
        return any(key in self._rates for key in keys)

    def share(self, keys: Sequence[Hashable]) -> int | None:
        """Return the rate that the rate limits named by `keys` can grant a job, without allocating it.

        The result is None if no limit applies, and 0 if the job must wait.
        """
        return min(
            (self._rates[key].share(self._min_share) for key in keys if key in self._rates), default=None
        )

    def allocate(self, keys: Sequence[Hashable]) -> int | None:
        """Grant a job its packets or requests per second, subtracting them from each limit in `keys`.

        Returns the rate, which is 0 if the job must wait and None if no limit applies.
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
        """Reserve the next send time and return the seconds until then."""
        at = max(now, self._next)
        self._next = at + self._interval_s
        return at - now
