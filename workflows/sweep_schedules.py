"""The Temporal schedules of sweeps.

Calls raise `RPCError` if Temporal is unavailable.
"""

import asyncio
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, cast

import structlog
from temporalio.api.common.v1 import Payload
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
    WorkflowExecutionDescription,
    WorkflowExecutionStatus,
    WorkflowFailureError,
)
from temporalio.converter import DataConverter
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from runlane.db.parking import MAX_ERROR_LENGTH
from runlane.maintenance.model import DAY, SWEEPS, Sweep
from workflows.sweeps import SweepInput, SweepResult, SweepWorkflow

log = structlog.get_logger(__name__)

JITTER: Final = timedelta(minutes=10)
"""Maximum random start delay of sweeps that run at most once a day."""

EXECUTION_TIMEOUT: Final = timedelta(hours=2)
"""The time limit of one sweep. Remaining work is left for the next one."""
OVERLAPPING_TIMEOUT: Final = timedelta(minutes=10)
"""Limits how many executions of a concurrent sweep pile up while no worker runs them."""

START_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class SweepState:
    """The state of a sweep's schedule. `recent` has the workflow ids of its latest executions, in order."""

    sweep: Sweep
    exists: bool
    is_paused: bool = False
    note: str = ""
    recent: tuple[str, ...] = ()
    last_at: datetime | None = None
    next_at: datetime | None = None


async def ensure_schedules(client: Client) -> None:
    """Create or update all sweep schedules, preserving pauses, and delete obsolete ones.

    Safe to repeat and to call concurrently.
    """
    await create_missing_schedules(client)
    for sweep in SWEEPS.values():
        handle = client.get_schedule_handle(names.sweep_schedule_id(sweep.name))
        await handle.update(partial(_update, client.data_converter, sweep))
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
    actions = [each.action for each in info.recent_actions]
    return SweepState(
        sweep,
        exists=True,
        is_paused=state.paused,
        note=state.note or "",
        recent=tuple(e.workflow_id for e in actions if isinstance(e, ScheduleActionExecutionStartWorkflow)),
        last_at=info.recent_actions[-1].started_at if actions else None,
        next_at=info.next_action_times[0] if info.next_action_times else None,
    )


async def run_now(client: Client, sweep: Sweep) -> str:
    """Start a sweep now, even if its schedule is paused, and return its workflow id.

    If the sweep is already running and not concurrent, the new execution starts when that one ends.

    Raises:
        TimeoutError: The sweep did not start within `START_TIMEOUT_S`.
    """
    handle = client.get_schedule_handle(names.sweep_schedule_id(sweep.name))
    before = state = await read_schedule(client, sweep)
    await handle.trigger(overlap=None if sweep.is_concurrent else ScheduleOverlapPolicy.BUFFER_ONE)
    async with asyncio.timeout(START_TIMEOUT_S):
        while state.last_at == before.last_at:
            await asyncio.sleep(POLL_INTERVAL_S)
            state = await read_schedule(client, sweep)
    return state.recent[-1]


async def wait_for_result(client: Client, workflow_id: str) -> SweepResult:
    """Wait for a sweep's result. Raises `WorkflowFailureError` if any of its parts failed."""
    result: SweepResult = await client.get_workflow_handle(workflow_id, result_type=SweepResult).result()
    return result


async def has_failed(client: Client, state: SweepState) -> bool:
    """Return whether the latest execution of a sweep that has ended did not complete."""
    ended = await _find_ended(client, state)
    return ended is not None and ended.status is not WorkflowExecutionStatus.COMPLETED


async def describe_failure(client: Client, state: SweepState) -> str:
    """Return the error of the latest execution that has ended as one sentence, or "" if it had none."""
    try:
        if ended := await _find_ended(client, state):
            await wait_for_result(client, ended.id)
    except WorkflowFailureError as error:
        return str(error.cause).partition("\n")[0][:MAX_ERROR_LENGTH].rstrip(".") + "."
    return ""


async def has_started_since(client: Client, time: datetime) -> bool:
    """Return whether Temporal lists any sweep that started after `time`."""
    query = f"WorkflowType = '{names.SWEEP_WORKFLOW}' AND StartTime > '{time.isoformat()}'"
    return (await client.count_workflows(query)).count > 0


async def get_latest_result(client: Client, state: SweepState) -> SweepResult | None:
    """Return the result of the latest execution that has ended, or None if that did not complete."""
    ended = await _find_ended(client, state)
    is_complete = ended and ended.status is WorkflowExecutionStatus.COMPLETED
    return await wait_for_result(client, ended.id) if ended and is_complete else None


async def _find_ended(client: Client, state: SweepState) -> WorkflowExecutionDescription | None:
    for workflow_id in reversed(state.recent):
        try:
            described = await client.get_workflow_handle(workflow_id).describe()
        except RPCError as error:
            if error.status is RPCStatusCode.NOT_FOUND:
                return None
            raise
        is_running = described.status is WorkflowExecutionStatus.RUNNING
        if not is_running and not await _is_ended_by_upgrade(client, described):
            return described
    return None


async def _is_ended_by_upgrade(client: Client, sweep: WorkflowExecutionDescription) -> bool:
    """An upgrade terminates a running sweep, which says nothing about its health."""
    try:
        if sweep.status is WorkflowExecutionStatus.TERMINATED:
            await wait_for_result(client, sweep.id)
    except WorkflowFailureError as error:
        return str(error.cause) == names.UPGRADE_REASON
    return False


def build_schedule(sweep: Sweep) -> Schedule:
    """Build the Temporal schedule of a sweep. After an outage, only one missed execution is made up."""
    overlap = ScheduleOverlapPolicy.ALLOW_ALL if sweep.is_concurrent else ScheduleOverlapPolicy.SKIP
    return Schedule(
        action=ScheduleActionStartWorkflow(
            SweepWorkflow.run,
            SweepInput(sweep.name, [str(part) for part in sweep.parts], sweep.is_concurrent),
            id=names.sweep_schedule_id(sweep.name),
            task_queue=names.CORE_QUEUE,
            execution_timeout=OVERLAPPING_TIMEOUT if sweep.is_concurrent else EXECUTION_TIMEOUT,
            static_summary=f"Sweep: {sweep.description}",
        ),
        spec=ScheduleSpec(
            intervals=[ScheduleIntervalSpec(every=sweep.every, offset=sweep.at or None)],
            jitter=JITTER if sweep.every >= DAY else None,
        ),
        policy=SchedulePolicy(overlap=overlap, catchup_window=sweep.every, pause_on_failure=False),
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


async def _update(
    converter: DataConverter, sweep: Sweep, found: ScheduleUpdateInput
) -> ScheduleUpdate | None:
    """Return the update that an outdated schedule needs, or None if the schedule is current.

    Temporal's client replaces the whole schedule without checking for a conflict, which undoes a pause that
    has arrived since `found` was read. A starting worker therefore writes only if it must.
    """
    stored, wanted = found.description.schedule, build_schedule(sweep)
    if await _list_settings(converter, stored) == await _list_settings(converter, wanted):
        return None
    return ScheduleUpdate(replace(wanted, state=stored.state))


async def _list_settings(converter: DataConverter, schedule: Schedule) -> list[object]:
    """Return what `build_schedule` sets, in the same form for a built schedule and for a stored one."""
    action = cast(ScheduleActionStartWorkflow, schedule.action)  # Temporal has no other kind of action.
    values = [action.static_summary, *action.args]
    return [
        schedule.spec,
        schedule.policy,
        (action.workflow, action.id, action.task_queue, action.execution_timeout),
        [await _decode(converter, value) for value in values],
    ]


async def _decode(converter: DataConverter, value: object) -> object:
    if isinstance(value, Payload):
        return (await converter.decode([value]))[0]
    return asdict(value) if isinstance(value, SweepInput) else value
