"""Work kinds for chaos runs. `sleep` writes an execution log that is independent of the queue."""

import asyncio
import fcntl
import time
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Final

import psutil

from runlane_sdk import HandlerContext, Payload, WorkKind, handler

EXECUTION_LOG: Final = "executions"
"""Each line has `begin`, `end` or `twice`, then the item id, attempt and worker pid."""

HOLD: Final = "hold"
"""Handlers do not finish while this file exists, so every kill interrupts some work."""


class SleepPayload(Payload):
    """The log directory, the sleep duration and whether the sleep blocks the event loop."""

    folder: str
    seconds: float
    is_blocking: bool


SLEEP: Final = WorkKind(name="sleep", payload=SleepPayload, lease=timedelta(seconds=30))
BLOCK: Final = WorkKind(name="block", payload=SleepPayload, lease=SLEEP.lease, isolated=True)
"""For the items that block. In a shared process, the worker would rightly release their neighbours."""


async def _sleep(context: HandlerContext[SleepPayload]) -> None:
    """Sleep while holding a file lock, which detects concurrent execution of the item."""
    payload = context.item.payload
    with Path(payload.folder, str(context.item.id)).open("w") as lock:  # noqa: ASYNC230  # a local file
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _log_execution("twice", context)
        _log_execution("begin", context)
        if payload.is_blocking:
            time.sleep(payload.seconds)  # noqa: ASYNC251  # Blocking must not cost the lease.
        else:
            await asyncio.sleep(payload.seconds)
        while Path(payload.folder, HOLD).exists():  # noqa: ASYNC110, ASYNC240  # polling
            await asyncio.sleep(0.05)
        _log_execution("end", context)


sleep = handler(SLEEP)(_sleep)
block = handler(BLOCK)(_sleep)


class EmitPayload(Payload):
    number: int
    amounts: tuple[str | int, ...] = ()
    """Only makes the payload costly to validate."""


EMIT: Final = WorkKind(name="emit", payload=EmitPayload)


@handler(EMIT)
async def emit(context: HandlerContext[EmitPayload]) -> None:
    context.emit("invoice.created", {"number": context.item.payload.number})


def _log_execution(event: str, context: HandlerContext[SleepPayload]) -> None:
    item = context.item
    with Path(item.payload.folder, EXECUTION_LOG).open("a") as executions:
        executions.write(f"{event} {item.id} {item.attempt} {_worker_pid()}\n")


@cache
def _worker_pid() -> int:
    """Return the queue worker, which is the nearest ancestor above the watchdog and any fork server."""
    ancestors = psutil.Process().parents()
    return next(each.pid for each in ancestors if "runlane_sdk.runner" not in " ".join(each.cmdline()))
