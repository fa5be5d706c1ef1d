"""The activity that claims queued background tasks (work items) and starts them in this process."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from temporalio import activity

from activities.failures import translate_errors
from activities.heartbeats import send_heartbeats
from runlane.core.backoff import pause
from runlane.work.runner.executor import WorkExecutor

MAX_POLL_DURATION_S: Final = 60.0  # After this, the poll returns and the workflow starts another.
IDLE_TIMEOUT_S: Final = 5.0  # After this long without work, polling stops until the lane watcher requests it.
MIN_CLAIM_INTERVAL_S: Final = 0.05  # Delay after an empty claim, which coalesces bursts of notifications.
RECHECK_INTERVAL_S: Final = 1.0  # Delayed items become due without a notification.


@dataclass
class WorkPollInput:
    """A request to claim and start queued background tasks (work items).

    `lane` is `extraction` for the items that extract facts from documents, or `general` for all other items.
    """

    lane: str


@dataclass
class WorkPollResult:
    """The number of work items that a poll claimed, and whether to poll again immediately."""

    claimed: int = 0
    again: bool = False


class WorkActivities:
    """The activities of a process that runs work items. Each such process has its own task queue."""

    def __init__(
        self,
        executor: WorkExecutor,
        max_duration_s: float = MAX_POLL_DURATION_S,
        idle_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        self._executor = executor
        self._max_duration_s = max_duration_s
        self._idle_s = idle_s
        self._polls: dict[str, object] = {}  # A token for the newest poll of each lane.

    def is_polling(self, lane: str) -> bool:
        return lane in self._polls

    @activity.defn
    async def poll(self, request: WorkPollInput) -> WorkPollResult:
        """Claim queued work items and start them, until there is no more work or the time limit is reached.

        The items keep running after this activity returns. `request.lane` is `extraction` for items that
        extract facts from documents, and `general` for all others.

        Safe to retry: a new call stops any earlier call for the same `lane` in this process.
        """
        async with send_heartbeats(), translate_errors():
            token = self._polls[request.lane] = object()
            self._executor.notifier.notify()
            try:
                return await self._poll(request.lane, token)
            finally:
                if self._polls.get(request.lane) is token:
                    del self._polls[request.lane]
                self._executor.notifier.notify()

    async def _poll(self, lane: str, token: object) -> WorkPollResult:
        clock = asyncio.get_running_loop().time
        result = WorkPollResult()
        ends_at, idle_at = clock() + self._max_duration_s, clock() + self._idle_s
        next_claim_at = 0.0
        with self._executor.notifier.subscribe() as wakeup:
            while clock() < ends_at:
                await asyncio.sleep(next_claim_at - clock())
                if self._polls.get(lane) is not token:
                    return result
                wakeup.clear()
                has_capacity = self._executor.capacity(lane) > 0
                if has_capacity and (claimed := await self._executor.claim(lane)):
                    result.claimed += claimed
                    idle_at = clock() + self._idle_s
                    continue
                if clock() >= idle_at:
                    return result
                next_claim_at = clock() + MIN_CLAIM_INTERVAL_S if has_capacity else 0.0
                await pause(timedelta(seconds=RECHECK_INTERVAL_S), wakeup)
        result.again = True
        return result
