"""The pump of a worker: claims work items while there are some, which handlers beside it do."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from temporalio import activity

from activities.failures import translate_errors
from activities.heartbeats import send_heartbeats
from runlane.core.backoff import pause
from runlane.work.runner.executor import Host

TURN_S: Final = 60.0
"""Nothing more is claimed in a turn that has lasted this long."""

IDLE_S: Final = 5.0
"""A turn that has found nothing for so long ends: whoever watches asks for the next one."""

LEAST_S: Final = 0.05
"""After a claim that found nothing, until the next: thousands of notices are one."""

POLL_S: Final = 1.0
"""How often it looks when nobody calls: for items whose time has come."""


@dataclass
class PumpTurn:
    """Into the room of which lane."""

    lane: str


@dataclass
class PumpAnswer:
    """How many items were claimed, and whether there may be more at once."""

    claimed: int = 0
    again: bool = False


class WorkActivities:
    """The activity of a work worker, on a queue that is the worker's own."""

    def __init__(self, host: Host, turn_s: float = TURN_S, idle_s: float = IDLE_S) -> None:
        self._host = host
        self._turn_s = turn_s
        self._idle_s = idle_s
        self._pumps: dict[str, object] = {}
        """The newest pump of each lane."""

    def is_pumping(self, lane: str) -> bool:
        """Whether a pump of the lane runs here."""
        return lane in self._pumps

    @activity.defn
    async def pump(self, turn: PumpTurn) -> PumpAnswer:
        """Claims items into the room of a lane until there are none for a while, or the turn has lasted long.

        Idempotent: a second run claims what the first one has not. Its end ends no handler. A pump takes the
        place of the one before it, for which no workflow may wait any more.
        """
        async with send_heartbeats(), translate_errors():
            pump = self._pumps[turn.lane] = object()
            self._host.bell.ring()
            try:
                return await self._pump(turn.lane, pump)
            finally:
                if self._pumps.get(turn.lane) is pump:
                    del self._pumps[turn.lane]
                self._host.bell.ring()

    async def _pump(self, lane: str, pump: object) -> PumpAnswer:
        clock = asyncio.get_running_loop().time
        answer = PumpAnswer()
        ends_at, idle_at = clock() + self._turn_s, clock() + self._idle_s
        claims_at = 0.0
        with self._host.bell.heard() as heard:
            while clock() < ends_at:
                await asyncio.sleep(claims_at - clock())
                if self._pumps.get(lane) is not pump:
                    return answer
                heard.clear()
                has_room = self._host.room(lane) > 0
                if has_room and (claimed := await self._host.claim(lane)):
                    answer.claimed += claimed
                    idle_at = clock() + self._idle_s
                    continue
                if clock() >= idle_at:
                    return answer
                claims_at = clock() + LEAST_S if has_room else 0.0
                await pause(timedelta(seconds=POLL_S), heard)
        answer.again = True
        return answer
