"""The Temporal schedules of sweeps.

Calls raise `RPCError` if Temporal is unavailable.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

import structlog
from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionExecutionStartWorkflow,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleIntervalSpec,
    ScheduleListActionStartWorkflow,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleUpdate,
    ScheduleUpdateInput,
    WorkflowExecutionStatus,
)
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from runlane.maintenance.model import DAY, SWEEPS, Sweep
from workflows.sweeps import SweepInput, SweepResult, SweepWorkflow

log = structlog.get_logger(__name__)

JITTER: Final = timedelta(minutes=10)
"""Maximum random start delay of sweeps that run at most once a day."""

EXECUTION_TIMEOUT: Final = timedelta(hours=2)
"""The time limit of one sweep. Remaining work is left for the next one."""

START_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class SweepState:
    """The state of a sweep's schedule. `last` is the workflow id of its latest execution."""

    sweep: Sweep
    exists: bool
    is_paused: bool = False
    note: str = ""
    last: str = ""
    last_at: datetime | None = None
    next_at: datetime | None = None


async def ensure_schedules(client: Client) -> None:
    """Create or update all sweep schedules, preserving pauses, and delete obsolete ones.

    Safe to repeat and to call concurrently.
    """
    for sweep in SWEEPS.values():
        await _ensure(client, sweep)
    await _delete_obsolete(client)


async def create_missing_schedules(client: Client) -> None:
    """Create missing sweep schedules without modifying existing ones."""
    for sweep in SWEEPS.values():
        with suppress(ScheduleAlreadyRunningError):
            await client.create_schedule(names.sweep_schedule_id(sweep.name), build_schedule(sweep))


async def read_schedule(client: Client, sweep: Sweep) -> SweepState:
    try:
        found = await client.get_schedule_handle(names.sweep_schedule_id(sweep.name)).describe()
    except RPCError as error:
        if error.status is RPCStatusCode.NOT_FOUND:
            return SweepState(sweep, exists=False)
        raise
    state, info = found.schedule.state, found.info
    last = info.recent_actions[-1] if info.recent_actions else None
    started = last.action if last is not None else None
    return SweepState(
        sweep,
        exists=True,
        is_paused=state.paused,
        note=state.note or "",
        last=started.workflow_id if isinstance(started, ScheduleActionExecutionStartWorkflow) else "",
        last_at=last.started_at if last is not None else None,
        next_at=info.next_action_times[0] if info.next_action_times else None,
    )


async def run_now(client: Client, sweep: Sweep) -> str:
    """Start a sweep now, even if its schedule is paused, and return its workflow id.

    If the sweep is already running, the new execution starts when that one ends.

    Raises:
        TimeoutError: The sweep did not start within `START_TIMEOUT_S`.
    """
    handle = client.get_schedule_handle(names.sweep_schedule_id(sweep.name))
    before = (await handle.describe()).info.num_actions
    await handle.trigger(overlap=ScheduleOverlapPolicy.BUFFER_ONE)
    async with asyncio.timeout(START_TIMEOUT_S):
        while True:
            info = (await handle.describe()).info
            action = info.recent_actions[-1].action if info.recent_actions else None
            if info.num_actions > before and isinstance(action, ScheduleActionExecutionStartWorkflow):
                return action.workflow_id
            await asyncio.sleep(POLL_INTERVAL_S)


async def wait_for_result(client: Client, workflow_id: str) -> SweepResult:
    """Wait for a sweep's result. Raises `WorkflowFailureError` if any of its parts failed."""
    return await client.get_workflow_handle_for(SweepWorkflow.run, workflow_id).result()


async def has_failed(client: Client, state: SweepState) -> bool:
    """Return whether the latest execution of a sweep ended without completing."""
    if not state.last:
        return False
    try:
        described = await client.get_workflow_handle(state.last).describe()
    except RPCError as error:
        if error.status is RPCStatusCode.NOT_FOUND:
            return False
        raise
    return described.status not in (WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.COMPLETED)


async def get_latest_result(client: Client, state: SweepState) -> SweepResult | None:
    """Return the result of a sweep's latest execution.

    Returns None if that execution is still running, did not complete, or has been deleted from Temporal.
    """
    handle = client.get_workflow_handle_for(SweepWorkflow.run, state.last)
    try:
        if (await handle.describe()).status is not WorkflowExecutionStatus.COMPLETED:
            return None
        return await handle.result()
    except RPCError as error:
        if error.status is RPCStatusCode.NOT_FOUND:
            return None
        raise


def build_schedule(sweep: Sweep) -> Schedule:
    """Build the Temporal schedule of a sweep.

    Executions never overlap, and after an outage only one missed execution is made up.
    """
    return Schedule(
        action=ScheduleActionStartWorkflow(
            SweepWorkflow.run,
            SweepInput(sweep.name, [str(part) for part in sweep.parts]),
            id=names.sweep_schedule_id(sweep.name),
            task_queue=names.CORE_QUEUE,
            execution_timeout=EXECUTION_TIMEOUT,
            static_summary=f"Sweep: {sweep.description}",
        ),
        spec=ScheduleSpec(
            intervals=[ScheduleIntervalSpec(every=sweep.every, offset=sweep.at)],
            jitter=JITTER if sweep.every >= DAY else None,
        ),
        policy=SchedulePolicy(
            overlap=ScheduleOverlapPolicy.SKIP, catchup_window=sweep.every, pause_on_failure=False
        ),
    )


async def _delete_obsolete(client: Client) -> None:
    """Delete the Temporal schedules of sweeps that have been renamed or removed.

    Schedules of other applications in the same namespace are left alone.
    """
    current = {names.sweep_schedule_id(name) for name in SWEEPS}
    starts_sweep = ScheduleListActionStartWorkflow(names.SWEEP_WORKFLOW)
    async for entry in await client.list_schedules():
        is_obsolete = entry.id.startswith(names.sweep_schedule_id("")) and entry.id not in current
        if is_obsolete and entry.schedule and entry.schedule.action == starts_sweep:
            try:
                await client.get_schedule_handle(entry.id).delete()
            except RPCError as error:
                # The listing is eventually consistent, and other replicas delete the same schedules.
                if error.status is not RPCStatusCode.NOT_FOUND:
                    raise
            else:
                log.info("obsolete_sweep_deleted", schedule=entry.id)


async def _ensure(client: Client, sweep: Sweep) -> None:
    schedule = build_schedule(sweep)
    schedule_id = names.sweep_schedule_id(sweep.name)

    def update(found: ScheduleUpdateInput) -> ScheduleUpdate:
        return ScheduleUpdate(schedule=replace(schedule, state=found.description.schedule.state))

    try:
        await client.create_schedule(schedule_id, schedule)
    except ScheduleAlreadyRunningError:
        await client.get_schedule_handle(schedule_id).update(update)
