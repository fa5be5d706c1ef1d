"""Backpressure that holds events in the outbox while lanes catch up.

The outbox serves workspaces round-robin, but the stream is first in, first out, so fairness requires a short
stream backlog. Every wait is bounded. A lane that falls far behind reads trimmed events from the outbox.
"""

from datetime import timedelta
from enum import StrEnum
from typing import Final

import structlog
from prometheus_client import Counter

from runlane.bus.outbox import Bus, Reach

log = structlog.get_logger(__name__)

READ_LIMIT: Final = 500
"""Maximum number of events per relay iteration."""

BRAKE: Final = 0.8
"""Fraction of the stream's maximum length by which it may lead the slowest live lane."""

LONGEST_BRAKE: Final = timedelta(minutes=1)
"""After braking for this long, the relay leaves the slowest lane behind."""

AHEAD: Final = 2_000
"""Number of events by which the stream may lead the slowest active lane."""

FAR: Final = 10_000
"""The relay does not pace itself for a lane that lags by more events than this."""

LONGEST_PACE: Final = timedelta(seconds=1)
"""After pacing for this long, the relay publishes one batch regardless."""

TELL_EVERY: Final = timedelta(minutes=1)
HELD_SHARE: Final = 0.5
"""A warning is logged for each interval in which events were held for more than this fraction of the time."""

HELD_SECONDS: Final = Counter(
    "bridge_relay_held_seconds_total", "Time that publishing was delayed for lagging lanes.", ["by"]
)


class Hold(StrEnum):
    BRAKE = "brake"
    """Publishing more would trim entries that the slowest live lane has not read."""
    PACE = "pace"
    """The stream is too far ahead of the active lanes."""


class Pacer:
    """The rate control of one relay."""

    def __init__(self, cap: int) -> None:
        self._behind = int(cap * BRAKE)
        self._ahead = min(AHEAD, self._behind)
        self.reach = Reach(live=self._behind, at_work=min(FAR, self._behind))
        self.hold: Hold | None = None
        self._held_seconds = {hold: HELD_SECONDS.labels(hold) for hold in Hold}
        self._looked_at = 0.0
        self._braked_since: float | None = None
        self._paced_since: float | None = None
        self._told_at: float | None = None
        self._held_s = 0.0
        """Time held in the current log interval."""

    def limit(self, last: int, bus: Bus, now: float) -> int:
        """Return how many events may be published now, given the stream's newest sequence number `last`."""
        self._count(now)
        room = self._room(last, bus, now)
        if room <= 0:
            self.hold = Hold.BRAKE
        else:
            self.hold = Hold.PACE if self._is_pacing(last, bus, now) else None
        self._tell(last, bus, now)
        return 0 if self.hold else room

    def _room(self, last: int, bus: Bus, now: float) -> int:
        """Return how many events fit without overrunning the slowest live lane, until the brake times out."""
        room = READ_LIMIT if bus.slowest is None else min(READ_LIMIT, bus.slowest + self._behind - last)
        if room == READ_LIMIT or not (bus.has_more or bus.last_seq > last):
            self._braked_since = None
            return READ_LIMIT
        if self._braked_since is None:
            self._braked_since = now
            log.warning("relay_braking", last=last, slowest=bus.slowest)
        if now - self._braked_since < LONGEST_BRAKE.total_seconds():
            return room
        log.warning("relay_brake_timed_out", last=last, slowest=bus.slowest)
        self._braked_since = None
        return READ_LIMIT

    def _is_pacing(self, last: int, bus: Bus, now: float) -> bool:
        """Return whether to wait for active lanes.

        Sequenced events never wait: their order is already fixed.
        """
        is_near = bus.slowest_at_work is None or last < bus.slowest_at_work + self._ahead
        since = now if self._paced_since is None else self._paced_since
        is_over = now - since >= LONGEST_PACE.total_seconds()
        if is_near or is_over or bus.last_seq > last or not bus.has_more:
            self._paced_since = None
            return False
        self._paced_since = since
        return True

    def _count(self, now: float) -> None:
        if self.hold:
            self._held_s += now - self._looked_at
            self._held_seconds[self.hold].inc(now - self._looked_at)
        self._looked_at = now

    def _tell(self, last: int, bus: Bus, now: float) -> None:
        if self._told_at is None:
            self._told_at = now
        passed = now - self._told_at
        if passed < TELL_EVERY.total_seconds():
            return
        if self._held_s > HELD_SHARE * passed:
            log.warning(
                "relay_held",
                seconds=round(self._held_s),
                interval_s=round(passed),
                last=last,
                slowest=bus.slowest,
                slowest_active=bus.slowest_at_work,
            )
        self._told_at, self._held_s = now, 0.0
