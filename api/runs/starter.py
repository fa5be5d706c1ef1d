"""Starts a new run's Temporal workflow directly from the API process, so that the run begins sooner.

If this fails, the run still starts: the command relay sends the stored start command.
"""

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import Final

import structlog
from temporalio.client import Client
from temporalio.service import RPCError

from runlane.core.config import DispatchLimits
from runlane.db import commands
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS
from workflows.starters import RunToStart, start_run_workflow

START_TIMEOUT: Final = timedelta(seconds=5)
"""Prevents tasks from piling up while Temporal is unavailable."""

log = structlog.get_logger(__name__)


class RunStarter:
    """Starts the Temporal workflows of new runs in background tasks."""

    def __init__(self, client: Client, pool: Pool, limits: DispatchLimits, console_url: str) -> None:
        self._client = client
        self._pool = pool
        self._limits = limits
        self._console_url = console_url
        self._tasks: set[asyncio.Task[None]] = set()

    async def start_soon(self, run: RunToStart) -> None:
        """Start a run's Temporal workflow in the background. The run must already be committed."""
        task = asyncio.create_task(self._start(run), name=f"start-{run.run_id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Cancel any unfinished attempts to start workflows.

        No run is lost: each start request is also stored in the database and is retried later.
        """
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _start(self, run: RunToStart) -> None:
        try:
            async with asyncio.timeout(START_TIMEOUT.total_seconds()):
                async with self._pool.acquire() as conn:
                    label = await commands.get_run_label(conn, run.workspace_id, run.run_id)
                await start_run_workflow(
                    self._client, replace(run, label=label), self._limits, self._console_url
                )
                async with self._pool.acquire() as conn:
                    await commands.mark_started(conn, run.run_id)
        # A Temporal client that has never connected raises RuntimeError.
        except (RPCError, RuntimeError, *DRIVER_ERRORS) as error:
            log.warning("run_start_deferred", run_id=str(run.run_id), error=str(error)[:200])
