"""Heartbeats for long-running activities."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from temporalio import activity

HEARTBEAT_INTERVAL_S: Final = 2.0


@asynccontextmanager
async def send_heartbeats() -> AsyncIterator[None]:
    """Send Temporal activity heartbeats from a background task while the `async with` block runs."""
    task = asyncio.create_task(_heartbeat_forever())
    try:
        yield
    finally:
        task.cancel()


async def _heartbeat_forever() -> None:
    while True:
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)  # Most activities end sooner and need no heartbeat.
        activity.heartbeat()
