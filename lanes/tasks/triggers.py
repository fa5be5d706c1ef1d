"""The background task that starts runs in response to events, and fails those that exceed their timeout.

Both are stored as commands. A command waits while its workspace has too many open runs, and is retried after
an unexpected error. The task also starts and follows the retests of `retest` steps, and wakes what has been
waiting for the end of another run: queued runs, children with a key, and backfills.
"""

import asyncio
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import pause
from runlane.core.errors import Conflict
from runlane.db import commands
from runlane.db.commands import CommandKind, TemporalCommand
from runlane.db.connection import Connection, Pool
from runlane.db.parking import describe_error, is_outage
from runlane.registry.automation import backfills, event_runs, timeouts, triggers
from runlane.registry.runs import child_keys, concurrency, key_waits, repeated_approvals
from runlane.registry.scans import retest_steps

log = structlog.get_logger(__name__)

BATCH_SIZE: Final = 100
MAX_BACKOFF_S: Final = 60.0
POLL_INTERVAL: Final = timedelta(seconds=1)

_HAS_WORK: Final = f"""SELECT EXISTS (SELECT FROM pending_triggers) OR {retest_steps.HAS_STEPS}
  OR {concurrency.HAS_QUEUED_RUNS} OR {child_keys.HAS_WAITING_JOBS} OR {backfills.HAS_WAITING_TIMES}
  OR {repeated_approvals.HAS_OUTDATED}
  OR EXISTS (SELECT FROM commands WHERE done_at IS NULL AND due_at <= statement_timestamp())"""  # noqa: S608

_HANDLERS: Final = {
    CommandKind.TRIGGER: triggers.start_triggered_run,
    CommandKind.EVENT_RUNS: event_runs.start_runs,
    CommandKind.TIMEOUT: timeouts.fail_run,
}


async def run_triggers(pool: Pool, stop: asyncio.Event) -> None:
    while not stop.is_set():
        if not (await pool.fetchval(_HAS_WORK) and await start_triggered(pool)):
            await pause(POLL_INTERVAL, stop)


async def start_triggered(pool: Pool) -> int:
    """Start one batch of the runs that events have triggered.

    Returns the number of commands processed, including any that were postponed or rejected.
    """
    # Starting a run takes many queries, so this is not left to the relay that sends commands to Temporal.
    async with pool.acquire() as conn:
        await retest_steps.advance_steps(conn)
        await key_waits.nudge_due_runs(conn)
        await repeated_approvals.nudge_due_runs(conn)
        await concurrency.nudge_due_runs(conn)
        await child_keys.release_jobs(conn)
        await backfills.start_due_runs(conn)
        await triggers.create_trigger_commands(conn)
        await event_runs.create_commands(conn)
        for processed in range(BATCH_SIZE):
            if not await _process_next(conn):
                return processed
    return BATCH_SIZE


async def _process_next(conn: Connection) -> bool:
    async with conn.transaction():
        due = await commands.claim_due(conn, 1, tuple(_HANDLERS))
        for command in due:
            await _handle(conn, command)
    return bool(due)


async def _handle(conn: Connection, command: TemporalCommand) -> None:
    command_id = command.command_id
    try:
        async with conn.transaction():
            await _HANDLERS[command.kind](conn, command.payload)
    except Conflict as error:
        await commands.postpone(conn, {command_id: error.detail}, MAX_BACKOFF_S)
    except Exception as error:
        if is_outage(error):
            raise
        log.exception("command_parked", command=command_id, kind=command.kind)
        await commands.park(conn, {command_id: describe_error(error)})
    else:
        await commands.mark_done(conn, [command_id])
