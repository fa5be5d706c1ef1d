"""The workflow that decides, each time a schedule fires, whether to start a run.

If the new run has to wait for an earlier one to end, the workflow stays open until then.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from temporalio import workflow
from temporalio.common import SearchAttributeKey

with workflow.unsafe.imports_passed_through():
    from activities.schedules import DecideFiringInput, DecideFiringResult, ScheduleActivities
    from runlane.core import names
    from runlane.core.schedule_spec import FiringOutcome

# Not passed through, so that the sandbox also checks this module for determinism.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from workflows.policies import TRANSACTION

SCHEDULED_TIME: Final = SearchAttributeKey.for_datetime("TemporalScheduledStartTime")
"""The search attribute in which Temporal passes the scheduled time, without jitter or other delays."""

RECHECK_INTERVAL: Final = timedelta(minutes=10)
"""The fallback polling interval in case a wake-up signal is lost."""


@dataclass
class FiringInput:
    """The input of the workflow that starts each time a schedule fires.

    `due_at` is the scheduled time. If it is None, the workflow reads the time from Temporal's search
    attributes.
    """

    schedule_id: str
    due_at: datetime | None = None


@workflow.defn(name=names.SCHEDULE_FIRING_WORKFLOW)
class ScheduleFiringWorkflow:
    @workflow.init
    def __init__(self, request: FiringInput) -> None:
        self._nudged = True

    @workflow.run
    async def run(self, request: FiringInput) -> DecideFiringResult:
        """Start or skip the scheduled run, and return that decision.

        If the run has to wait for an earlier run to end, the workflow waits and then decides again.
        """
        due_at = request.due_at or _scheduled_time()
        firing = DecideFiringInput(request.schedule_id, due_at, workflow.info().workflow_id)
        while True:
            self._nudged = False
            result: DecideFiringResult = await workflow.execute_local_activity_method(
                ScheduleActivities.decide_firing, firing, summary="Evaluate firing", **TRANSACTION
            )
            workflow.set_current_details(result.outcome)
            if result.outcome != FiringOutcome.BUFFERED:
                return result
            with suppress(asyncio.TimeoutError):
                await workflow.wait_condition(lambda: self._nudged, timeout=RECHECK_INTERVAL)
            if workflow.info().is_continue_as_new_suggested():
                workflow.continue_as_new(FiringInput(request.schedule_id, due_at))

    @workflow.signal(name=names.NUDGE_SIGNAL)
    def nudge(self) -> None:
        """Signal the workflow to check again whether its scheduled run can start.

        This is sent when the schedule changes, or when the run that the workflow is waiting for ends.
        """
        self._nudged = True


def _scheduled_time() -> datetime:
    return workflow.info().typed_search_attributes.get(SCHEDULED_TIME) or workflow.info().start_time
