"""The tasks of the comparisons, imported by handler processes."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from typing import Final

from benchmarks.peers.queues.application import Job, open_handler
from runlane_sdk import HandlerContext, Payload, WorkKind, handler, task

URL_FILE_VARIABLE: Final = "PEER_URL_FILE"
"""Names a file with the URL of the application's database, which does not exist when the worker starts."""

HOLD: Final = WorkKind(name="hold", payload=Payload)


@handler(HOLD)
async def hold(_context: HandlerContext[Payload]) -> None:
    await asyncio.sleep(600)


@cache
def _open_handler() -> asyncio.Task[Callable[[Job], Awaitable[None]]]:
    return asyncio.create_task(open_handler(Path(os.environ[URL_FILE_VARIABLE]).read_text()))


@task(name="bench.job")
async def job(action: str, number: int) -> None:
    """Call the handler that the other queues call."""
    await (await _open_handler())(Job(action=action, number=number, sent_at=0))


@task(name="bench.step")
async def step() -> None:
    pass
