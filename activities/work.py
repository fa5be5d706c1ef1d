"""The poll activity, which claims work items for the executor in the same process."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from temporalio import activity

from activities.failures import translate_errors
from activities.heartbeats import send_heartbeats
from runlane.core.backoff import pause
from runlane.work.runner.executor import Host

TURN_S: Final = 60.0  # After this, the poll returns and the workflow starts another.
IDLE_S: Final = 5.0  # After this long without work, polling stops until the lane watcher requests it.
LEAST_S: Final = 0.05  # Delay after an empty claim, which coalesces bursts of notifications.
POLL_S: Final = 1.0  # Delayed items become due without a notification.


@dataclass
class PumpTurn:
    """The lane to poll."""

    lane: str


@dataclass
class PumpAnswer:
    """The number of items claimed, and whether to poll again immediately."""

    claimed: int = 0
    again: bool = False


class WorkActivities:
    """A queue worker's activities, served on its own task queue."""

    def __init__(self, host: Host, turn_s: float = TURN_S, idle_s: float = IDLE_S) -> None:
        self._host = host
        self._turn_s = turn_s
        self._idle_s = idle_s
        self._pumps: dict[str, object] = {}  # A token for the newest poll of each lane.

    def is_pumping(self, lane: str) -> bool:
        return lane in self._pumps

    @activity.defn
    async def pump(self, turn: PumpTurn) -> PumpAnswer:
        """Claim items for a lane until it is idle or the poll has run for its maximum duration.

        Safe to repeat. Handlers keep running after the poll returns. A new poll supersedes the lane's
        previous one, whose workflow may have stopped waiting for it.
        """
        async with send_heartbeats(), translate_errors():
            token = self._pumps[turn.lane] = object()
            self._host.bell.ring()
            try:
                return await self._pump(turn.lane, token)
            finally:
                if self._pumps.get(turn.lane) is token:
                    del self._pumps[turn.lane]
                self._host.bell.ring()

    async def _pump(self, lane: str, token: object) -> PumpAnswer:
        clock = asyncio.get_running_loop().time
        answer = PumpAnswer()
        ends_at, idle_at = clock() + self._turn_s, clock() + self._idle_s
        claims_at = 0.0
        with self._host.bell.heard() as heard:
            while clock() < ends_at:
                await asyncio.sleep(claims_at - clock())
                if self._pumps.get(lane) is not token:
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
