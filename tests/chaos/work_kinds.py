"""The kind of work of a storm. Its handler keeps a diary of its own, apart from what the queue says."""

import asyncio
import fcntl
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Final

from runlane.work import HandlerContext, KindRegistry, Payload, WorkKind, handler

DIARY: Final = "diary"
"""File with a line for each `begin`, `end` and `twice`: the word, item, attempt, and pid of the worker."""

HOLD: Final = "hold"
"""While this file is there no handler ends: however slow a machine is, there is work left for each kill."""


class Stint(Payload):
    """How long the handler takes, whether it blocks its loop meanwhile, and where it writes."""

    folder: str
    seconds: float
    is_blocking: bool


STINT: Final = WorkKind(name="stint", payload=Stint, lease=timedelta(seconds=30))


@handler(STINT)
async def stint(context: HandlerContext[Stint]) -> None:
    """Holds a lock of its item while it works: the kernel tells if another process is at the same one."""
    payload = context.item.payload
    with Path(payload.folder, str(context.item.id)).open("w") as lock:  # noqa: ASYNC230  # a local file
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _note("twice", context)
        _note("begin", context)
        if payload.is_blocking:
            time.sleep(payload.seconds)  # noqa: ASYNC251  # the very thing that must cost no lease
        else:
            await asyncio.sleep(payload.seconds)
        while Path(payload.folder, HOLD).exists():  # noqa: ASYNC110, ASYNC240  # nothing announces it
            await asyncio.sleep(0.05)
        _note("end", context)


def _note(word: str, context: HandlerContext[Stint]) -> None:
    item = context.item
    with Path(item.payload.folder, DIARY).open("a") as diary:
        diary.write(f"{word} {item.id} {item.attempt} {os.getppid()}\n")


def register(registry: KindRegistry) -> None:
    """Tells Runlane of the kind and its handler."""
    registry.declare(STINT)
    registry.add(stint)
