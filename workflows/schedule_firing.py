"""A fire of a schedule, started by Temporal: has it decided, and waits while another run of it is open.

The rows decide. This workflow is how a fire that waits is called when the run before it has ended.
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
    from runlane.registry.automation.schedule_spec import FiringOutcome

# Ours to guard like the workflow itself: loaded anew inside the sandbox, not passed through.
with workflow.unsafe.sandbox_import_notification_policy(workflow.SandboxImportNotificationPolicy.SILENT):
    from workflows.policies import TRANSACTION

SCHEDULED_TIME: Final = SearchAttributeKey.for_datetime("TemporalScheduledStartTime")
"""Temporal's own: the time that the schedule says, before any jitter or catching up."""

RECHECK_INTERVAL: Final = timedelta(minutes=10)
"""A fire that waits looks so often, should nobody call."""


@dataclass
class FiringInput:
    """Which schedule. `due_at` of a fire that has waited for long."""

    schedule_id: str
    due_at: datetime | None = None


@workflow.defn(name=names.SCHEDULE_FIRING_WORKFLOW)
class ScheduleFiringWorkflow:
    """Does one fire."""

    @workflow.init
    def __init__(self, request: FiringInput) -> None:
        self._nudged = True

    @workflow.run
    async def run(self, request: FiringInput) -> DecideFiringResult:
        """Answers what became of the fire, once that is final."""
        due_at = request.due_at or _scheduled_time()
        firing = DecideFiringInput(request.schedule_id, due_at, workflow.info().workflow_id)
        while True:
            self._nudged = False
            result: DecideFiringResult = await workflow.execute_local_activity_method(
                ScheduleActivities.decide_firing, firing, **TRANSACTION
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
        """Asks to look at the rows: what the fire waits for has ended."""
        self._nudged = True


def _scheduled_time() -> datetime:
    return workflow.info().typed_search_attributes.get(SCHEDULED_TIME) or workflow.info().start_time
