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
    from activities.work import PumpTurn, WorkActivities
    from runlane.core import names

MAX_PUMPS: Final = 200
"""Pumps of one execution: its history stays small."""

EACH: Final = 4
"""Pumps of one execution for each worker that it has taken over: of very many, too."""

START_LIMIT: Final = timedelta(seconds=10)
"""A worker that does not begin a pump within this is gone; one that is not asks again."""

PUMP_LIMIT: Final = timedelta(seconds=90)
HEARTBEAT: Final = timedelta(seconds=10)
ONCE: Final = RetryPolicy(maximum_attempts=1)


@dataclass
class WorkLaneInput:
    """Which lane, the task queues of workers to be pumped, and how many pumps one execution begins."""

    lane: str
    queues: list[str] = field(default_factory=list)
    most: int = MAX_PUMPS


@workflow.defn(name=names.WORK_LANE_WORKFLOW)
class WorkLane:
    """Keeps pumps running."""

    @workflow.init
    def __init__(self, request: WorkLaneInput) -> None:
        self._lane = request.lane
        self._called = dict.fromkeys(request.queues)
        self._pumps: dict[str, asyncio.Task[None]] = {}
        self._begun = 0
        self._most = request.most
        self._hands_over = False

    @workflow.run
    async def run(self, request: WorkLaneInput) -> int:
        """Answers how many pumps the last execution began."""
        while True:
            for queue in self._to_begin():
                del self._called[queue]
                self._begun += 1
                self._pumps[queue] = asyncio.create_task(self._pump(queue))
            if self._is_full and not self._hands_over:
                self._hands_over = workflow.patched("lane-hands-over")
            if self._has_to_go_on():
                # Pumps in flight go on until their workers have the next one, which takes their place.
                queues = list(dict.fromkeys([*self._pumps, *self._called]))
                most = max(self._most, EACH * len(queues))
                workflow.continue_as_new(WorkLaneInput(self._lane, queues, most))
            if not self._pumps:
                return self._begun
            await workflow.wait_condition(
                lambda: bool(self._to_begin()) or self._has_to_go_on() or not self._pumps
            )

    @workflow.signal(name=names.POLL_SIGNAL)
    def call(self, queue: str) -> None:
        """Asks for a pump on a worker."""
        self._called[queue] = None

    @property
    def _is_full(self) -> bool:
        return self._begun >= self._most

    def _to_begin(self) -> list[str]:
        return [] if self._is_full else self._waiting()

    def _has_to_go_on(self) -> bool:
        """Whether the next execution is to begin what this one may not."""
        return self._is_full and bool(self._waiting()) and (self._hands_over or not self._pumps)

    def _waiting(self) -> list[str]:
        return [queue for queue in self._called if queue not in self._pumps]

    async def _pump(self, queue: str) -> None:
        try:
            answer = await workflow.execute_activity_method(
                WorkActivities.pump,
                PumpTurn(self._lane),
                task_queue=queue,
                schedule_to_start_timeout=START_LIMIT,
                start_to_close_timeout=PUMP_LIMIT,
                heartbeat_timeout=HEARTBEAT,
                retry_policy=ONCE,
            )
        except ActivityError as error:
            # its worker is gone, or asks again as soon as it can claim
            workflow.logger.info("a pump ended: %s", type(error.cause).__name__)
        else:
            if answer.again:
                self._called[queue] = None
        finally:
            del self._pumps[queue]
