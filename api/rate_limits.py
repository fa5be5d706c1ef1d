"""Rate limits for API requests. Each API process keeps its own counts in memory."""

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from ipaddress import IPv6Address, IPv6Network
from typing import Final

from starlette.types import Scope

from runlane.core.errors import RateLimited

MAX_BUCKETS: Final = 50_000
"""Beyond this many callers, a limiter forgets the one that has been idle longest."""
REQUESTS_PER_MINUTE: Final = 30_000  # Per API key or member.
WORKER_REQUESTS_PER_MINUTE: Final = 120_000  # Per scan worker.
SIGN_INS_PER_MINUTE: Final = 120  # Per client address.
AUTH_FAILURES_PER_MINUTE: Final = 600  # Per client address.
COOKIE_AUDITS_PER_MINUTE: Final = 10
"""Audit records per member for session cookies that were sent instead of an API key."""


class RateLimiter:
    """A token bucket rate limiter with one bucket per caller.

    A caller may use a full minute's allowance in one burst.
    """

    def __init__(self, per_minute: int, label: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._per_minute = per_minute
        self._label = label
        self._clock = clock
        self._buckets: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()

    def consume(self, caller: Hashable) -> None:
        """Count one request, or raise `RateLimited`. A rejected request does not count against the limit."""
        limit, now = self._per_minute, self._clock()
        tokens, updated_at = self._buckets.pop(caller, (limit, now))
        tokens = min(limit, tokens + (now - updated_at) * limit / 60)
        self._buckets[caller] = (tokens - 1 if tokens >= 1 else tokens, now)
        if len(self._buckets) > MAX_BUCKETS:
            self._buckets.popitem(last=False)
        if tokens < 1:
            wait_s = math.ceil((1 - tokens) * 60 / limit)
            raise RateLimited(
                f"Too many {self._label} (limit: {limit} per minute). Try again in {wait_s} s.", wait_s
            )


class RateLimits:
    """The request rate limiters of one API process."""

    def __init__(self) -> None:
        self.requests = RateLimiter(REQUESTS_PER_MINUTE, "requests")
        self.workers = RateLimiter(WORKER_REQUESTS_PER_MINUTE, "worker requests")
        self.sign_ins = RateLimiter(SIGN_INS_PER_MINUTE, "sign-in attempts")
        self.failures = RateLimiter(AUTH_FAILURES_PER_MINUTE, "failed authentication attempts")
        self.cookie_audits = RateLimiter(COOKIE_AUDITS_PER_MINUTE, "audit records")


def get_client_address(scope: Scope) -> str:
    """Return the address by which to rate-limit a client: its IPv4 address or its IPv6 /64 network.

    The whole network counts as one client because a single IPv6 host can use every address in it.
    """
    host: str = (scope.get("client") or [""])[0]
    try:
        address = IPv6Address(host)
    except ValueError:
        return host
    return str(address.ipv4_mapped or IPv6Network((int(address), 64), strict=False))
