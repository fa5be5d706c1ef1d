"""The workflow that tells queue workers to claim work items. There is one for each class of items (lane).

A worker signals the workflow when items are due and it has free capacity. The workflow then runs a `poll`
activity on that worker, which claims the items from the database. The workflow ends when no requests are
left, so an idle installation costs nothing.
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
"""Polls per execution, which keeps the history small."""

MIN_POLLS_PER_WORKER: Final = 4
"""The number of polls that one workflow execution allows for each worker.

This raises the poll limit for a large number of workers, which would otherwise make the workflow continue
as new constantly.
"""

START_TIMEOUT: Final = timedelta(seconds=10)
"""The time after which a worker that has not started its poll is presumed gone. If alive, it asks again."""

POLL_TIMEOUT: Final = timedelta(seconds=90)
HEARTBEAT_TIMEOUT: Final = timedelta(seconds=10)
NO_RETRY: Final = RetryPolicy(maximum_attempts=1)


@dataclass
class WorkLaneInput:
    """The input of the workflow that tells queue workers to claim work items.

    `lane` is the class of items: `extraction` or `general`. `queues` lists the Temporal task queues of the
    workers that are waiting for a `poll` activity, in which they claim items. The workflow continues as new
    after `max_polls` such activities.
    """

    lane: str
    queues: list[str] = field(default_factory=list)
    max_polls: int = MAX_POLLS


@workflow.defn(name=names.WORK_LANE_WORKFLOW)
class WorkLane:
    @workflow.init
    def __init__(self, request: WorkLaneInput) -> None:
        self._lane = request.lane
        self._requested = dict.fromkeys(request.queues)
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._started = 0
        self._max_polls = request.max_polls

    @workflow.run
    async def run(self, request: WorkLaneInput) -> int:
        """Run a `poll` activity for each worker that asks to claim items, until no request is left.

        Returns the number of activities that this execution started.
        """
        while True:
            if self._started < self._max_polls:
                for queue in self._waiting():
                    del self._requested[queue]
                    self._started += 1
                    self._polls[queue] = asyncio.create_task(self._poll(queue))
            elif self._waiting():
                # Running polls continue on their workers until the next execution's polls replace them.
                queues = list(dict.fromkeys([*self._polls, *self._requested]))
                max_polls = max(self._max_polls, MIN_POLLS_PER_WORKER * len(queues))
                workflow.continue_as_new(WorkLaneInput(self._lane, queues, max_polls))
            if not self._polls:
                return self._started
            await workflow.wait_condition(lambda: bool(self._waiting()) or not self._polls)

    @workflow.signal(name=names.POLL_SIGNAL)
    def request_poll(self, queue: str) -> None:
        """Signal that the worker that serves the task queue `queue` is ready to claim work items."""
        self._requested[queue] = None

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
            # The worker is gone, or it will request another poll when it can claim again.
            workflow.logger.info("poll_failed: %s", type(error.cause).__name__)
        else:
            if result.again:
                self._requested[queue] = None
        finally:
            del self._polls[queue]
