"""The work kind of the recovery comparison and the tasks of the runs, imported by handler processes."""

import asyncio
from typing import Final

from runlane_sdk import HandlerContext, Payload, WorkKind, handler, task

HOLD: Final = WorkKind(name="hold", payload=Payload)


@handler(HOLD)
async def hold(_context: HandlerContext[Payload]) -> None:
    await asyncio.sleep(600)


@task(name="bench.step")
async def step() -> None:
    pass
