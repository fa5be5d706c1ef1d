"""Telling the user what the queue worker of a local installation waits for while it stops."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from runlane.cli.output import note
from runlane.core.errors import Unavailable
from runlane.db.connection import open_connection
from runlane.db.errors import DRIVER_ERRORS
from runlane.local.embedded.state import STOP_GRACE_S, StackState
from runlane.local.embedded.urls import running_environment
from runlane.work.draining import describe_drain, list_running_kinds

_TIMEOUT_S: Final = 2.0


async def announce_down(state_dir: Path) -> None:
    """Print what `runlane down` is about to wait for."""
    url = running_environment(state_dir).get("RUNLANE_DATABASE_SYSTEM_URL")
    if url and (worker := StackState.load(state_dir).processes.get("work")) and worker.is_alive():
        await announce_drain(url, worker.pid, worker.stop_grace_s - STOP_GRACE_S)


async def announce_drain(database_url: str, pid: int, drain_s: float, hint: str = "") -> None:
    """Print what the worker process `pid` is running. Prints nothing if it is idle, or PostgreSQL is down."""
    with suppress(TimeoutError, Unavailable, *DRIVER_ERRORS):
        async with asyncio.timeout(_TIMEOUT_S), open_connection(database_url) as conn:
            if drain_s and (kinds := await list_running_kinds(conn, pid)):
                note(f"{describe_drain(kinds, drain_s)} {hint}".rstrip())
