"""Delivers to one endpoint for as long as something is due there. Started, or asked once more, by a command.

The rows decide what is due and when. What is due later has a command of its own, so this workflow never waits
and its history stays short; it is continued anew only between two turns, when nothing is under way.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from temporalio import workflow
from temporalio.common import RetryPolicy

with workflow.unsafe.imports_passed_through():
    from activities.deliveries import DeliveryActivities, SendRequest
    from runlane.core import names

MAX_ITERATIONS: Final = 200
"""Turns of one execution."""

ACTIVITY_TIMEOUT: Final = timedelta(minutes=2)
HEARTBEAT_TIMEOUT: Final = timedelta(seconds=10)
RETRY: Final = RetryPolicy(
    initial_interval=timedelta(seconds=1), backoff_coefficient=2, maximum_interval=timedelta(seconds=30)
)
"""The turn is tried until PostgreSQL answers; endpoints that do not are an outcome."""


@dataclass
class DeliverInput:
    """To which endpoint."""

    integration_id: str


@workflow.defn(name=names.DELIVER_WORKFLOW)
class DeliverWorkflow:
    """Delivers to one endpoint."""

    @workflow.init
    def __init__(self, request: DeliverInput) -> None:
        self._nudged = True

    @workflow.run
    async def run(self, request: DeliverInput) -> int:
        """Answers how many attempts were made."""
        attempts = iterations = 0
        while self._nudged:
            if iterations == MAX_ITERATIONS:
                workflow.continue_as_new(request)
            iterations, self._nudged = iterations + 1, False
            result = await workflow.execute_activity_method(
                DeliveryActivities.deliver,
                SendRequest(request.integration_id),
                task_queue=names.DELIVERY_QUEUE,
                start_to_close_timeout=ACTIVITY_TIMEOUT,
                heartbeat_timeout=HEARTBEAT_TIMEOUT,
                retry_policy=RETRY,
            )
            attempts += result.attempts
        return attempts

    @workflow.signal(name=names.NUDGE_SIGNAL)
    def nudge(self) -> None:
        """Asks for one more turn: something is due since the last one began."""
        self._nudged = True
