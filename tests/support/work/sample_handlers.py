"""Kinds and handlers of the tests of workers. Imported by their children, from a folder of its own."""

import asyncio
import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from typing import Literal
from uuid import UUID

from runlane.work import (
    ClaimLane,
    FollowUpOptions,
    HandlerContext,
    KindRegistry,
    Payload,
    PermanentError,
    TransientError,
    WorkKind,
    handler,
)


class Deed(Payload):
    """What the handler is to do; it notes in `log` that it begins, and ends, with its attempt."""

    do: Literal[
        "note", "block", "hang", "linger", "die", "break", "fall", "follow", "follow_wrongly", "start", "tell"
    ]
    log: str
    gate: str = ""
    """File that it waits for, blocking its loop."""


DEED = WorkKind(name="deed", payload=Deed, max_attempts=2)
READ = WorkKind(name="read", payload=Deed, lane=ClaimLane.EXTRACTION)
SHORT = WorkKind(name="short_deed", payload=Deed, timeout=timedelta(seconds=1))


async def do(context: HandlerContext[Deed]) -> None:
    deed = context.item.payload
    note(deed, "begin", context.item.attempt)
    match deed.do:
        case "block":
            wait_for(Path(deed.gate))
        case "linger":
            await context.progress("under way")
            await asyncio.sleep(3600)
        case "hang":
            await asyncio.sleep(3600)
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "break":
            raise TransientError("the other side is busy")
        case "fall":
            context.use(tokens=7)
            raise PermanentError("there is no such thing", code="deed.unknown")
        case "follow":
            following = Deed(do="note", log=deed.log)
            first = context.follow_up(DEED, following)
            context.follow_up(DEED, following, after=[first], options=FollowUpOptions(key="second"))
            context.use(tokens=5)
        case "follow_wrongly":
            context.follow_up(DEED, Deed(do="note", log=deed.log), after=[UUID(int=1)])
        case "start":
            child = await asyncio.create_subprocess_exec("sleep", "3600")
            note(deed, "child", child.pid)
            await asyncio.sleep(3600)
        case "tell":
            await context.progress("half of it", 1, 2)
            held = await context.extend_lease(timedelta(minutes=30))
            note(deed, "held", held)
            await asyncio.sleep(3600)
    note(deed, "end", context.item.attempt)


def wait_for(gate: Path) -> None:
    while not gate.exists():
        time.sleep(0.01)


def note(deed: Deed, what: str, value: object) -> None:
    with Path(deed.log).open("a") as log:
        log.write(f"{what} {value} {os.getpid()}\n")


def register(registry: KindRegistry) -> None:
    for kind in (DEED, READ, SHORT):
        registry.declare(kind)
        registry.add(handler(kind)(do))
