"""Loops that are never to end: one that fails is begun again, and takes nothing else with it."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.backoff import Backoff

log = structlog.get_logger(__name__)

FIRST_PAUSE: Final = timedelta(milliseconds=100)
MOST_PAUSE: Final = timedelta(seconds=10)


def new_backoff() -> Backoff:
    """Pauses of whatever failed: a tenth of a second, doubled each time up to ten."""
    return Backoff(FIRST_PAUSE, MOST_PAUSE)


async def keep_going(name: str, part: Callable[[], Awaitable[None]]) -> None:
    """Runs a loop until it is cancelled, again and again, with growing pauses."""
    backoff = new_backoff()
    while True:
        try:
            await part()
        except Exception:
            log.exception("work_part_failed", part=name)
        await asyncio.sleep(backoff.next().total_seconds())
