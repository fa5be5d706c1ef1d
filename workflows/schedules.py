"""Copying of scan schedules from the database to Temporal.

At each scheduled time, Temporal starts a workflow that decides whether to run or skip the scan (see
`runlane.registry.automation.firings`). Runlane makes this decision itself so that it can record skipped
scans.

The functions that call Temporal are idempotent, and raise `RPCError` if it is unavailable.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleCalendarSpec,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleRange,
    ScheduleSpec,
    ScheduleState,
    ScheduleUpdate,
    ScheduleUpdateInput,
)
from temporalio.common import SearchAttributePair, TypedSearchAttributes, WorkflowIDConflictPolicy
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from runlane.core.schedule_spec import ScheduleTiming, parse_timing
from runlane.registry.automation.schedules import DesiredSchedule
from workflows.schedule_firing import FiringInput, ScheduleFiringWorkflow
from workflows.starters import WORKSPACE

PAUSE_NOTE: Final = "paused by its workspace"
"""Marks pauses that came from the database. Pauses that an operator set in Temporal are preserved."""


async def sync_schedule(client: Client, desired: DesiredSchedule) -> None:
    """Create, update or delete a Temporal schedule to match the desired state."""
    schedule_id = names.schedule_id(desired.schedule_id)
    if desired.spec is None:
        try:
            await client.get_schedule_handle(schedule_id).delete()
        except RPCError as error:
            if error.status is not RPCStatusCode.NOT_FOUND:
                raise
        return
    schedule = build_schedule(desired, parse_timing(desired.spec, desired.schedule_id))
    attributes = TypedSearchAttributes([SearchAttributePair(WORKSPACE, str(desired.workspace_id))])
    with suppress(ScheduleAlreadyRunningError):
        await client.create_schedule(schedule_id, schedule, search_attributes=attributes)
        return

    def update(current: ScheduleUpdateInput) -> ScheduleUpdate:
        state = _state(current.description.schedule.state, is_paused=desired.is_paused)
        return ScheduleUpdate(schedule=replace(schedule, state=state))

    await client.get_schedule_handle(schedule_id).update(update)


async def start_firing_workflow(client: Client, workflow_id: str, payload: Mapping[str, object]) -> None:
    """Start the workflow that holds back a scheduled run until an earlier run has ended. Idempotent."""
    due_at = datetime.fromisoformat(str(payload["due_at"]))
    with suppress(WorkflowAlreadyStartedError):
        await client.start_workflow(
            ScheduleFiringWorkflow.run,
            FiringInput(str(payload["schedule"]), due_at),
            id=workflow_id,
            task_queue=names.CORE_QUEUE,
            id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
            static_summary="Buffered schedule firing",
        )


def build_schedule(desired: DesiredSchedule, timing: ScheduleTiming) -> Schedule:
    return Schedule(
        action=ScheduleActionStartWorkflow(
            ScheduleFiringWorkflow.run,
            FiringInput(str(desired.schedule_id)),
            id=names.firing_workflow_id(desired.schedule_id),
            task_queue=names.CORE_QUEUE,
            static_summary="Schedule firing",
            typed_search_attributes=TypedSearchAttributes(
                [SearchAttributePair(WORKSPACE, str(desired.workspace_id))]
            ),
        ),
        spec=build_spec(timing),
        policy=SchedulePolicy(
            overlap=ScheduleOverlapPolicy.ALLOW_ALL,
            catchup_window=timedelta(seconds=timing.catch_up_s),
            pause_on_failure=False,
        ),
        state=_state(ScheduleState(), is_paused=desired.is_paused),
    )


def build_spec(timing: ScheduleTiming) -> ScheduleSpec:
    """Translate a schedule's timing into Temporal's representation."""
    calendar = timing.calendar
    calendars = []
    if calendar is not None:
        calendars = [
            ScheduleCalendarSpec(
                second=_ranges((0,)),
                minute=_ranges(calendar.minutes),
                hour=_ranges(calendar.hours),
                day_of_month=_ranges(calendar.days),
                month=_ranges(calendar.months),
                day_of_week=_ranges(calendar.weekdays),
            )
        ]
    every, phase = timedelta(seconds=timing.every_s), timedelta(seconds=timing.phase_s)
    return ScheduleSpec(
        calendars=calendars,
        intervals=[] if calendars else [ScheduleIntervalSpec(every=every, offset=phase)],
        jitter=timedelta(seconds=timing.jitter_s) or None,
        end_at=timing.ends_at,
        time_zone_name=timing.time_zone,
    )


def _ranges(values: tuple[int, ...]) -> list[ScheduleRange]:
    return [ScheduleRange(value) for value in values]


def _state(current: ScheduleState, *, is_paused: bool) -> ScheduleState:
    if is_paused and not current.paused:
        return replace(current, paused=True, note=PAUSE_NOTE)
    if not is_paused and current.paused and current.note == PAUSE_NOTE:
        return replace(current, paused=False, note=None)
    return current
