"""What a worker remembers of an outage of the database."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final

from runlane.db.errors import DRIVER_ERRORS, is_unavailable

LONG_OUTAGE: Final = timedelta(seconds=30)
"""A shorter one leaves every worker time to renew its leases before they can be recovered."""
RECONNECT_TIME: Final = timedelta(seconds=30)
"""How long other workers may need to notice that the database is back. Their last request must time out."""


class OutageWatch:
    """Keeps a worker from taking over the others' items just because it was the first to reconnect.

    After a long outage all leases have expired, although their workers are alive and about to renew them.
    A worker that `is_new` cannot know whether such an outage has just ended, and assumes so.
    """

    def __init__(self, *, is_new: bool = True) -> None:
        self._failing_since = -math.inf if is_new else math.inf
        self._quiet_until = -math.inf

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Note whether the block reaches the database."""
        started_at = time.monotonic()
        try:
            yield
        except DRIVER_ERRORS as error:
            if is_unavailable(error) or isinstance(error, TimeoutError):
                self._failing_since = min(self._failing_since, started_at)
            raise
        if time.monotonic() - min(self._failing_since, started_at) >= LONG_OUTAGE.total_seconds():
            self._quiet_until = time.monotonic() + RECONNECT_TIME.total_seconds()
        self._failing_since = math.inf

    @property
    def may_recover(self) -> bool:
        """Whether an expired lease can be taken as a sign that its worker is gone."""
        now = time.monotonic()
        return now - self._failing_since < LONG_OUTAGE.total_seconds() and now >= self._quiet_until
