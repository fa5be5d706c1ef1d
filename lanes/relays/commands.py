"""The command relay: tells Temporal what rows decided (starts, nudges, schedules), at full speed.

Commands are taken `FOR UPDATE SKIP LOCKED`, so any number of relays share the work; a command is marked done
in the transaction that holds it, so a relay that dies leaves it to the next. Telling Temporal twice is
harmless: a start finds the running workflow, a nudge is only a reason to look, a schedule is told as it is.
A command that fails in a way that nobody foresaw is put aside, and holds up no other.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, assert_never
from uuid import UUID

import structlog
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from lanes.consumer.dead_letters import describe
from runlane.core import names
from runlane.db import commands
from runlane.db.commands import Command, CommandKind
from runlane.db.connection import Pool, open_pool
from runlane.db.listener import run_on_notify
from runlane.events import scrub_text
from runlane.registry.automation import schedules
from runlane.settings import Settings
from workflows.dispatcher import DispatchLimits
from workflows.schedules import start_firing_workflow, sync_schedule
from workflows.starters import RunToStart, start_deliveries, start_run_workflow

log = structlog.get_logger(__name__)

BATCH: Final = 100
"""Commands of one transaction."""

POLL: Final = timedelta(seconds=1)
"""How often due commands are looked for when nobody calls."""

MAX_BACKOFF_S: Final = 60.0
"""Longest time until a command is told again."""

CALL_TIMEOUT_S: Final = 10.0

TOLD: Final = (
    CommandKind.START_RUN,
    CommandKind.NUDGE,
    CommandKind.SCHEDULE,
    CommandKind.FIRE,
    CommandKind.DELIVER,
)

HELD: Final = "another relay tells of this schedule"


@dataclass(frozen=True, slots=True)
class Relayed:
    """What one round did."""

    done: int
    failed: int


async def run_command_relay(settings: Settings, stop: asyncio.Event) -> None:
    """Relays commands until `stop` is set; reconnects to both servers with the caller's supervision.

    Raises:
        OSError, asyncpg.PostgresError: a server is away; the supervisor starts it again.
    """
    client = await _connect(settings)
    pool = await open_pool(settings.database_system_url, size=3, name="runlane-commands")
    try:
        await _relay(pool, client, DispatchLimits(**settings.dispatch_limits), stop)
    finally:
        await pool.close()


async def _connect(settings: Settings) -> Client:
    try:
        return await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    except RuntimeError as error:  # all that the client says when no server answers
        raise ConnectionError(f"Temporal does not answer: {str(error)[:200]}") from error


async def _relay(pool: Pool, client: Client, limits: DispatchLimits, stop: asyncio.Event) -> None:
    async def step() -> bool:
        return (await relay_once(pool, client, limits)).done > 0

    await run_on_notify(pool, names.COMMANDS_CHANNEL, step, POLL, stop)


async def relay_once(pool: Pool, client: Client, limits: DispatchLimits) -> Relayed:
    """Relays up to 100 due commands and marks each done or due again later."""
    async with pool.acquire() as conn, conn.transaction():
        due = await commands.take(conn, BATCH, TOLD)
        plans = await schedules.lock_desired_schedules(
            conn, [each.schedule_id for each in due if each.schedule_id]
        )
        telling = _Telling(client, limits, plans)
        faults = await asyncio.gather(*(_tell(telling, command) for command in due))
        failed = {each.command_id: fault for each, fault in zip(due, faults, strict=True) if fault}
        await commands.mark_done(conn, [each.command_id for each in due if each.command_id not in failed])
        foreseen = {number: fault.text for number, fault in failed.items() if fault.is_foreseen}
        others = {number: fault.text for number, fault in failed.items() if not fault.is_foreseen}
        await commands.put_off(conn, foreseen, MAX_BACKOFF_S)
        await commands.put_aside(conn, others)
    return Relayed(len(due) - len(failed), len(failed))


@dataclass(frozen=True, slots=True)
class _Telling:
    """What a round needs to tell Temporal."""

    client: Client
    limits: DispatchLimits
    plans: Mapping[UUID, schedules.DesiredSchedule]


@dataclass(frozen=True, slots=True)
class _Fault:
    """Why a command has to be told again. What was not foreseen is tried less and less often."""

    text: str
    is_foreseen: bool = True


async def _tell(telling: _Telling, command: Command) -> _Fault | None:
    """Tells Temporal one command; answers the fault if it has to be told again."""
    if command.schedule_id is not None and command.schedule_id not in telling.plans:
        return _Fault(HELD)
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            await _call(telling, command)
    except TimeoutError:
        return _Fault("Temporal did not answer in time")
    except RPCError as error:
        if command.kind is CommandKind.NUDGE and error.status is RPCStatusCode.NOT_FOUND:
            return None
        log.warning(
            "command_not_relayed", command=command.command_id, kind=command.kind, error=str(error)[:200]
        )
        return _Fault(scrub_text(str(error))[:500])
    except Exception as error:
        log.exception("command_put_aside", command=command.command_id, kind=command.kind)
        return _Fault(describe(error), is_foreseen=False)
    return None


async def _call(telling: _Telling, command: Command) -> None:
    client = telling.client
    match command.kind:
        case CommandKind.START_RUN:
            if (run := command.run) is not None:
                to_start = RunToStart(run.run_id, run.workspace_id, run.summary, run.kind)
                await start_run_workflow(client, to_start, telling.limits)
        case CommandKind.NUDGE:
            await client.get_workflow_handle(command.workflow_id).signal(names.NUDGE_SIGNAL)
        case CommandKind.SCHEDULE:
            if command.schedule_id is not None:
                await sync_schedule(client, telling.plans[command.schedule_id])
        case CommandKind.FIRE:
            await start_firing_workflow(client, command.workflow_id, command.payload)
        case CommandKind.DELIVER:
            await start_deliveries(client, command.workflow_id, str(command.workspace_id))
        case CommandKind.TRIGGER:
            pass  # of a part of its own: `lanes.tasks.triggers`
        case _:
            assert_never(command.kind)
