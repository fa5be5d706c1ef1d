"""Gives unfinished work new Temporal workflows after an upgrade.

No version has to replay another one's histories, because a new workflow continues from the database. Every
Temporal worker waits for this before it polls, so it never gets a task of an earlier version.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import batched
from typing import Final

import structlog
from sqlalchemy import func, select, update
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from runlane.alerts.integrations.deliveries import restart_senders
from runlane.core import names
from runlane.core.schedule_spec import FiringOutcome
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.tables import job_histories, schedule_firings, schedules, upgrades
from runlane.maintenance.recovery import restart_open_runs
from runlane.registry.automation.firings import request_resync

log = structlog.get_logger(__name__)

MAX_CONCURRENT_CALLS: Final = 20

# A firing that is not buffered has no history yet, and its run would be lost with it.
_REPLACED_TYPES: Final = (
    names.RUN_WORKFLOW,
    names.STEP_SHARD_WORKFLOW,
    names.SWEEP_WORKFLOW,
    names.DELIVER_WORKFLOW,
)
_RUNNING: Final = (
    f"ExecutionStatus = 'Running' AND TaskQueue = '{names.CORE_QUEUE}' AND WorkflowType IN {_REPLACED_TYPES}"
)


async def replace_workflows(pool: Pool, client: Client) -> None:
    """Terminate the workflows from before the latest upgrade and request new ones, unless that has been done.

    Concurrent callers wait for the first. After a failure, it can be repeated.
    """
    pending = select(upgrades.c.id).filter_by(workflows_replaced_at=None)
    async with pool.acquire() as conn, conn.transaction():
        if not await query.fetch_values(conn, pending.order_by(upgrades.c.id).with_for_update()):
            return
        # Nothing waits for this transaction but other callers, and Temporal may take long.
        await conn.execute("SET LOCAL idle_in_transaction_session_timeout = '30min'")
        # Temporal's listing is eventually consistent, so it may lack the latest.
        workflow_ids = {*await _list_expected(conn), *[each async for each in _list_running(client)]}
        for group in batched(workflow_ids, MAX_CONCURRENT_CALLS, strict=False):
            await asyncio.gather(*(_terminate(client, workflow_id) for workflow_id in group))
        runs = await restart_open_runs(conn)
        live_schedules = select(schedules.c.id).filter_by(deleted_at=None)
        await request_resync(conn, await query.fetch_values(conn, live_schedules))
        await restart_senders(conn)
        done = update(upgrades).filter_by(workflows_replaced_at=None)
        await query.execute(conn, done.values(workflows_replaced_at=func.clock_timestamp()))
    log.info("workflows_replaced", runs=runs)


async def _list_expected(conn: Connection) -> Iterable[str]:
    open_runs = await query.fetch_values(conn, select(job_histories.c.id).filter_by(closed_at=None))
    buffered = select(schedule_firings.c.workflow_id).filter_by(outcome=FiringOutcome.BUFFERED)
    return [*map(names.run_workflow_id, open_runs), *filter(None, await query.fetch_values(conn, buffered))]


async def _list_running(client: Client) -> AsyncIterator[str]:
    async for workflow in client.list_workflows(_RUNNING):
        yield workflow.id


async def _terminate(client: Client, workflow_id: str) -> None:
    try:
        await client.get_workflow_handle(workflow_id).terminate(reason=names.UPGRADE_REASON)
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
