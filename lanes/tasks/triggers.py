"""Starts the runs that gathered events ask for: a part of its own, since each start is work for the database.

One command for each transaction. A run without room among the open runs of its workspace is tried again soon,
one that can never be started is dropped with an event that says so; a command that fails in a way that nobody
foresaw is put aside, and holds up no other.
"""

import asyncio
from typing import Final

import structlog

from lanes.consumer.dead_letters import describe
from lanes.outages import is_outage
from lanes.tasks.runner import work_off
from runlane.core.errors import Conflict, Refused
from runlane.db import commands
from runlane.db.commands import Command, CommandKind
from runlane.db.connection import Connection, Pool
from runlane.registry.automation import triggers
from runlane.settings import Settings

log = structlog.get_logger(__name__)

PORTION: Final = 100
"""Commands between two looks for what was gathered meanwhile."""

MAX_BACKOFF_S: Final = 60.0
"""Longest time until a run without room is tried again."""


async def run_triggers(settings: Settings, stop: asyncio.Event) -> None:
    """Starts runs until `stop` is set.

    Raises:
        OSError, asyncpg.PostgresError: the database is away; the supervisor starts it again.
    """
    await work_off(settings, "runlane-triggers", _start_portion, stop)


async def _start_portion(pool: Pool) -> bool:
    return await start_triggered(pool) == PORTION


async def start_triggered(pool: Pool) -> int:
    """Takes up to a portion of due commands, one after the other; returns how many."""
    async with pool.acquire() as conn:
        await triggers.create_trigger_commands(conn)
        for taken in range(PORTION):
            if not await _take_next(conn):
                return taken
    return PORTION


async def _take_next(conn: Connection) -> bool:
    async with conn.transaction():
        due = await commands.take(conn, 1, (CommandKind.TRIGGER,))
        for command in due:
            await _start(conn, command)
    return bool(due)


async def _start(conn: Connection, command: Command) -> None:
    """Starts the run of a command, or says on the command why not."""
    number = command.command_id
    try:
        async with conn.transaction():
            await triggers.start_triggered_run(conn, command.payload)
    except Conflict as error:
        await commands.put_off(conn, {number: error.detail}, MAX_BACKOFF_S)
    except Refused as error:
        log.warning("trigger_refused", command=number, code=error.code)
        await triggers.discard_triggers(conn, command.payload, error)
        await commands.mark_done(conn, [number])
    except Exception as error:
        if is_outage(error):
            raise
        log.exception("command_put_aside", command=number, kind=command.kind)
        await commands.put_aside(conn, {number: describe(error)})
    else:
        await commands.mark_done(conn, [number])
