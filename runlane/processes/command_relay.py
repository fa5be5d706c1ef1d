"""The command relay, which sends commands to Temporal.

A command starts a workflow, signals one or changes a schedule. Several processes can run this task at once. A
command may be sent twice after a crash, so every Temporal call here is idempotent. A failed command is
retried with back-off and does not block the others.

It runs in the core worker and uses that worker's client. Temporal can then return a new workflow's first task
in its answer to the start, without going through a task queue. Temporal calls this an eager start.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Final, assert_never
from uuid import UUID

import structlog
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names, tracing
from runlane.core.config import DispatchLimits
from runlane.core.redaction.scrub import scrub_text
from runlane.db import commands, query
from runlane.db.commands import CommandKind, TemporalCommand
from runlane.db.connection import STALL_SETTINGS, Pool, open_pool
from runlane.db.listener import run_on_notify
from runlane.db.parking import describe_error
from runlane.db.tables import commands as table
from runlane.maintenance.workflow_health import terminate_if_stuck
from runlane.registry.automation import schedules
from runlane.registry.inspection.job_counts import RETRIED, JobCount, describe_step
from runlane.registry.lifecycle.states import JobStatus, StepStatus
from runlane.settings import Settings
from runlane.telemetry import health
from runlane_sdk._engine.step_graph import Step
from workflows.schedules import start_firing_workflow, sync_schedule
from workflows.starters import RunToStart, start_deliveries, start_run_workflow

log = structlog.get_logger(__name__)

LOOP_NAME: Final = "commands"
BATCH_SIZE: Final = 100
POLL_INTERVAL: Final = timedelta(seconds=1)
IDLE_POLL_INTERVAL: Final = timedelta(seconds=10)
"""Applies while no command waits for a retry. New commands are announced."""
MAX_BACKOFF_S: Final = 60.0
CALL_TIMEOUT_S: Final = 10.0
"""It includes the wait for a turn, so it also limits a batch."""
MAX_CONCURRENT_CALLS: Final = 10
"""For each kind. More would take a busy Temporal's capacity from the workflows that have already started."""

RELAYED_KINDS: Final = (
    CommandKind.START_RUN,
    CommandKind.NUDGE,
    CommandKind.SCHEDULE,
    CommandKind.FIRE,
    CommandKind.DELIVER,
)


@dataclass(frozen=True, slots=True)
class RelayResult:
    done: int
    failed: int
    has_open: bool = field(default=False, compare=False)


async def run_command_relay(settings: Settings, client: Client, stop: asyncio.Event) -> None:
    """Send commands to Temporal until `stop` is set.

    A database outage raises an exception, so that the caller can restart this task.
    """

    async def step() -> bool | timedelta:
        result = await relay_once(
            pool,
            client,
            settings.dispatch_limits,
            settings.browser_url,
            sends_keys=settings.temporal_run_keys,
        )
        health.report_progress(LOOP_NAME)
        return result.has_open and (result.done > 0 or POLL_INTERVAL)

    url = settings.session_database_url
    pool = await open_pool(url, size=2, name="runlane-commands", planner=STALL_SETTINGS)
    try:
        await run_on_notify(pool, names.COMMANDS_CHANNEL, step, IDLE_POLL_INTERVAL, stop)
    finally:
        await pool.close()


async def relay_once(
    pool: Pool, client: Client, limits: DispatchLimits, console_url: str = "", *, sends_keys: bool = False
) -> RelayResult:
    """Send one batch of commands to Temporal. Failed ones are retried later."""
    async with pool.acquire() as conn, conn.transaction():
        due = await commands.claim_due(conn, BATCH_SIZE, RELAYED_KINDS)
        plans = await schedules.lock_desired_schedules(
            conn, [item.schedule_id for item in due if item.schedule_id]
        )
        turns = {kind: asyncio.Semaphore(MAX_CONCURRENT_CALLS) for kind in RELAYED_KINDS}
        context = _SendContext(client, limits, console_url, sends_keys, plans, turns)
        errors = await asyncio.gather(*(_send(context, command) for command in due))
        failed = {item.command_id: error for item, error in zip(due, errors, strict=True) if error}
        await commands.mark_done(conn, [item.command_id for item in due if item.command_id not in failed])
        expected = {key: error.text for key, error in failed.items() if error.is_expected}
        unexpected = {key: error.text for key, error in failed.items() if not error.is_expected}
        await commands.postpone(conn, expected, MAX_BACKOFF_S)
        await commands.park(conn, unexpected)
        has_open = await query.exists(conn, table, table.c.done_at.is_(None), table.c.kind.in_(RELAYED_KINDS))
    return RelayResult(len(due) - len(failed), len(failed), has_open)


@dataclass(frozen=True, slots=True)
class _SendContext:
    client: Client
    limits: DispatchLimits
    console_url: str
    sends_keys: bool
    plans: Mapping[UUID, schedules.DesiredSchedule]
    turns: Mapping[CommandKind, asyncio.Semaphore]


@dataclass(frozen=True, slots=True)
class _SendError:
    """The reason why a command failed and must be retried.

    `is_expected` is False for an unexpected error, which is reported to monitoring.
    """

    text: str
    is_expected: bool = True


async def _send(context: _SendContext, command: TemporalCommand) -> _SendError | None:
    if command.schedule_id is not None and command.schedule_id not in context.plans:
        return _SendError("Another relay is updating this schedule.")
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S), context.turns[command.kind]:
            await _call_temporal(context, command)
    except TimeoutError:
        return _SendError(f"Temporal did not respond within {CALL_TIMEOUT_S:g} seconds.")
    except RPCError as error:
        if command.kind is CommandKind.NUDGE and error.status is RPCStatusCode.NOT_FOUND:
            return None
        log.warning(
            "command_not_relayed", command=command.command_id, kind=command.kind, error=str(error)[:200]
        )
        is_rejected = error.status is RPCStatusCode.INVALID_ARGUMENT
        return _SendError(scrub_text(str(error))[:500], is_expected=not is_rejected)
    except Exception as error:
        log.exception("command_parked", command=command.command_id, kind=command.kind)
        return _SendError(describe_error(error), is_expected=False)
    return None


def _describe_success(facts: Mapping[str, Any]) -> str:
    step = Step(facts["step"], facts["tool_id"], StepStatus.COMPLETED, (), task=facts["task"])
    numbers = {JobStatus.COMPLETED: facts["jobs_total"], RETRIED: facts["retries"]}
    counts = [JobCount(step.step_id, outcome, "", count) for outcome, count in numbers.items() if count]
    return describe_step(replace(step, duration_s=facts["duration_s"]), counts)


async def _complete_step(client: Client, command: TemporalCommand) -> bool:
    """Complete the activity that a nudge names. Return False if it names none, or none that is open."""
    if "step" not in command.payload:
        return False
    activity_id = names.step_activity_id(str(command.payload["step"]))
    handle = client.get_async_activity_handle(
        workflow_id=command.workflow_id, run_id=None, activity_id=activity_id
    )
    try:
        await handle.complete(_describe_success(command.payload))
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        return False
    return True


async def _call_temporal(context: _SendContext, command: TemporalCommand) -> None:
    client = context.client
    match command.kind:
        case CommandKind.START_RUN:
            if (run := command.run) is not None:
                if not command.payload.get("is_new"):
                    await terminate_if_stuck(client, run.run_id)
                to_start = RunToStart(run.run_id, run.workspace_id, run.kind, run.label)
                with tracing.resume_trace(str(command.payload.get("traceparent", ""))):
                    await start_run_workflow(
                        client, to_start, context.limits, context.console_url, with_key=context.sends_keys
                    )
        case CommandKind.NUDGE:
            if not await _complete_step(client, command):
                await client.get_workflow_handle(command.workflow_id).signal(names.NUDGE_SIGNAL)
        case CommandKind.SCHEDULE:
            await sync_schedule(client, context.plans[names.parse_schedule_id(command.workflow_id)])
        case CommandKind.FIRE:
            await start_firing_workflow(client, command.workflow_id, command.payload)
        case CommandKind.DELIVER:
            await start_deliveries(client, command.workflow_id, str(command.workspace_id))
        case CommandKind.TRIGGER | CommandKind.EVENT_RUNS | CommandKind.TIMEOUT:
            pass  # Handled by `lanes.tasks.triggers`.
        case _:
            assert_never(command.kind)
