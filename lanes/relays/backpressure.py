"""How many events may go on to the stream, or whether they wait in the outbox until lanes have come nearer.

The stream is first come, first served, while workspaces take turns in the outbox: so it is kept short before
lanes that work off what is on it. A lane that lags far behind is left to itself: a slow one holds up nobody
for long, and one that was away, paused or is new reads from the outbox what has left the stream.
"""

from datetime import timedelta
from enum import StrEnum
from typing import Final

import structlog
from prometheus_client import Counter

from runlane.bus.outbox import Bus, Reach

log = structlog.get_logger(__name__)

READ_LIMIT: Final = 500
"""Events of one turn of the relay."""

BRAKE: Final = 0.8
"""Share of the cap that the stream may be ahead of the slowest live lane."""

LONGEST_BRAKE: Final = timedelta(minutes=1)
"""After so long that lane is left behind: it reads from the outbox what will have left the stream."""

AHEAD: Final = 2_000
"""Events that the stream is ahead of the slowest lane at work."""

FAR: Final = 10_000
"""A lane at work that is farther behind is not waited for: it is slower than what is let through anyhow."""

LONGEST_PACE: Final = timedelta(seconds=1)
"""After so long a turn's events go on whatever the lanes at work do."""

TELL_EVERY: Final = timedelta(minutes=1)
"""How often the log says that events wait for lanes."""

HELD_SHARE: Final = 0.5
"""Part of that time from which on it is worth saying."""

HELD_SECONDS: Final = Counter(
    "bridge_relay_held_seconds_total", "Time that publishing was delayed for lagging lanes.", ["by"]
)


class Hold(StrEnum):
    """Why events wait in the outbox."""

    BRAKE = "brake"
    """The slowest live lane has yet to read what the next ones would drop from the stream."""
    PACE = "pace"
    """Lanes at work are to come nearer first."""


class Pacer:
    """Judges each turn of a relay. `reach`: which lanes its looks at the bus are to ask for."""

    def __init__(self, cap: int) -> None:
        self._behind = int(cap * BRAKE)
        self._ahead = min(AHEAD, self._behind)
        self.reach = Reach(live=self._behind, at_work=min(FAR, self._behind))
        self.hold: Hold | None = None
        """Why events wait since the last turn."""
        self._held_seconds = {hold: HELD_SECONDS.labels(hold) for hold in Hold}
        self._looked_at = 0.0
        self._braked_since: float | None = None
        self._paced_since: float | None = None
        self._told_at: float | None = None
        self._held_s = 0.0
        """Since it was told last."""

    def limit(self, last: int, bus: Bus, now: float) -> int:
        """How many events may follow the stream's newest, `last`, at this time."""
        self._count(now)
        room = self._room(last, bus, now)
        if room <= 0:
            self.hold = Hold.BRAKE
        else:
            self.hold = Hold.PACE if self._is_pacing(last, bus, now) else None
        self._tell(last, bus, now)
        return 0 if self.hold else room

    def _room(self, last: int, bus: Bus, now: float) -> int:
        """How many may go on before the slowest live lane, which is waited for at its speed, for a while."""
        room = READ_LIMIT if bus.slowest is None else min(READ_LIMIT, bus.slowest + self._behind - last)
        if room == READ_LIMIT or not (bus.has_more or bus.last_seq > last):
            self._braked_since = None
            return READ_LIMIT
        if self._braked_since is None:
            self._braked_since = now
            log.warning("relay_brakes", last=last, slowest=bus.slowest)
        if now - self._braked_since < LONGEST_BRAKE.total_seconds():
            return room
        log.warning("relay_leaves_lane_behind", last=last, slowest=bus.slowest)
        self._braked_since = None
        return READ_LIMIT

    def _is_pacing(self, last: int, bus: Bus, now: float) -> bool:
        """Whether lanes at work are waited for. What has its number takes no turn any more: it goes on."""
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
        """Says once a minute that lanes hold the others up, as long as they do."""
        if self._told_at is None:
            self._told_at = now
        passed = now - self._told_at
        if passed < TELL_EVERY.total_seconds():
            return
        if self._held_s > HELD_SHARE * passed:
            log.warning(
                "relay_held",
                seconds=round(self._held_s),
                of=round(passed),
                last=last,
                slowest=bus.slowest,
                slowest_at_work=bus.slowest_at_work,
            )
        self._told_at, self._held_s = now, 0.0
