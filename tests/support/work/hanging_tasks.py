"""Tasks that always exceed their timeout."""

import asyncio
from datetime import timedelta

from runlane_sdk import task

TIMEOUT = timedelta(seconds=1)


@task(timeout=TIMEOUT, max_attempts=2, retry_on=(KeyError, TimeoutError))
async def retried(**_arguments: str) -> None:
    await asyncio.Event().wait()


@task(timeout=TIMEOUT)
async def by_default(**_arguments: str) -> None:
    await asyncio.Event().wait()
