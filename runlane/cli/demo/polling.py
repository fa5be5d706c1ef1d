"""Waiting for the next stage of the demo."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from runlane.cli.errors import CommandError, ExitCode

POLL_S: Final = 0.25
TIMEOUT_S: Final = 600.0


async def wait_for(subject: str, is_ready: Callable[[], object]) -> None:
    """Poll in a thread, because the lab and the supervisor share this event loop.

    Raises:
        CommandError: `TIMEOUT_S` has passed.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not await asyncio.to_thread(is_ready):
        if time.monotonic() > deadline:
            message = f"The demo has waited {TIMEOUT_S:g} s for {subject}. Its state directory has the logs."
            raise CommandError(message, ExitCode.TIMED_OUT)
        await asyncio.sleep(POLL_S)
