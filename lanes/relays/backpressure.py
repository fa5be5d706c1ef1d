"""Slows the relay when the lanes fall behind.

This keeps a busy workspace from delaying the others. While events wait in the outbox, the relay can take them
from each workspace in turn. Once they are in Redis, their order is fixed.

Publishing waits for a slow lane only for a limited time. Redis may then delete events that the lane has not
read, and the lane reads those from the outbox instead.
"""

from datetime import timedelta
from enum import StrEnum
from typing import Final

import structlog
from prometheus_client import Counter

from runlane.bridge.bus.outbox import BusSnapshot, LagLimits

log = structlog.get_logger(__name__)

READ_LIMIT: Final = 3_000
"""Maximum number of events per relay iteration."""

MIN_CAPACITY: Final = 1_000
"""The lanes count as lagging once fewer than this many events may be published."""

BRAKE_RATIO: Final = 0.8
"""How far the slowest running lane may lag, as a fraction of the stream's maximum length."""

MAX_BRAKE_TIME: Final = timedelta(minutes=1)
"""How long the relay waits for a slow lane before it lets Redis trim that lane's unread events."""

MAX_LEAD: Final = 3_000
"""Number of events by which the stream may lead the slowest active lane."""

MAX_PACED_LAG: Final = 10_000
"""The relay does not slow down for a lane that lags by more events than this."""

MAX_PACE_TIME: Final = timedelta(seconds=1)
"""After waiting this long for lanes to catch up, the relay publishes `PACED_LIMIT` events regardless."""

PACED_LIMIT: Final = 500

LOG_INTERVAL: Final = timedelta(minutes=1)
LOG_THRESHOLD: Final = 0.5
"""A warning is logged for each interval in which events were held for more than this fraction of the time."""

HELD_SECONDS: Final = Counter(
    "bridge_relay_held_seconds_total", "Time that publishing was delayed for lagging lanes.", ["by"]
)


class HoldReason(StrEnum):
    BRAKE = "brake"
    """Publishing more would trim entries that the slowest live lane has not read."""
    PACE = "pace"
    """The stream is too far ahead of the active lanes."""


class Pacer:
    """Limits how many events are published to Redis at a time, so that the lanes can keep up."""

    def __init__(self, cap: int) -> None:
        self._brake_lead = int(cap * BRAKE_RATIO)
        self.lag_limits = LagLimits(live=self._brake_lead, active=min(MAX_PACED_LAG, self._brake_lead))
        self.hold: HoldReason | None = None
        self._held_seconds = {hold: HELD_SECONDS.labels(hold) for hold in HoldReason}
        self._checked_at = 0.0
        self._braked_since: float | None = None
        self._paced_since: float | None = None
        self._logged_at: float | None = None
        self._held_s = 0.0
        """Time held in the current log interval."""

    def limit(self, last: int, bus: BusSnapshot, now: float) -> int:
        """Return how many events may be published now, given the stream's newest sequence number `last`."""
        self._record_held_time(now)
        capacity = self._get_capacity(last, bus, now)
        if capacity <= 0:
            self.hold = HoldReason.BRAKE
        else:
            capacity = min(capacity, self._get_paced_limit(last, bus, now))
            self.hold = None if capacity else HoldReason.PACE
        self._log_held_time(last, bus, now)
        return 0 if self.hold else capacity

    def _get_capacity(self, last: int, bus: BusSnapshot, now: float) -> int:
        """Return how many events can be published before Redis would have to delete unhandled ones.

        Redis deletes the oldest events when the stream reaches its maximum length. If a slow lane has held up
        publishing for `MAX_BRAKE_TIME`, this allows `MIN_CAPACITY` events regardless.
        """
        enough = min(MIN_CAPACITY, self._brake_lead)
        free = READ_LIMIT if bus.slowest is None else bus.slowest + self._brake_lead - last
        capacity = min(READ_LIMIT, free)
        if capacity >= enough or not (bus.has_more or bus.last_seq > last):
            self._braked_since = None
            return max(capacity, enough)
        if self._braked_since is None:
            self._braked_since = now
            log.warning("relay_braking", last=last, slowest=bus.slowest)
        if now - self._braked_since < MAX_BRAKE_TIME.total_seconds():
            return capacity
        log.warning("relay_brake_timed_out", last=last, slowest=bus.slowest)
        self._braked_since = None
        return MIN_CAPACITY

    def _get_paced_limit(self, last: int, bus: BusSnapshot, now: float) -> int:
        """Return how many events may be published now: few or none if an active lane is far behind."""
        # Waiting events stay in the outbox, where workspaces take turns, so a busy one does not delay the
        # others. Events that already have a sequence number are never held back: their order is fixed.
        capacity = READ_LIMIT if bus.slowest_active is None else bus.slowest_active + MAX_LEAD - last
        since = now if self._paced_since is None else self._paced_since
        self._paced_since = None
        if bus.last_seq > last or not bus.has_more:
            return READ_LIMIT
        if capacity >= MIN_CAPACITY:
            return capacity
        if now - since >= MAX_PACE_TIME.total_seconds():
            return PACED_LIMIT
        self._paced_since = since
        return 0

    def _record_held_time(self, now: float) -> None:
        if self.hold:
            self._held_s += now - self._checked_at
            self._held_seconds[self.hold].inc(now - self._checked_at)
        self._checked_at = now

    def _log_held_time(self, last: int, bus: BusSnapshot, now: float) -> None:
        if self._logged_at is None:
            self._logged_at = now
        elapsed = now - self._logged_at
        if elapsed < LOG_INTERVAL.total_seconds():
            return
        if self._held_s > LOG_THRESHOLD * elapsed:
            log.warning(
                "relay_held",
                seconds=round(self._held_s),
                interval_s=round(elapsed),
                last=last,
                slowest=bus.slowest,
                slowest_active=bus.slowest_active,
            )
        self._logged_at, self._held_s = now, 0.0
