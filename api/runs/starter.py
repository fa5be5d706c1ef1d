"""The immediate try to start a run's workflow: the common case waits for no relay.

The command row is written with the run, so whatever fails here is made up for by the command relay.
"""

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import Final

import structlog
from temporalio.client import Client
from temporalio.service import RPCError

from runlane.db import commands
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS
from workflows.dispatcher import DispatchLimits
from workflows.starters import RunToStart, start_run_workflow

START_TIMEOUT: Final = timedelta(seconds=5)
"""After this the relay has the run; holding on to it would pile up tries while Temporal is away."""

log = structlog.get_logger(__name__)


class RunStarter:
    """Starts workflows in the background of requests; `close()` gives up those that are not done."""

    def __init__(self, client: Client, pool: Pool, limits: DispatchLimits) -> None:
        self._client = client
        self._pool = pool
        self._limits = limits
        self._tasks: set[asyncio.Task[None]] = set()

    async def start_soon(self, run: RunToStart) -> None:
        """Begins a try and returns at once. The run's rows must be committed."""
        task = asyncio.create_task(self._start(run), name=f"start-{run.run_id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Gives up what is not done."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _start(self, run: RunToStart) -> None:
        try:
            async with asyncio.timeout(START_TIMEOUT.total_seconds()):
                async with self._pool.acquire() as conn:
                    summary = await commands.run_summary(conn, run.workspace_id, run.run_id)
                await start_run_workflow(self._client, replace(run, summary=summary), self._limits)
                async with self._pool.acquire() as conn:
                    await commands.mark_started(conn, run.run_id)
        # RuntimeError: a client that never connected says so with it.
        except (RPCError, RuntimeError, *DRIVER_ERRORS) as error:
            log.warning("start_left_to_relay", run_id=str(run.run_id), error=str(error)[:200])
