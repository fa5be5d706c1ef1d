"""Keeps the workers of a lane pumping, for all workspaces. Started, or asked for one more pump, by them.

A worker asks when something is due that it has room for and nobody pumps it. So this workflow ends when
nothing is to be done, and an idle platform costs nothing. Rows decide everything else: a pump only claims.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

with workflow.unsafe.imports_passed_through():
    from activities.work import WorkActivities, WorkPollInput
    from runlane.core import names

MAX_POLLS: Final = 200
"""Pumps of one execution: its history stays small."""

MIN_POLLS_PER_WORKER: Final = 4
"""Pumps of one execution for each worker that it has taken over: of very many, too."""

START_TIMEOUT: Final = timedelta(seconds=10)
"""A worker that does not begin a pump within this is gone; one that is not asks again."""

POLL_TIMEOUT: Final = timedelta(seconds=90)
HEARTBEAT_TIMEOUT: Final = timedelta(seconds=10)
NO_RETRY: Final = RetryPolicy(maximum_attempts=1)


@dataclass
class WorkLaneInput:
    """Which lane, the task queues of workers to be pumped, and how many pumps one execution begins."""

    lane: str
    queues: list[str] = field(default_factory=list)
    max_polls: int = MAX_POLLS


@workflow.defn(name=names.WORK_LANE_WORKFLOW)
class WorkLane:
    """Keeps pumps running."""

    @workflow.init
    def __init__(self, request: WorkLaneInput) -> None:
        self._lane = request.lane
        self._requested = dict.fromkeys(request.queues)
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._started = 0
        self._max_polls = request.max_polls
        self._hands_over = False

    @workflow.run
    async def run(self, request: WorkLaneInput) -> int:
        """Answers how many pumps the last execution began."""
        while True:
            for queue in self._to_begin():
                del self._requested[queue]
                self._started += 1
                self._polls[queue] = asyncio.create_task(self._poll(queue))
            if self._is_full and not self._hands_over:
                self._hands_over = workflow.patched("lane-hands-over")
            if self._has_to_go_on():
                # Pumps in flight go on until their workers have the next one, which takes their place.
                queues = list(dict.fromkeys([*self._polls, *self._requested]))
                most = max(self._max_polls, MIN_POLLS_PER_WORKER * len(queues))
                workflow.continue_as_new(WorkLaneInput(self._lane, queues, most))
            if not self._polls:
                return self._started
            await workflow.wait_condition(
                lambda: bool(self._to_begin()) or self._has_to_go_on() or not self._polls
            )

    @workflow.signal(name=names.POLL_SIGNAL)
    def request_poll(self, queue: str) -> None:
        """Asks for a pump on a worker."""
        self._requested[queue] = None

    @property
    def _is_full(self) -> bool:
        return self._started >= self._max_polls

    def _to_begin(self) -> list[str]:
        return [] if self._is_full else self._waiting()

    def _has_to_go_on(self) -> bool:
        """Whether the next execution is to begin what this one may not."""
        return self._is_full and bool(self._waiting()) and (self._hands_over or not self._polls)

    def _waiting(self) -> list[str]:
        return [queue for queue in self._requested if queue not in self._polls]

    async def _poll(self, queue: str) -> None:
        try:
            result = await workflow.execute_activity_method(
                WorkActivities.poll,
                WorkPollInput(self._lane),
                task_queue=queue,
                schedule_to_start_timeout=START_TIMEOUT,
                start_to_close_timeout=POLL_TIMEOUT,
                heartbeat_timeout=HEARTBEAT_TIMEOUT,
                retry_policy=NO_RETRY,
            )
        except ActivityError as error:
            # its worker is gone, or asks again as soon as it can claim
            workflow.logger.info("a pump ended: %s", type(error.cause).__name__)
        else:
            if result.again:
                self._requested[queue] = None
        finally:
            del self._polls[queue]
