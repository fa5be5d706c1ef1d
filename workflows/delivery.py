"""The workflow that sends pending deliveries to one integration.

The workflow ends as soon as no message is due, instead of sleeping. When another message becomes due, a
command stored in the database (see `runlane.db.commands`) starts or signals it again.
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
"""Activities per execution."""

ACTIVITY_TIMEOUT: Final = timedelta(minutes=2)
HEARTBEAT_TIMEOUT: Final = timedelta(seconds=10)
RETRY: Final = RetryPolicy(
    initial_interval=timedelta(seconds=1), backoff_coefficient=2, maximum_interval=timedelta(seconds=30)
)
"""The retry policy, which waits out database outages. A failing endpoint does not fail the activity."""


@dataclass
class DeliverInput:
    integration_id: str


@workflow.defn(name=names.DELIVER_WORKFLOW)
class DeliverWorkflow:
    """The workflow that sends the pending deliveries of one integration."""

    @workflow.init
    def __init__(self, request: DeliverInput) -> None:
        self._nudged = True

    @workflow.run
    async def run(self, request: DeliverInput) -> int:
        """Send the integration's due messages, and return the number of send attempts.

        If a signal arrives while messages are being sent, the workflow checks for due messages again.
        """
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
        """Signal that more messages are due, so that the workflow sends again before it ends."""
        self._nudged = True
