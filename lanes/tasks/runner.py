"""Works off what waits in the database, portion by portion, and rests when nothing does."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Final

from runlane.core.backoff import pause
from runlane.db.connection import Pool, open_pool
from runlane.settings import Settings

LOOK: Final = timedelta(seconds=1)
"""How often it is looked for when none was there."""


async def work_off(
    settings: Settings, name: str, portion: Callable[[Pool], Awaitable[bool]], stop: asyncio.Event
) -> None:
    """Does portions until `stop` is set, on a connection of this name; a portion says whether more may wait.

    Raises:
        OSError, asyncpg.PostgresError: the database is away; the supervisor starts it again.
    """
    pool = await open_pool(settings.database_system_url, size=1, name=name)
    try:
        while not stop.is_set():
            if not await portion(pool):
                await pause(LOOK, stop)
    finally:
        await pool.close()
